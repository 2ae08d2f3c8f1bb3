//! Measures how long another member takes to answer, and derives how long to wait for it. Follows
//! RFC 6298 with wider margins, because an answer includes the other member's disk writes.

use std::time::Duration;

/// Shortest wait. A busy machine is not a lost one.
const MIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest wait.
const MAX_TIMEOUT: Duration = Duration::from_millis(2500);

/// Number of unanswered requests after which a new connection is tried. This happens well before
/// the other member, which hears nothing either, stands for election.
const MAX_UNANSWERED: u32 = 2;

/// Measurements for one member.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RoundTrip {
    smooth: Duration,
    spread: Duration,
    /// Unanswered requests since the last answer.
    missed: u32,
}

impl RoundTrip {
    /// Records an answer and how long it took.
    pub(super) fn answered(&mut self, took: Duration) {
        self.missed = 0;
        if self.smooth.is_zero() {
            (self.smooth, self.spread) = (took, took / 2);
            return;
        }
        self.spread = (self.spread * 3 + self.smooth.abs_diff(took)) / 4;
        self.smooth = (self.smooth * 7 + took) / 8;
    }

    /// Records a missing answer, so that further requests get more time. Returns whether a
    /// connection that worked before must be considered lost.
    pub(super) fn missed(&mut self) -> bool {
        self.missed = self.missed.saturating_add(1);
        self.missed >= MAX_UNANSWERED && !self.smooth.is_zero()
    }

    /// How long to wait for the next answer. `asked` is the time that Raft's settings suggest.
    pub(super) fn wait(&self, asked: Duration) -> Duration {
        let measured = (self.smooth + self.spread * 4) * 2;
        let wait = measured.max(asked).clamp(MIN_TIMEOUT, MAX_TIMEOUT);
        (wait * (1 << self.missed.saturating_sub(1).min(4))).min(MAX_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_follows_the_distance_and_grows_after_silence() {
        let heartbeat = Duration::from_millis(150);
        let mut trip = RoundTrip::default();
        assert_eq!(trip.wait(heartbeat), MIN_TIMEOUT);
        for _ in 0..50 {
            trip.answered(Duration::from_millis(300));
        }
        let far = trip.wait(heartbeat);
        assert!(far >= Duration::from_millis(600) && far < Duration::from_millis(700), "{far:?}");
        assert!(!trip.missed(), "one answer may be late");
        assert_eq!(trip.wait(heartbeat), far);
        assert!(trip.missed());
        assert!(trip.wait(heartbeat) > far);
        for _ in 0..100 {
            trip.missed();
        }
        assert_eq!(trip.wait(heartbeat), MAX_TIMEOUT);
        for _ in 0..100 {
            trip.answered(Duration::from_millis(1));
        }
        assert_eq!(trip.wait(heartbeat), MIN_TIMEOUT, "a member that is near again");
        let mut new = RoundTrip::default();
        assert!((0..10).all(|_| !new.missed()), "it may still be connecting");
    }
}
