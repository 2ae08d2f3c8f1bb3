//! Locks of recovery points, as the coordinators record them.
//!
//! The storage nodes enforce locks, and decide when they end. No clock ends a lock here: it stays until
//! the leader has the confirmation of all nodes. A lock that the state lacks is read back from them.

use outrider_proto::ids::{PointId, VmGuid, VmKey, VmRole};
use serde::{Deserialize, Serialize};

use super::PendingRemoval;
use crate::{Outcome, Refusal, State};

/// Prevents the removal of a point before a given time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PointLock {
    pub by: String,
    pub at_ms: u64,
    pub until_ms: u64,
    /// The revision of the locks with which it was set; 0: unknown, and earlier than the others.
    #[serde(default)]
    pub revision: u64,
}

/// A lock that a storage node enforces.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReportedLock {
    pub point: PointId,
    pub node: String,
    /// The expiry time with which the lock was set, Unix milliseconds.
    pub until_ms: u64,
    /// Remaining time on the node, milliseconds.
    pub left_ms: u64,
}

impl State {
    pub fn lock_of(&self, point: &PointId) -> Option<&PointLock> {
        self.retention.locks.get(point)
    }

    /// Whether adopting the lock would change the state.
    pub fn lacks_lock(&self, found: &ReportedLock) -> bool {
        if let Some(until_ms) = self.retention.superseded.get(&found.point) {
            return *until_ms < found.until_ms;
        }
        self.retention.has_ended(&found.point)
            || self.retention.locks.get(&found.point).is_none_or(|l| l.until_ms < found.until_ms)
    }

    /// Locks a new point if the VM's group wants that.
    pub(crate) fn lock_new_point(&mut self, point: PointId, vm: &VmKey, now: u64) {
        let Some((_, group)) = self.group_of(vm).filter(|(_, group)| group.lock_for_ms > 0) else {
            return;
        };
        let (by, until_ms) =
            (format!("group {:?}", group.name), now.saturating_add(group.lock_for_ms));
        self.lock_points(&[point], &by, until_ms, now);
    }

    pub(crate) fn lock_points(
        &mut self,
        points: &[PointId],
        by: &str,
        until_ms: u64,
        now: u64,
    ) -> Outcome {
        if let Some(refusal) = self.not_listed(points) {
            return refusal.into();
        }
        let later = |id: &&PointId| self.lock_of(id).is_some_and(|lock| lock.until_ms > until_ms);
        if let Some(id) = points.iter().find(later) {
            let why = "it is locked for longer already, and a lock cannot be shortened".to_owned();
            return Refusal::PointKept { point: *id, why }.into();
        }
        self.retention.locks_revision += 1;
        let revision = self.retention.locks_revision;
        for point in points {
            let lock = PointLock { by: by.to_owned(), at_ms: now, until_ms, revision };
            self.retention.locks.insert(*point, lock);
        }
        Outcome::Done
    }

    /// A deleted point returns to the catalogue at once. Of one whose removal had begun only the root
    /// record is left, from which the leader takes it in.
    pub(crate) fn adopt_locks(&mut self, locks: Vec<ReportedLock>) -> Outcome {
        self.retention.locks_revision += 1;
        let revision = self.retention.locks_revision;
        for ReportedLock { point, node, until_ms, left_ms } in locks {
            let known = self.retention.locks.get(&point);
            if known.is_none_or(|known| known.until_ms < until_ms) {
                let by = known.map_or_else(|| format!("storage node {node}"), |k| k.by.clone());
                let at_ms = until_ms.saturating_sub(left_ms);
                self.retention.locks.insert(point, PointLock { by, at_ms, until_ms, revision });
            }
            self.retention.removing.remove(&point);
            self.retention.superseded.remove(&point);
            if let Some(deleted) = self.retention.deleted.remove(&point) {
                self.points.insert(point, deleted.point);
            }
        }
        Outcome::Done
    }

    pub(crate) fn end_locks(&mut self, locks: &[(PointId, u64)]) -> Outcome {
        for (point, until_ms) in locks {
            if self.retention.locks.get(point).is_some_and(|lock| lock.until_ms <= *until_ms) {
                self.retention.locks.remove(point);
            }
            if let Some(at_ms) = self.retention.superseded.remove(point) {
                let (guid, vm_name) = (VmGuid::from_bytes([0; 16]), "WAL".to_owned());
                let vm = VmKey { realm: String::new(), guid, role: VmRole::Primary };
                let removal = PendingRemoval { vm, vm_name, at_ms, expired: true };
                self.retention.removing.insert(*point, removal);
            }
        }
        Outcome::Done
    }
}
