//! Keeps transfers between this host and the storage nodes within the limits of `[bandwidth]`, and
//! those that the leader sends.
//!
//! | file | job |
//! | --- | --- |
//! | `calendar` | the limit at a time, and when it changes (pure) |
//! | `central` | the limits that operators set at the coordinators |
//!
//! All jobs of the host share two `Link`s: what backups send, and what restores fetch. Each job
//! has a third one for its share of its group's limit. Only the
//! data of disks waits. Everything else is counted, but never waits, because it is small and lets a
//! job finish: questions, barriers, pages, journals, manifests
//! ([`LimitedStore`](crate::store::LimitedStore)).

mod calendar;
mod central;

use std::sync::Arc;
use std::time::Duration;

use calendar::{LimitPeriod, LimitSchedule};
use central::{CentralLimits, Traffic};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use outrider_hypervisor::lease::Lease;
use outrider_process::runtime::clock::Clock;
use outrider_process::runtime::rate::TokenBucket;
use outrider_proto::ids::JobId;
use outrider_proto::rpc;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::config::{BandwidthConfig, Rate};
use crate::metrics::{LinkMetrics, NodeMetrics};

/// Longest time until a waiting transfer looks at the clock again. The wall clock may have been set,
/// and another wait may have replaced the reason that the job shows.
const MAX_CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Unused time that counts for later transfers. It is too short for a noticeable burst.
const MAX_BURST: Duration = Duration::from_millis(500);

/// The limits of this host.
pub struct Bandwidth {
    /// Data that backups send.
    pub(crate) backups: LimitedLink,
    /// Data that restores fetch.
    pub(crate) restores: LimitedLink,
    central: CentralLimits,
    /// Whether the host's own configuration ever limits a transfer.
    has_own_limits: bool,
}

impl Bandwidth {
    /// The limits of a configuration.
    #[must_use]
    pub fn new(config: &BandwidthConfig, clock: Arc<dyn Clock>, metrics: &NodeMetrics) -> Self {
        let zone = config.time_zone.clone().unwrap_or_else(TimeZone::system);
        let windows = |rate: &dyn Fn(Rate, Option<Rate>) -> Rate| {
            let windows = config.windows.iter();
            windows.map(|w| (w.hours.clone(), rate(w.limit, w.restore_limit))).collect()
        };
        let backups = LimitSchedule {
            zone: zone.clone(),
            usual: config.limit,
            windows: windows(&|limit, _| limit),
        };
        let restores = LimitSchedule {
            zone,
            usual: config.restore_limit.unwrap_or(config.limit),
            windows: windows(&|limit, own| own.or(config.restore_limit).unwrap_or(limit)),
        };
        let central = CentralLimits::default();
        let link = |traffic, calendar, metrics: &LinkMetrics| {
            LimitedLink::new(traffic, calendar, central.clone(), clock.clone(), metrics.clone())
        };
        Self {
            backups: link(Traffic::Backups, backups, &metrics.backups),
            restores: link(Traffic::Restores, restores, &metrics.restores),
            central,
            has_own_limits: config.is_limited(),
        }
    }

    /// Replaces the leader's limits. Waiting transfers follow within a second.
    pub(crate) fn set_central(&self, limits: &rpc::BandwidthLimits) {
        self.central.set(limits);
    }

    /// Whether any transfer of the host may have to wait.
    pub(crate) fn is_limited(&self) -> bool {
        self.has_own_limits || !self.central.is_empty()
    }

    /// Whether the job has a share of its group's limit now.
    pub(crate) fn has_share(&self, job: JobId) -> bool {
        self.central.limit(Traffic::Job(job)).is_some()
    }

    /// The link for a job's share of its group's limit.
    pub(crate) fn share_of(&self, job: JobId) -> LimitedLink {
        let calendar =
            LimitSchedule { zone: TimeZone::UTC, usual: Rate::Unlimited, windows: Vec::new() };
        let LimitedLink { clock, metrics, .. } = &self.backups;
        LimitedLink::new(
            Traffic::Job(job),
            calendar,
            self.central.clone(),
            clock.clone(),
            metrics.clone(),
        )
    }

    /// Keeps the metrics of the limits up to date, and logs changes, until cancelled.
    pub(crate) async fn watch(self: Arc<Self>, token: CancellationToken) {
        let mut shown = None;
        loop {
            let now = (self.backups.rate(), self.restores.rate());
            if shown.replace(now) != Some(now) {
                tracing::info!(backups = %now.0, restores = %now.1, "bandwidth limits");
                self.backups.metrics.show(now.0);
                self.restores.metrics.show(now.1);
            }
            tokio::select! {
                () = token.cancelled() => return,
                () = tokio::time::sleep(MAX_CLOCK_CHECK_INTERVAL) => {}
            }
        }
    }
}

/// One direction, with its limit.
pub(crate) struct LimitedLink {
    traffic: Traffic,
    calendar: LimitSchedule,
    central: CentralLimits,
    clock: Arc<dyn Clock>,
    state: Mutex<LinkState>,
    /// Its holder is the next to transfer. The others wait in their order.
    turn: Semaphore,
    metrics: LinkMetrics,
}

struct LinkState {
    bucket: TokenBucket,
    /// The current period, with the time at which it was looked up.
    period: Option<(Timestamp, LimitPeriod)>,
}

