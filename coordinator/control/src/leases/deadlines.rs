//! Tracks how long the holder of a lease may still act, by the leader's monotonic clock.
//!
//! The state records the lease, but only the leader tracks its time. A new leader knows no times,
//! so it gives every holder a full lease from the start of its term. A holder stops by its own
//! clock at `cutoff` after it *sent* the last heartbeat that was answered. The leader counts
//! `duration` from when it *received* that heartbeat, which is later. So a holder has always
//! stopped before its lease ends here.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_proto::ids::{JobId, LeaseEpoch};

/// A lease of a job.
pub(super) type LeaseId = (JobId, LeaseEpoch);

/// The ends of leases, by the leader's clock.
#[derive(Debug)]
pub(super) struct LeaseDeadlines {
    duration: Duration,
    until: BTreeMap<LeaseId, Duration>,
}

impl LeaseDeadlines {
    /// Starts without any leases.
    pub(super) fn new(duration: Duration) -> Self {
        Self { duration, until: BTreeMap::new() }
    }

    /// Sets which attempts are open. New ones get a full lease from now.
    pub(super) fn sync(&mut self, open: impl Iterator<Item = LeaseId>, now: Duration) {
        let mut until = BTreeMap::new();
        for held in open {
            let end = self.until.get(&held).copied().unwrap_or(now + self.duration);
            until.insert(held, end);
        }
        self.until = until;
    }

    /// Renews a lease whose heartbeat arrived at `received`. Never shortens it.
    pub(super) fn renew(&mut self, held: LeaseId, received: Duration) {
        let end = received + self.duration;
        let until = self.until.entry(held).or_insert(end);
        *until = (*until).max(end);
    }

    /// Leases that have ended, so that their holders have stopped.
    pub(super) fn expired(&self, now: Duration) -> Vec<LeaseId> {
        self.until.iter().filter(|(_, end)| **end <= now).map(|(held, _)| *held).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(30);

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    #[test]
    fn a_new_leader_waits_a_full_lease_for_holders_it_knows_nothing_of() {
        let held = (JobId::random(), LeaseEpoch(3));
        let mut deadlines = LeaseDeadlines::new(LEASE);
        deadlines.sync([held].into_iter(), seconds(100));
        assert!(deadlines.expired(seconds(129)).is_empty());
        assert_eq!(deadlines.expired(seconds(130)), [held]);
    }

    #[test]
    fn a_renewal_counts_from_when_the_beat_arrived_and_never_shortens() {
        let held = (JobId::random(), LeaseEpoch(1));
        let mut deadlines = LeaseDeadlines::new(LEASE);
        deadlines.sync([held].into_iter(), seconds(0));
        deadlines.renew(held, seconds(10));
        deadlines.renew(held, seconds(5));
        assert!(deadlines.expired(seconds(39)).is_empty());
        assert_eq!(deadlines.expired(seconds(40)), [held]);
    }

    #[test]
    fn a_later_round_does_not_extend_a_lease() {
        let held = (JobId::random(), LeaseEpoch(1));
        let mut deadlines = LeaseDeadlines::new(LEASE);
        for second in 0..40 {
            deadlines.sync([held].into_iter(), seconds(second));
        }
        assert_eq!(deadlines.expired(seconds(30)), [held]);
        deadlines.sync([].into_iter(), seconds(41));
        assert!(deadlines.expired(seconds(100)).is_empty());
    }
}
