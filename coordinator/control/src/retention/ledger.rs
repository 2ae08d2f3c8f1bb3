//! The locks that storage nodes have reported to this leader. Remaining times count down on the
//! leader's monotonic clock, so no wall clock influences them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::PointId;
use outrider_proto::rpc;
use outrider_state::retention::locks::{PointLock, ReportedLock};

/// What the nodes have reported about the lock of one point. `node` was the first of them.
#[derive(Debug)]
struct EnforcedLock {
    node: String,
    /// The latest expiry time that any node knows, Unix milliseconds.
    until_ms: u64,
    /// When the lock ends on the last node, by the leader's monotonic clock.
    ends: Duration,
}

#[derive(Debug, Default)]
pub(super) struct LockLedger {
    enforced: BTreeMap<PointId, EnforcedLock>,
    /// Points with reports that were not compared with the state yet.
    unchecked: BTreeSet<PointId>,
    /// Whether some reports are being compared with the state, or written to it.
    checking: bool,
}

impl LockLedger {
    pub(super) fn record(&mut self, node: &str, lock: &rpc::PointLock, now: Duration) {
        let Ok(point) = lock.point_id.parse() else { return };
        let ends = now.saturating_add(Duration::from_millis(lock.duration_ms));
        let new = || EnforcedLock { node: node.to_owned(), until_ms: 0, ends };
        let known = self.enforced.entry(point).or_insert_with(new);
        if known.ends <= now {
            *known = new();
        }
        known.until_ms = known.until_ms.max(lock.until_unix_ms);
        known.ends = known.ends.max(ends);
        self.unchecked.insert(point);
    }

    /// Remaining time of a point's lock on the node that enforces it longest, milliseconds; 0: none does.
    pub(super) fn left_ms(&self, point: &PointId, now: Duration) -> u64 {
        self.enforced.get(point).map_or(0, |lock| lock.left_ms(now))
    }

    /// The time that a node must count down for a lock of the state, milliseconds. What other nodes still
    /// count is exact whatever the wall clocks say, so `now_ms` is used only for new locks and extensions.
    pub(super) fn remaining_ms(
        &self,
        point: &PointId,
        lock: &PointLock,
        now: Duration,
        now_ms: u64,
    ) -> u64 {
        let left = self.left_ms(point, now);
        // A lock that has ended covers no other, even if a clock that was set back gave that an earlier date.
        let covers = |known: &EnforcedLock| {
            known.until_ms == lock.until_ms || left > 0 && known.until_ms > lock.until_ms
        };
        if self.enforced.get(point).is_some_and(covers) {
            return left;
        }
        left.max(lock.until_ms.saturating_sub(now_ms.max(lock.at_ms)))
    }

    /// Remaining times of the locks whose expiry time has passed by the wall clock.
    pub(super) fn overdue(&self, now: Duration, now_ms: u64) -> BTreeMap<PointId, u64> {
        let overdue = self.enforced.iter().filter(|(_, lock)| lock.until_ms <= now_ms);
        overdue.map(|(id, lock)| (*id, lock.left_ms(now))).filter(|(_, left)| *left > 0).collect()
    }

    /// Takes the reported locks that must be compared with the state. Until [`Self::checked`], the
    /// ledger is not settled.
    pub(super) fn check(&mut self, now: Duration) -> Vec<ReportedLock> {
        self.checking = true;
        let found = |point: PointId| {
            let lock = self.enforced.get(&point).filter(|lock| lock.ends > now)?;
            let (node, until_ms) = (lock.node.clone(), lock.until_ms);
            Some(ReportedLock { point, node, until_ms, left_ms: lock.left_ms(now) })
        };
        std::mem::take(&mut self.unchecked).into_iter().filter_map(found).collect()
    }

    /// Ends a comparison. The locks of the points in `failed` are compared again.
    pub(super) fn checked(&mut self, failed: impl Iterator<Item = PointId>) {
        self.checking = false;
        self.unchecked.extend(failed);
    }

    /// Whether the state has all reported locks.
    pub(super) fn is_settled(&self) -> bool {
        !self.checking && self.unchecked.is_empty()
    }

    /// Drops the locks that have expired on all nodes, unless the state still has them: without an entry
    /// here, such a lock would count as new.
    pub(super) fn prune(&mut self, now: Duration, recorded: impl Fn(&PointId) -> bool) {
        self.enforced.retain(|point, lock| lock.ends > now || recorded(point));
    }
}

impl EnforcedLock {
    fn left_ms(&self, now: Duration) -> u64 {
        u64::try_from(self.ends.saturating_sub(now).as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::DAY_MS;

    use super::*;

    fn day(days: u64) -> Duration {
        Duration::from_millis(days * DAY_MS)
    }

    fn lock(from: u64, until: u64) -> PointLock {
        PointLock {
            by: "ann".to_owned(),
            at_ms: from * DAY_MS,
            until_ms: until * DAY_MS,
            revision: 1,
        }
    }

    fn report(point: PointId, until: u64, left: u64) -> rpc::PointLock {
        let point_id = point.to_string();
        rpc::PointLock { point_id, until_unix_ms: until * DAY_MS, duration_ms: left * DAY_MS }
    }

    #[test]
    fn a_new_node_gets_the_remaining_time_whatever_the_clock_says() {
        let (point, mut ledger) = (PointId::random(), LockLedger::default());
        let remaining = |ledger: &LockLedger, lock: &PointLock, wall: u64| {
            ledger.remaining_ms(&point, lock, day(5), wall * DAY_MS) / DAY_MS
        };
        let month = lock(100, 130);
        assert_eq!(remaining(&ledger, &month, 120), 10, "no node has reported it");
        assert_eq!(remaining(&ledger, &month, 0), 30, "never more than its whole length");
        ledger.record("s1", &report(point, 130, 12), day(2));
        ledger.record("s2", &report(point, 130, 13), day(2));
        ledger.record("s3", &report(point, 130, 1), day(2));
        for wall in [0, 120, 170] {
            assert_eq!(remaining(&ledger, &month, wall), 10, "on day {wall}");
        }
        assert_eq!(remaining(&ledger, &lock(120, 160), 120), 40, "an extension");
        ledger.prune(day(20), |_| true);
        assert_eq!(ledger.remaining_ms(&point, &month, day(20), 0), 0, "it does not begin again");
        assert_eq!(
            ledger.remaining_ms(&point, &lock(90, 91), day(20), 0),
            DAY_MS,
            "a new lock, dated earlier"
        );
    }

    #[test]
    fn a_report_is_compared_with_the_state_until_that_succeeds() {
        let (point, mut ledger) = (PointId::random(), LockLedger::default());
        ledger.record("s1", &report(point, 130, 12), day(2));
        let node = "s1".to_owned();
        let found = [ReportedLock { point, node, until_ms: 130 * DAY_MS, left_ms: 11 * DAY_MS }];
        assert_eq!(ledger.check(day(3)), found);
        assert!(!ledger.is_settled());
        ledger.checked([point].into_iter());
        assert_eq!(ledger.check(day(3)), found);
        ledger.checked(std::iter::empty());
        assert!(ledger.is_settled());
    }
}