impl LimitedLink {
    fn new(
        traffic: Traffic,
        calendar: LimitSchedule,
        central: CentralLimits,
        clock: Arc<dyn Clock>,
        metrics: LinkMetrics,
    ) -> Self {
        Self {
            traffic,
            calendar,
            central,
            clock,
            state: Mutex::new(LinkState { bucket: TokenBucket::new(MAX_BURST), period: None }),
            turn: Semaphore::new(1),
            metrics,
        }
    }

    /// Waits until `bytes` may be transferred, and counts them. During a pause, the lease's job shows
    /// the reason and the end.
    ///
    /// # Cancel safety
    /// When the future is dropped early, nothing is counted.
    pub(crate) async fn pass(&self, bytes: u64, lease: &Lease) {
        let mut reported = false;
        let passing = async {
            let _turn = self.turn.acquire().await;
            while let Err(wait) = self.take(bytes) {
                let wait = wait.min(MAX_CLOCK_CHECK_INTERVAL);
                tokio::time::sleep(wait).await;
                self.metrics.waited.inc_by(wait.as_secs_f64());
            }
        };
        let reporting = async {
            loop {
                reported |= self.report_pause(lease);
                tokio::time::sleep(MAX_CLOCK_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = passing => {}
            () = reporting => {}
        }
        if reported {
            lease.report_wait("");
        }
    }

    /// Waits for the end of a pause; returns whether there was one.
    pub(crate) async fn resumed(&self, lease: &Lease) -> bool {
        let mut waited = false;
        while self.report_pause(lease) {
            waited = true;
            tokio::time::sleep(MAX_CLOCK_CHECK_INTERVAL).await;
        }
        if waited {
            lease.report_wait("");
        }
        waited
    }

    /// Counts bytes that were transferred without waiting. A negative number corrects an estimate.
    pub(crate) fn count(&self, bytes: f64) {
        let limit = self.rate().limit();
        self.state().bucket.count(self.clock.monotonic(), limit, bytes);
    }

    fn take(&self, bytes: u64) -> Result<(), Duration> {
        let limit = self.rate().limit();
        self.state().bucket.take(self.clock.monotonic(), limit, bytes)
    }

    /// Reports a pause as the reason for waiting; returns whether there is one.
    fn report_pause(&self, lease: &Lease) -> bool {
        let LimitPeriod { rate: Rate::Paused, until } = self.period() else { return false };
        let until = match until {
            Some(at) => {
                let at = at.to_zoned_datetime(self.calendar.zone.clone());
                format!("until {}", at.strftime("%a %Y-%m-%d %H:%M"))
            }
            None => "without an end".to_owned(),
        };
        lease.report_wait(&format!(
            "the bandwidth window of this host pauses {} {until}; to resume earlier, change [bandwidth] in its node.toml and restart \
             the agent",
            if self.traffic == Traffic::Restores { "restores" } else { "backups" }
        ));
        true
    }

    /// The lower of the host's own limit and the leader's.
    fn rate(&self) -> Rate {
        match (self.period().rate, self.central.limit(self.traffic)) {
            (Rate::Unlimited, Some(central)) => Rate::BytesPerSecond(central),
            (Rate::BytesPerSecond(own), Some(central)) => Rate::BytesPerSecond(own.min(central)),
            (own, _) => own,
        }
    }

    fn period(&self) -> LimitPeriod {
        let now = i64::try_from(self.clock.unix_millis()).ok();
        let now = now.and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or_default();
        let mut state = self.state();
        match state.period {
            // The wall clock may also have been set back.
            Some((from, period)) if from <= now && period.until.is_none_or(|until| now < until) => {
                period
            }
            _ => {
                let period = self.calendar.at(now);
                state.period = Some((now, period));
                period
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, LinkState> {
        // Code that holds the lock only calculates.
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use outrider_process::runtime::clock::ManualClock;

    use super::*;

    #[test]
    fn the_lower_of_the_hosts_own_limit_and_the_leaders_applies_and_a_pause_stays() {
        const MIB: u64 = 1 << 20;
        let limited = |mib| Rate::BytesPerSecond(mib * MIB);
        let (job, other) = (JobId::random(), JobId::random());
        let share = rpc::JobBandwidth { job_id: job.to_string(), limit: MIB };
        let central = rpc::BandwidthLimits { backups: 4 * MIB, restores: 0, jobs: vec![share] };
        for (own, expected) in [
            (Rate::Unlimited, limited(4)),
            (limited(8), limited(4)),
            (limited(2), limited(2)),
            (Rate::Paused, Rate::Paused),
        ] {
            let config = BandwidthConfig { limit: own, ..BandwidthConfig::default() };
            let host =
                Bandwidth::new(&config, Arc::new(ManualClock::at(0)), &NodeMetrics::default());
            let (share, unlimited) = (host.share_of(job), host.share_of(other));
            host.set_central(&central);
            assert_eq!((host.backups.rate(), host.restores.rate()), (expected, own));
            assert_eq!((share.rate(), unlimited.rate()), (limited(1), Rate::Unlimited));
            host.set_central(&rpc::BandwidthLimits::default());
            assert_eq!((host.backups.rate(), share.rate()), (own, Rate::Unlimited));
        }
    }
}
