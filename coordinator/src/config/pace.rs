//! When notifications are sent: at once, together, after the quiet hours, or as a regular report.
//!
//! Pure: times come from the caller.

use std::time::Duration;

use outrider_proto::time_zone::iana_name;
use outrider_state::groups::calendar::{Calendar, Schedule, ScheduleError};

use crate::config::AlertsConfig;
use crate::spellings;

/// The hours and times of `[alerts]`.
pub(crate) struct NotificationTimes {
    digest: Duration,
    quiet: Option<Calendar>,
    report: Option<Calendar>,
}

impl NotificationTimes {
    /// Parses the configuration.
    ///
    /// # Errors
    /// [`ScheduleError`], with the text that is not understood.
    pub(crate) fn new(config: &AlertsConfig) -> Result<Self, ScheduleError> {
        let calendar = |mut rules: Vec<String>, mut hours: Vec<String>| {
            spellings::convert_times(rules.iter_mut().chain(&mut hours));
            let zone = iana_name(&config.zone).to_owned();
            Calendar::new(&Schedule { rules, window: hours, zone, ..Schedule::default() })
        };
        let quiet = (!config.quiet.is_empty()).then(|| calendar(Vec::new(), config.quiet.clone()));
        let report = config.report.clone().map(|rule| calendar(vec![rule], Vec::new()));
        Ok(Self { digest: config.digest, quiet: quiet.transpose()?, report: report.transpose()? })
    }

    /// Whether news has to wait. `since_last`: time since the last message to the receiver.
    pub(crate) fn waits(&self, urgent: bool, now_ms: u64, since_last: Option<Duration>) -> bool {
        let quiet = || self.quiet.as_ref().is_some_and(|hours| hours.is_open(now_ms));
        !urgent && (quiet() || since_last.is_some_and(|passed| passed < self.digest))
    }

    /// Whether a report is due after the last one.
    pub(crate) fn reports(&self, last_ms: u64, now_ms: u64) -> bool {
        let next = self.report.as_ref().and_then(|calendar| calendar.next(last_ms));
        next.is_some_and(|run| run.at_ms <= now_ms)
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::HOUR_MS;

    use super::*;

    /// Thursday, 2026-12-24, 00:00 UTC.
    const DAY: u64 = 1_798_070_400_000;

    #[test]
    fn urgent_alarms_never_wait_and_others_wait_for_the_morning_and_for_each_other() {
        let config = AlertsConfig {
            digest: Duration::from_secs(3600),
            quiet: vec!["22:00-06:00".into()],
            zone: "Europe/Berlin".into(),
            ..AlertsConfig::default()
        };
        let pace = NotificationTimes::new(&config).expect("understood");
        // Berlin is an hour ahead.
        assert!(pace.waits(false, DAY + 4 * HOUR_MS, None));
        assert!(!pace.waits(true, DAY + 4 * HOUR_MS, Some(Duration::ZERO)));
        assert!(!pace.waits(false, DAY + 5 * HOUR_MS, None));
        assert!(pace.waits(false, DAY + 5 * HOUR_MS, Some(Duration::from_secs(3599))));
        assert!(!pace.waits(false, DAY + 5 * HOUR_MS, Some(Duration::from_secs(3600))));
        let always = NotificationTimes::new(&AlertsConfig::default()).expect("nothing set");
        assert!(!always.waits(false, DAY, Some(Duration::ZERO)) && !always.reports(0, DAY));
    }

    #[test]
    fn a_report_is_due_once_a_day() {
        let config = AlertsConfig { report: Some("daily at 08:00".into()), ..Default::default() };
        let pace = NotificationTimes::new(&config).expect("understood");
        assert!(!pace.reports(DAY, DAY + 7 * HOUR_MS));
        assert!(pace.reports(DAY, DAY + 8 * HOUR_MS));
        assert!(!pace.reports(DAY + 8 * HOUR_MS, DAY + 20 * HOUR_MS));
        let wrong = AlertsConfig { report: Some("sometimes".into()), ..Default::default() };
        assert!(
            NotificationTimes::new(&wrong)
                .is_err_and(|error| error.to_string().contains("sometimes"))
        );
    }
}
