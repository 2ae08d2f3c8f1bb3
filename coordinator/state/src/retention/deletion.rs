//! Deletes, undeletes and removes recovery points.
//!
//! A deleted point leaves the catalogue at once, so that nothing new starts from it. It can be
//! undeleted until its removal begins. During removal, the storage nodes replace its root record.
//! The leader determines which points expire. Each command names the points, and each member checks
//! again that nothing protects them.

use std::collections::BTreeMap;

use outrider_proto::ids::{CleanupTaskId, PointId, VmKey};
use serde::{Deserialize, Serialize};

use super::locks::PointLock;
use super::policy::MIN_POINTS;
use super::{DeletedPoint, Hold, PendingRemoval, PointProtection, RETENTION, UNDELETED};
use crate::points::Point;
use crate::{Outcome, Refusal, State};

/// How a deletion treats points that are protected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeleteMode {
    /// Requested by an operator. One protected point refuses the whole request.
    Asked,
    /// Requested by an operator who agrees to delete even the last good point of a VM.
    EvenLast,
    /// Triggered by retention. Protected points are skipped.
    Expired,
}

impl State {
    pub(super) fn delete_points(
        &mut self,
        points: Vec<(PointId, CleanupTaskId)>,
        by: &str,
        why: &str,
        mode: DeleteMode,
        now: u64,
    ) -> Outcome {
        let going = match self.deletable_points(points, mode, now) {
            Ok(going) => going,
            Err(refusal) => return refusal.into(),
        };
        let takes_log = mode != DeleteMode::Expired;
        let log = self.log_of(&Vec::from_iter(going.keys().copied().filter(|_| takes_log)));

        for (id, task) in going {
            self.delete_point(id, Some(task), by, why, mode, now);
        }
        // The base backups have left by now, so only the others keep their log.
        for id in log {
            if self.may_delete(&id, &BTreeMap::new(), mode, now).is_ok() {
                self.delete_point(id, None, by, why, mode, now);
            }
        }
        Outcome::Done
    }

    /// Those of the points that go, or why none does.
    pub(crate) fn deletable_points(
        &self,
        points: Vec<(PointId, CleanupTaskId)>,
        mode: DeleteMode,
        now: u64,
    ) -> Result<BTreeMap<PointId, CleanupTaskId>, Refusal> {
        if self.is_unconfirmed() {
            return Err(Refusal::Unconfirmed);
        }

        let mut going = BTreeMap::new();
        for (id, task) in points {
            // The point is deleted already: the request was repeated.
            if self.retention.has_ended(&id) || going.contains_key(&id) {
                continue;
            }
            match self.may_delete(&id, &going, mode, now) {
                Ok(()) => drop(going.insert(id, task)),
                Err(_) if mode == DeleteMode::Expired => {}
                Err(refusal) => return Err(refusal),
            }
        }
        Ok(going)
    }

    pub(crate) fn delete_point(
        &mut self,
        id: PointId,
        task: Option<CleanupTaskId>,
        by: &str,
        why: &str,
        mode: DeleteMode,
        now: u64,
    ) {
        let Some(point) = self.points.remove(&id) else { return };

        self.lose_base(&point, task);
        self.unqueue_copies(&id, mode == DeleteMode::Expired);
        let deleted = DeletedPoint { point, by: by.to_owned(), why: why.to_owned(), at_ms: now };
        self.retention.deleted.insert(id, deleted);
    }

    /// `going` lists the points that the same command deletes.
    fn may_delete(
        &self,
        id: &PointId,
        going: &BTreeMap<PointId, CleanupTaskId>,
        mode: DeleteMode,
        now: u64,
    ) -> Result<(), Refusal> {
        let point = self.points.get(id).ok_or(Refusal::UnknownPoint(*id))?;
        let kept = |why: String| Refusal::PointKept { point: *id, why };
        match self.protection(point, now) {
            // An operator may delete these. A point that is being read is removed later; after the
            // loss of a base, the next backup reads everything.
            Some(
                PointProtection::Read
                | PointProtection::Relocated
                | PointProtection::BeforeRise
                | PointProtection::BeforeFinding
                | PointProtection::AwaitsAssessment
                | PointProtection::RoutineBaseline
                | PointProtection::AwaitsCopy { .. }
                | PointProtection::Base,
            ) if mode != DeleteMode::Expired => {}
            Some(PointProtection::NeededWal)
                if mode != DeleteMode::Expired
                    && point.vm.base_backups().is_some_and(|it| self.latest(&it).is_none()) => {}
            Some(protection) => return Err(kept(protection.to_string())),
            None => {}
        }
        if let Some(restore) = point.way_back.and_then(|mark| self.jobs.get(mark.restore))
            && !restore.has_ended()
        {
            return Err(Refusal::Busy { vm: point.vm.clone(), job: restore.id });
        }
        // A running backup reuses pages of its base.
        if let Some(job) = self.jobs.backup_of(&point.vm).filter(|_| self.is_base(point)) {
            return Err(Refusal::Busy { vm: point.vm.clone(), job: job.id });
        }
        let left =
            || self.points.of(&point.vm).filter(|p| p.id != *id && !going.contains_key(&p.id));
        match mode {
            _ if point.way_back.is_some() => Ok(()),
            DeleteMode::Expired
                if left().count() < MIN_POINTS || !left().any(|point| self.is_good(point)) =>
            {
                Err(kept("it is among the VM's last points".to_owned()))
            }
            DeleteMode::Asked
                if self.exists(&point.vm) && !left().any(|point| self.is_good(point)) =>
            {
                Err(Refusal::LastPoint { point: *id, vm: point.vm_name.clone() })
            }
            _ => Ok(()),
        }
    }

