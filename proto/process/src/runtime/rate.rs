//! Limits in bytes per second. [`TokenBucket`] is the calculation, for a limit that may change at
//! any time. [`RateLimiter`] adds a clock and a lock, for a fixed limit that tasks or threads share.

use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The shortest wait that timers measure.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// How long `bytes` take at a rate. A rate of 0 counts as 1.
#[must_use]
pub fn transfer_time(bytes: u64, bytes_per_second: u64) -> Duration {
    seconds(bytes as f64 / bytes_per_second.max(1) as f64)
}

/// A fixed limit that several transfers share, in the order in which they ask.
#[derive(Debug)]
pub struct RateLimiter {
    bytes_per_second: u64,
    created: Instant,
    bucket: Mutex<TokenBucket>,
}

impl RateLimiter {
    /// A rate of 0 counts as 1. `max_burst` is as in [`TokenBucket::new`].
    #[must_use]
    pub fn new(bytes_per_second: u64, max_burst: Duration) -> Self {
        Self {
            bytes_per_second: bytes_per_second.max(1),
            created: Instant::now(),
            bucket: Mutex::new(TokenBucket::new(max_burst)),
        }
    }

    /// The limit.
    #[must_use]
    pub fn bytes_per_second(&self) -> u64 {
        self.bytes_per_second
    }

    /// Counts a transfer. Returns when it may begin, and when its last byte is within the limit,
    /// both from now. The caller waits for one of the two.
    #[must_use]
    pub fn reserve(&self, bytes: u64) -> Range<Duration> {
        let mut bucket = self.bucket.lock();
        bucket.refill(self.created.elapsed(), Some(self.bytes_per_second));

        let start = bucket.backlog(self.bytes_per_second);
        bucket.balance -= bytes as f64;
        start..bucket.backlog(self.bytes_per_second)
    }
}

/// Counts transferred bytes against a limit. A transfer may begin when all earlier ones are within
/// the limit, so large and small ones have the same right to it. Pure.
///
/// Each call has the time on the caller's monotonic clock, and the present limit in bytes per
/// second. `None` is no limit, and 0 is a pause.
#[derive(Debug)]
pub struct TokenBucket {
    max_burst: Duration,
    /// Bytes that may be transferred now. Negative while earlier transfers exceed the limit.
    balance: f64,
    refilled_at: Duration,
}

impl TokenBucket {
    /// Up to `max_burst` of unused time counts for later transfers. That makes up for timers that
    /// fire late.
    #[must_use]
    pub const fn new(max_burst: Duration) -> Self {
        Self { max_burst, balance: 0.0, refilled_at: Duration::ZERO }
    }

    /// Counts a transfer if it may begin now.
    ///
    /// # Errors
    /// How long to wait before the next try, if the limit stays the same.
    pub fn take(&mut self, now: Duration, limit: Option<u64>, bytes: u64) -> Result<(), Duration> {
        self.refill(now, limit);

        match limit {
            Some(0) => Err(Duration::MAX),
            Some(rate) if self.balance < 0.0 => Err(self.backlog(rate).max(TIMER_RESOLUTION)),
            _ => {
                self.balance -= bytes as f64;
                Ok(())
            }
        }
    }

    /// Counts bytes that did not wait. A negative number gives bytes back.
    pub fn count(&mut self, now: Duration, limit: Option<u64>, bytes: f64) {
        self.refill(now, limit);
        self.balance -= bytes;
    }

    /// The time until all counted bytes are within the limit.
    fn backlog(&self, bytes_per_second: u64) -> Duration {
        seconds(self.balance.min(0.0).abs() / bytes_per_second as f64)
    }

    fn refill(&mut self, now: Duration, limit: Option<u64>) {
        let passed = now.saturating_sub(self.refilled_at);
        self.refilled_at = now;

        match limit {
            // Nothing of what was sent without a limit counts against a later one.
            None => self.balance = 0.0,
            Some(0) => {}
            Some(rate) => {
                let bytes_in = |time: Duration| rate as f64 * time.as_secs_f64();
                self.balance = (self.balance + bytes_in(passed)).min(bytes_in(self.max_burst));
            }
        }
    }
}

fn seconds(count: f64) -> Duration {
    Duration::try_from_secs_f64(count).unwrap_or(Duration::MAX)
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::MINUTE;

    use super::*;

    const MIB: u64 = 1 << 20;
    const MAX_BURST: Duration = Duration::from_millis(500);

    /// Transfers records of `size` from `from` to `to` as fast as the limit allows; returns their
    /// bytes. Every wait ends `late`.
    fn transfer(
        bucket: &mut TokenBucket,
        (from, to): (Duration, Duration),
        size: u64,
        late: Duration,
        rate: impl Fn(Duration) -> Option<u64>,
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
                    let rate = |_| Some(limit);
                    let sent = transfer(
                        &mut TokenBucket::new(MAX_BURST),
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
            0..20 => Some(50 * MIB),
            20..40 => Some(0),
            _ => Some(5 * MIB),
        };
        let mut bucket = TokenBucket::new(MAX_BURST);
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
        let limit = Some(10 * MIB);
        let mut bucket = TokenBucket::new(MAX_BURST);
        assert_eq!(bucket.take(MINUTE, None, 1 << 40), Ok(()));
        let times = (2 * MINUTE, 2 * MINUTE + Duration::from_secs(1));
        let sent = transfer(&mut bucket, times, MIB, Duration::ZERO, |_| limit);
        assert!(sent <= 17 * MIB, "{sent}");
    }

    #[test]
    fn bytes_that_did_not_wait_delay_the_next_ones() {
        let limit = Some(MIB);
        let mut bucket = TokenBucket::new(MAX_BURST);
        bucket.count(Duration::ZERO, limit, 3.0 * MIB as f64);
        assert_eq!(bucket.take(Duration::ZERO, limit, 1), Err(Duration::from_secs(3)));
        bucket.count(Duration::ZERO, limit, -2.0 * MIB as f64);
        assert_eq!(bucket.take(Duration::ZERO, limit, 1), Err(Duration::from_secs(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn reservations_follow_each_other_and_idle_time_counts_up_to_the_burst() {
        let millis = Duration::from_millis;
        let limiter = RateLimiter::new(1000, millis(250));
        assert_eq!(limiter.reserve(500), millis(0)..millis(500));
        assert_eq!(limiter.reserve(1000), millis(500)..millis(1500));

        tokio::time::advance(millis(1000)).await;
        assert_eq!(limiter.reserve(500), millis(500)..millis(1000));

        tokio::time::advance(MINUTE).await;
        assert_eq!(limiter.reserve(1000), millis(0)..millis(750));
    }
}
