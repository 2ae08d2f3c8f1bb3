//! The time that a decision is made at.

use std::time::Duration;

/// One reading of the leader's two clocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Now {
    /// Time since the process started. Timeouts and leases count by it.
    pub monotonic: Duration,
    /// The wall clock, Unix milliseconds. It may be wrong, and may step in either direction.
    pub unix_ms: u64,
}

impl Now {
    /// The time that has passed since an earlier reading of the monotonic clock.
    pub fn since(self, earlier: Duration) -> Duration {
        self.monotonic.saturating_sub(earlier)
    }

    /// By how much the wall clock was set forward since an earlier reading, milliseconds.
    pub(crate) fn step_ms(self, earlier: Self) -> i64 {
        let expected_ms = earlier.unix_ms.saturating_add(millis(self.since(earlier.monotonic)));
        self.unix_ms.cast_signed().saturating_sub(expected_ms.cast_signed())
    }
}

/// A duration in milliseconds, saturating.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
