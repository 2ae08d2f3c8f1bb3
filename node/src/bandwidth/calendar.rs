//! The limit at a time, and when it changes. Pure.

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use outrider_proto::time_window::TimeWindow;

use crate::config::Rate;

/// Days in which the next change is searched for. Windows repeat every week, but a change of clocks
/// may skip one of them.
const HORIZON_DAYS: usize = 16;

/// The limits of one direction.
#[derive(Debug, Clone)]
pub(crate) struct LimitSchedule {
    pub(crate) zone: TimeZone,
    /// The limit outside of all windows.
    pub(crate) usual: Rate,
    /// The first window that contains a time applies.
    pub(crate) windows: Vec<(TimeWindow, Rate)>,
}

/// A limit, and when another one follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LimitPeriod {
    pub(crate) rate: Rate,
    /// `None` if the limit never changes.
    pub(crate) until: Option<Timestamp>,
}

impl LimitSchedule {
    pub(crate) fn at(&self, now: Timestamp) -> LimitPeriod {
        let rate = self.rate(now);
        let until = self.edges(now).into_iter().find(|edge| self.rate(*edge) != rate);
        LimitPeriod { rate, until }
    }

    fn rate(&self, at: Timestamp) -> Rate {
        let local = self.zone.to_datetime(at);
        let window = self.windows.iter().find(|(hours, _)| hours.contain(local));
        window.map_or(self.usual, |(_, rate)| *rate)
    }

    /// All times at which the limit may change, in order. A local time may exist twice, and a change
    /// of clocks may itself lead into a window or out of it.
    fn edges(&self, after: Timestamp) -> Vec<Timestamp> {
        if self.windows.is_empty() {
            return Vec::new();
        }
        let today = self.zone.to_datetime(after).date();
        let days: Vec<Date> = std::iter::successors(Some(today), |day| day.tomorrow().ok())
            .take(HORIZON_DAYS)
            .collect();
        let times = self.windows.iter().flat_map(|(hours, _)| [hours.start(), hours.end()]);
        let mut edges: Vec<Timestamp> = times
            .flat_map(|time| days.iter().map(move |day| day.to_datetime(time)))
            .map(|local| self.zone.to_ambiguous_timestamp(local))
            .flat_map(|at| [at.earlier().ok(), at.later().ok()])
            .flatten()
            .collect();
        if let Some(last) = edges.iter().max().copied() {
            let changes = self.zone.following(after).map(|change| change.timestamp());
            edges.extend(changes.take_while(|at| *at <= last));
        }
        edges.retain(|edge| *edge > after);
        edges.sort_unstable();
        edges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: Rate = Rate::BytesPerSecond(20 << 20);

    fn calendar(zone: &str, windows: &[(&str, Rate)]) -> LimitSchedule {
        let hours = |text: &str| TimeWindow::parse(text).expect("hours");
        LimitSchedule {
            zone: TimeZone::get(zone).expect("a zone"),
            usual: Rate::Unlimited,
            windows: windows.iter().map(|(text, rate)| (hours(text), *rate)).collect(),
        }
    }

    /// The limits from a time on, each with its beginning.
    fn follow(calendar: &LimitSchedule, from: &str, count: usize) -> Vec<(String, Rate)> {
        let first = from.parse().expect("a time");
        std::iter::successors(Some(first), |at| calendar.at(*at).until)
            .take(count)
            .map(|at| (at.to_string(), calendar.at(at).rate))
            .collect()
    }

    fn expect(calendar: &LimitSchedule, expected: &[(&str, Rate)]) {
        let found = follow(calendar, expected[0].0, expected.len());
        let expected: Vec<_> =
            expected.iter().map(|(at, rate)| ((*at).to_owned(), *rate)).collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn the_first_window_that_fits_applies_and_windows_cross_midnight() {
        let windows = [("sat", Rate::Paused), ("fri 22:00-06:00", SLOW), ("sat,sun", SLOW)];
        expect(
            &calendar("UTC", &windows),
            &[
                ("2026-01-02T12:00:00Z", Rate::Unlimited),
                ("2026-01-02T22:00:00Z", SLOW),
                ("2026-01-03T00:00:00Z", Rate::Paused),
                ("2026-01-04T00:00:00Z", SLOW),
                ("2026-01-05T00:00:00Z", Rate::Unlimited),
                ("2026-01-09T22:00:00Z", SLOW),
            ],
        );
    }

    #[test]
    fn limits_follow_the_clocks_of_the_host_when_they_change() {
        let calendar = calendar("Europe/Berlin", &[("daily 02:00-02:30", SLOW)]);
        // 02:00 becomes 03:00 on 29 March: the window does not exist on that day.
        expect(
            &calendar,
            &[
                ("2026-03-28T01:00:00Z", SLOW),
                ("2026-03-28T01:30:00Z", Rate::Unlimited),
                ("2026-03-30T00:00:00Z", SLOW),
            ],
        );
        // 03:00 becomes 02:00 on 25 October: the window exists twice.
        expect(
            &calendar,
            &[
                ("2026-10-25T00:00:00Z", SLOW),
                ("2026-10-25T00:30:00Z", Rate::Unlimited),
                ("2026-10-25T01:00:00Z", SLOW),
                ("2026-10-25T01:30:00Z", Rate::Unlimited),
                ("2026-10-26T01:00:00Z", SLOW),
            ],
        );
    }

    #[test]
    fn a_limit_without_end_is_reported_as_such() {
        let always = calendar("UTC", &[("daily", Rate::Paused)]);
        let now = "2026-01-01T00:00:00Z".parse().expect("a time");
        assert_eq!(always.at(now), LimitPeriod { rate: Rate::Paused, until: None });
        assert_eq!(
            calendar("UTC", &[]).at(now),
            LimitPeriod { rate: Rate::Unlimited, until: None }
        );
    }
}
