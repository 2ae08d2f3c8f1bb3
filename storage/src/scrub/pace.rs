//! Calculates the speed of a pass over all segments. This module is pure.

use std::time::Duration;

use outrider_process::runtime::rate::transfer_time;

/// Part of the interval in which a pass should end. The rest is a reserve for data that is stored
/// in the meantime.
const INTERVAL_SHARE: f64 = 0.9;

/// The limits of a scrub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ScrubPace {
    /// Interval within which every record is verified again.
    pub(crate) interval: Duration,
    /// Maximum read rate, bytes per second, even if the pass is late.
    pub(crate) rate: u64,
}

impl ScrubPace {
    /// The pause before the next part. A pass started `elapsed` ago and has read `done` of `total`
    /// bytes, including the last `part` bytes. With `hurry`, only the maximum rate limits the
    /// speed.
    pub(crate) fn rest(
        self,
        elapsed: Duration,
        done: u64,
        total: u64,
        part: u64,
        hurry: bool,
    ) -> Duration {
        let least = transfer_time(part, self.rate);
        if hurry {
            return least;
        }
        let share = if total == 0 { 1.0 } else { (done as f64 / total as f64).min(1.0) };
        let due = self.interval.mul_f64(INTERVAL_SHARE * share);
        due.saturating_sub(elapsed).max(least)
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::DAY;
    use proptest::prelude::*;

    use super::*;

    const PART: u64 = 4 << 20;

    /// Simulates a pass over `total` bytes on a node that is `away` for a while after the first
    /// half. Returns its duration.
    fn pass(pace: ScrubPace, total: u64, away: Duration) -> (Duration, Duration) {
        let (mut elapsed, mut done, mut shortest) = (Duration::ZERO, 0, Duration::MAX);
        let mut away = Some(away);
        while done < total {
            let part = PART.min(total - done);
            done += part;
            let rest = pace.rest(elapsed, done, total, part, false);
            shortest = shortest.min(rest);
            elapsed += rest;
            if done > total / 2 && done < total {
                elapsed += away.take().unwrap_or_default();
            }
        }
        (elapsed, shortest)
    }

    proptest! {
        #[test]
        fn a_pass_fills_its_interval_and_never_exceeds_its_rate(
            parts in 1u64..3000,
            rate in (1u64 << 20)..(1 << 30),
            away_hours in 0u64..24 * 11,
        ) {
            let pace = ScrubPace { interval: 30 * DAY, rate };
            let away = Duration::from_secs(away_hours * 3600);
            let (took, shortest) = pass(pace, parts * PART, away);
            prop_assert!(took <= pace.interval, "{took:?}");
            prop_assert!(took >= pace.interval.mul_f64(0.89), "{took:?}");
            let least = Duration::from_secs_f64(PART as f64 / rate as f64);
            prop_assert!(shortest >= least, "{shortest:?} for one part");
        }
    }

    #[test]
    fn a_disk_that_is_too_large_for_the_interval_is_read_at_the_full_rate_and_no_faster() {
        let pace = ScrubPace { interval: Duration::from_secs(10), rate: PART };
        let (took, shortest) = pass(pace, 100 * PART, Duration::ZERO);
        assert_eq!((took, shortest), (Duration::from_secs(100), Duration::from_secs(1)));
    }

    #[test]
    fn an_empty_store_is_looked_at_once_an_interval_and_a_hurry_does_not_wait() {
        let pace = ScrubPace { interval: DAY, rate: PART };
        assert_eq!(pace.rest(Duration::ZERO, 0, 0, 0, false), DAY.mul_f64(INTERVAL_SHARE));
        assert_eq!(pace.rest(Duration::ZERO, PART, PART, PART, true), Duration::from_secs(1));
    }
}