    fn exists(&self, vm: &VmKey) -> bool {
        self.vms.get(vm).is_some_and(|vm| vm.gone_since_ms.is_none())
    }

    pub(crate) fn lose_base(&mut self, point: &Point, duty: Option<CleanupTaskId>) {
        if self.is_base(point) {
            let why = "the recovery point that it would start from was deleted";
            self.give_up_base(&point.vm, duty, why);
        }
    }

    pub(super) fn undelete_points(
        &mut self,
        points: &[PointId],
        hold_by: Option<&str>,
        now: u64,
    ) -> Outcome {
        for id in points {
            if self.retention.removing.contains_key(id) {
                return Refusal::TooLate(*id).into();
            }
            if !self.retention.deleted.contains_key(id) && !self.points.contains_key(id) {
                return Refusal::UnknownPoint(*id).into();
            }
        }
        for id in points {
            if let Some(deleted) = self.retention.deleted.remove(id) {
                self.points.insert(*id, deleted.point);
                if let Some(by) = hold_by {
                    let hold = Hold {
                        by: by.to_owned(),
                        why: UNDELETED.to_owned(),
                        at_ms: now,
                        former_copy: None,
                    };
                    self.retention.holds.insert(*id, hold);
                }
            }
        }
        // A base backup returns with the WAL files that expired after it.
        let archives: Vec<VmKey> =
            points.iter().filter_map(|id| Some(self.points.get(id)?.vm.wal_archive())).collect();
        let deleted = self.retention.deleted.values().map(|deleted| &deleted.point);
        for file in deleted
            .filter(|it| archives.contains(&it.vm) && self.is_needed_wal(it))
            .cloned()
            .collect::<Vec<_>>()
        {
            self.retention.deleted.remove(&file.id);
            self.points.insert(file.id, file);
        }
        Outcome::Done
    }

    /// Starts the removal. From here on the point cannot be undeleted.
    pub(super) fn remove_point(&mut self, id: PointId, now: u64) {
        if self.is_unconfirmed() || !self.may_remove(&id, now) {
            return;
        }
        if let Some(deleted) = self.retention.deleted.remove(&id) {
            self.forget_scans(&deleted.point);
            let expired = deleted.by == RETENTION;
            let Point { vm, vm_name, .. } = deleted.point;
            self.retention.removing.insert(id, PendingRemoval { vm, vm_name, at_ms: now, expired });
        } else if self.points.get(&id).is_some_and(|point| self.may_end_way_back(point, now)) {
            self.remove_way_back(id, now);
        }
    }

    pub(super) fn remove_lost(&mut self, point: PointId, vm: VmKey, now: u64) -> Outcome {
        let why = if self.points.contains_key(&point) || self.retention.has_ended(&point) {
            "it is listed or deleted already; see `outrider point why`".to_owned()
        } else if let Some(PointLock { by, until_ms, .. }) = self.lock_of(&point).cloned() {
            PointProtection::Locked { by, until_ms, overdue: until_ms <= now }.to_string()
        } else {
            let vm_name = self.vms.get(&vm).map_or_else(|| vm.guid.to_string(), |v| v.name.clone());
            let removal = PendingRemoval { vm, vm_name, at_ms: now, expired: false };
            self.retention.removing.insert(point, removal);
            return Outcome::Done;
        };
        Refusal::PointKept { point, why }.into()
    }

    /// Whether a deleted point is neither locked nor read any more.
    pub fn may_remove(&self, id: &PointId, now: u64) -> bool {
        self.lock_of(id).is_none() && !self.is_being_read(id, now)
    }

    pub(crate) fn is_being_read(&self, id: &PointId, now: u64) -> bool {
        self.restored_by(id).is_some()
            || self.retention.readers.get(id).is_some_and(|until| *until > now)
    }
}
