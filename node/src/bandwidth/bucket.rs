//! A token bucket whose rate may change at any time. Pure.

use std::time::Duration;

use crate::config::Rate;

/// Unused time that counts for later transfers. It makes up for timers that fire late, and is too
/// short for a noticeable burst.
const MAX_BURST: Duration = Duration::from_millis(500);

/// The shortest wait that timers measure.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// Counts transferred bytes against the limit. A transfer may begin when all earlier ones are within
/// the limit, so large and small ones have the same right to it.
#[derive(Debug, Default)]
pub(super) struct TokenBucket {
    /// Bytes that may be transferred now. Negative while earlier transfers exceed the limit.
    balance: f64,
    /// Time of the last change, on the caller's monotonic clock.
    at: Duration,
}

impl TokenBucket {
    /// Counts a transfer if it may begin now.
    ///
    /// # Errors
    /// How long to wait before the next try, if the limit stays the same.
    pub(super) fn take(&mut self, now: Duration, rate: Rate, bytes: u64) -> Result<(), Duration> {
        self.refill(now, rate);
        match rate {
            Rate::Paused => return Err(Duration::MAX),
            Rate::BytesPerSecond(rate) if self.balance < 0.0 => {
                return Err(
                    Duration::from_secs_f64(-self.balance / rate as f64).max(TIMER_RESOLUTION)
                );
            }
            _ => self.balance -= bytes as f64,
        }
        Ok(())
    }

    /// Counts bytes that did not wait. A negative number gives bytes back.
    pub(super) fn count(&mut self, now: Duration, rate: Rate, bytes: f64) {
        self.refill(now, rate);
        self.balance -= bytes;
    }

    fn refill(&mut self, now: Duration, rate: Rate) {
        let passed = now.saturating_sub(self.at).as_secs_f64();
        self.at = now;
        match rate {
            // Nothing of what was sent without a limit counts against a later one.
            Rate::Unlimited => self.balance = 0.0,
            Rate::Paused => {}
            Rate::BytesPerSecond(rate) => {
                let rate = rate as f64;
                self.balance = (self.balance + rate * passed).min(rate * MAX_BURST.as_secs_f64());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::MINUTE;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Transfers records of `size` from `from` to `to` as fast as the limit allows; returns their
    /// bytes. Every wait ends `late`.
    fn transfer(
        bucket: &mut TokenBucket,
        (from, to): (Duration, Duration),
        size: u64,
        late: Duration,
        rate: impl Fn(Duration) -> Rate,
    ) -> u64 {
        let (mut now, mut sent) = (from, 0);
        while now < to {
            match bucket.take(now, rate(now), size) {
                Ok(()) => sent += size,
                // As callers do, look again after a while: the limit may have changed.
                Err(wait) => now += wait.min(Duration::from_secs(1)) + late,
            }
        }
        sent
    }

    fn assert_close(found: u64, expected: u64) {
        let error = found.abs_diff(expected) as f64 / expected as f64;
        assert!(error < 0.05, "{found} bytes, expected {expected}: {error}");
    }

    #[test]
    fn a_minute_has_the_bytes_of_the_limit_whatever_the_size_of_records_and_the_timers() {
        for limit in [MIB, 20 * MIB, 1000 * MIB] {
            for size in [4 << 10, 256 << 10, MIB] {
                for late in [Duration::ZERO, Duration::from_millis(20)] {
                    let rate = |_| Rate::BytesPerSecond(limit);
                    let sent = transfer(
                        &mut TokenBucket::default(),
                        (Duration::ZERO, MINUTE),
                        size,
                        late,
                        rate,
                    );
                    assert_close(sent, 60 * limit);
                }
            }
        }
    }

    #[test]
    fn a_new_limit_holds_in_the_middle_of_a_transfer_and_nothing_passes_in_a_pause() {
        let rate = |now: Duration| match now.as_secs() {
            0..20 => Rate::BytesPerSecond(50 * MIB),
            20..40 => Rate::Paused,
            _ => Rate::BytesPerSecond(5 * MIB),
        };
        let mut bucket = TokenBucket::default();
        let mut during = |from, to| {
            let times = (Duration::from_secs(from), Duration::from_secs(to));
            transfer(&mut bucket, times, 256 << 10, Duration::from_millis(1), rate)
        };
        assert_close(during(0, 20), 20 * 50 * MIB);
        assert_eq!(during(20, 40), 0);
        assert_close(during(40, 60), 20 * 5 * MIB);
    }

    #[test]
    fn idle_time_is_not_saved_up_and_unlimited_transfers_leave_no_debt() {
        let limit = Rate::BytesPerSecond(10 * MIB);
        let mut bucket = TokenBucket::default();
        assert_eq!(bucket.take(MINUTE, Rate::Unlimited, 1 << 40), Ok(()));
        let times = (2 * MINUTE, 2 * MINUTE + Duration::from_secs(1));
        let sent = transfer(&mut bucket, times, MIB, Duration::ZERO, |_| limit);
        assert!(sent <= 17 * MIB, "{sent}");
    }

    #[test]
    fn bytes_that_did_not_wait_delay_the_next_ones() {
        let limit = Rate::BytesPerSecond(MIB);
        let mut bucket = TokenBucket::default();
        bucket.count(Duration::ZERO, limit, 3.0 * MIB as f64);
        assert_eq!(bucket.take(Duration::ZERO, limit, 1), Err(Duration::from_secs(3)));
        bucket.count(Duration::ZERO, limit, -2.0 * MIB as f64);
        assert_eq!(bucket.take(Duration::ZERO, limit, 1), Err(Duration::from_secs(1)));
    }
}
