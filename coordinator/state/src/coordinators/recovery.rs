//! What a recovery of the coordinators changes in the state, and what it leaves to an operator.
//!
//! A recovered state is some minutes old and does not contain what hosts did since. So nothing that
//! it records about hosts can be relied on: leases and bases are void, and every VM is read in full
//! once.

use std::collections::BTreeSet;

use outrider_proto::ids::{CleanupTaskId, JobId, NodeIncarnation, PointId, VmKey};
use outrider_proto::model::legacy::NO_BASE_AFTER_RECOVERY;
use outrider_proto::root::Root;
use serde::{Deserialize, Serialize};

use crate::jobs::cleanup::CleanupTask;
use crate::jobs::{Job, JobEnd};
use crate::points::Point;
use crate::points::imports::job_of;
use crate::{Outcome, State};

/// Why VMs have no base after a recovery.
pub const NO_BASE_REASON: &str =
    "the coordinators were recovered, and what the hosts did meanwhile is not known";

/// The last recovery of this fabric.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// Time of the recovery, Unix milliseconds.
    pub at_ms: u64,
    /// Time of the recovered state, Unix milliseconds.
    pub state_ms: u64,
    /// Jobs that were running at that time, or at that of an earlier recovery. Only the storage nodes
    /// know whether they committed.
    #[serde(default)]
    pub voided: BTreeSet<JobId>,
    /// The operator who confirmed the recovery. Until then nothing is deleted.
    #[serde(default)]
    pub confirmed_by: Option<String>,
}

/// An administrator's word that the recovery kit is stored away from the fabric's machines.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KitConfirmation {
    /// Id of the key-encryption key in that kit. A rotation makes a new kit necessary.
    pub key_id: String,
    pub by: String,
    pub at_ms: u64,
}

/// Changes around recoveries.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RecoveryChange {
    /// Adds points that only their root records still described. Their trees are complete on the
    /// storage nodes.
    TakeIn(Vec<Point>),
    /// An operator checked the recovered fabric, so deletions may begin again.
    Confirm { by: String },
}

impl State {
    /// Starts a new generation from the state of an older one.
    pub fn recover(&mut self, generation: u64, state_ms: u64, now: u64) {
        let running: Vec<JobId> = self.jobs.unfinished().map(|job| job.id).collect();
        // The points of the jobs that an earlier recovery has ended may not have come back yet.
        let earlier = self.recovery.take().into_iter().flat_map(|recovery| recovery.voided);
        let earlier = earlier.filter(|job| self.jobs.get(*job).is_some());
        let voided = earlier.chain(running.iter().copied()).collect();
        self.generation = generation;
        self.audit_recovery(state_ms, now);
        self.imports.clear();
        self.doubt_copy_lists();
        self.recovery = Some(Recovery { at_ms: now, state_ms, voided, confirmed_by: None });
        for id in running {
            if let Some(job) = self.jobs.get_mut(id) {
                job.message = "the coordinators were recovered while it was under way".to_owned();
            }
            self.end_job(id, JobEnd::Failed, "the coordinators were recovered", now);
        }
        self.abandon_switches(now);
        let open: Vec<_> = self.jobs.open().map(|(job, attempt)| (job.id, attempt.epoch)).collect();
        for (job, epoch) in open {
            self.jobs.close(job, epoch);
        }
        for (vm, base) in std::mem::take(&mut self.bases) {
            let duty = CleanupTask::to_remove_base(CleanupTaskId::random(), &vm, base);
            self.cleanup_tasks.insert(duty.id, duty);
        }
        let known = self.vms.keys().chain(self.points.values().map(|point| &point.vm));
        self.unread_since_recovery = known.cloned().collect();
        let unread = self.unread_since_recovery.iter();
        self.missing_base_reasons.extend(unread.map(|vm| (vm.clone(), NO_BASE_REASON.to_owned())));
        // A node that was emptied meanwhile may run with a lower incarnation, and would be refused as a
        // replaced process. No job that has receipts of the earlier one can commit any more.
        for node in self.storage.nodes.values_mut() {
            node.incarnation = NodeIncarnation(0);
        }
        // The former members are gone, and this fabric refuses what they promised because its
        // generation is newer. So their numbers are free.
        self.advertised.clear();
        self.members.known.clear();
        self.members.settings.retain_members(&BTreeSet::new());
    }

    /// Whether the VM has not been read in full since a recovery.
    pub fn must_check(&self, vm: &VmKey) -> bool {
        self.unread_since_recovery.contains(vm)
            || self.missing_base_reasons.get(vm).is_some_and(|why| why == NO_BASE_AFTER_RECOVERY)
    }

    /// Whether nothing may be deleted because no operator has confirmed a recovered state.
    pub fn is_unconfirmed(&self) -> bool {
        self.recovery.as_ref().is_some_and(|recovery| recovery.confirmed_by.is_none())
    }

    pub(crate) fn change_recovery(&mut self, change: RecoveryChange) -> Outcome {
        match change {
            RecoveryChange::TakeIn(mut points) => {
                points.sort_by_key(|point| point.taken_ms);
                for point in points {
                    self.take_in(point);
                }
            }
            RecoveryChange::Confirm { by } => {
                if let Some(recovery) = &mut self.recovery {
                    recovery.confirmed_by.get_or_insert(by);
                }
            }
        }
        Outcome::Done
    }

    /// Adds a point, unless it is known, or its job is known to have ended without a commit.
    pub fn take_in(&mut self, mut point: Point) {
        if self.points.contains_key(&point.id)
            || self.retention.has_ended(&point.id)
            || !self.may_be_of(point.job, point.id, point.taken_ms)
        {
            return;
        }
        if let Some(job) = self.jobs.get_mut(point.job) {
            job.committed = Some(point.id);
            job.data_safe = true;
        }
        if self.recovery.is_some() && !self.bases.contains_key(&point.vm) {
            self.missing_base_reasons.insert(point.vm.clone(), NO_BASE_REASON.to_owned());
            self.unread_since_recovery.insert(point.vm.clone());
        }
        if point.way_back.is_none() {
            self.recover_ancestry(&mut point);
        }
        self.assign_to_branch(&mut point);
        self.workloads.place_point(&mut point);
        if point.way_back.is_some() && point.job != job_of(point.id) {
            return self.list_way_back(point);
        }

        let (id, vm, at_ms) = (point.id, point.vm.clone(), point.committed_ms);
        let imported = point.job == job_of(id);
        let group = self.group_for_new_point(&vm);
        self.points.insert(id, Point { group, ..point });
        if imported {
            self.hold_imported(id, at_ms, None);
        } else {
            // The lock of its group may not have reached a storage node before the state was lost.
            if !self.retention.locks.contains_key(&id) {
                self.lock_new_point(id, &vm, at_ms);
            }
            self.hold_missing_disks(&vm, id, at_ms);
        }
    }

    /// Whether a root record of this job, taken at `taken_ms`, may belong to a committed point. A
    /// running job will report its commit itself. Of a pruned job, only the commit is recorded.
    pub fn may_be_of(&self, job: JobId, point: PointId, taken_ms: u64) -> bool {
        // Only committed points can be locked.
        if self.retention.locks.contains_key(&point) {
            return true;
        }
        if job == job_of(point) {
            return self.imports.values().all(|import| import.point != point);
        }
        if let Some(committed) = self.jobs.committed(job) {
            return committed == point;
        }
        match self.jobs.get(job) {
            None => taken_ms > self.jobs.pruned().ended_until_ms,
            Some(_) => self.recovery.as_ref().is_some_and(|r| r.voided.contains(&job)),
        }
    }

    /// Whether the job of a root record has ended without committing it.
    pub fn is_uncommitted(&self, root: &Root) -> bool {
        !self.may_be_of(root.job, root.point, root.taken_unix_ms)
            && root.job != job_of(root.point)
            && self.jobs.get(root.job).is_none_or(Job::has_ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Change;
    use crate::points::catalogue::PointCatalogue;
    use crate::testing::World;

    #[test]
    fn after_a_recovery_no_lease_and_no_base_of_before_counts() {
        let mut w = World::new();
        let (vm, other) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
        let (job, epoch) = w.leased(&vm, "hv1");
        let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("not committed") };
        w.bind(job, epoch, point);
        let (running, lease) = w.leased(&other, "hv1");
        w.state.recover(7, 5, 9);
        assert!(w.state.bases.is_empty() && w.state.jobs.open().next().is_none());
        let ended = w.state.jobs.get(running).expect("kept");
        assert!(ended.has_ended() && ended.current(lease).is_none());
        assert_eq!(
            w.state.cleanup_tasks.values().filter(|duty| duty.vm == vm).count(),
            1,
            "its reference point is removed"
        );
        assert!(w.state.points.contains_key(&point));
        assert!(w.state.is_unconfirmed() && w.state.generation == 7);
        w.apply(Change::Recovery(Box::new(RecoveryChange::Confirm { by: "ann".to_owned() })));
        assert!(!w.state.is_unconfirmed());

        // The running job had committed after the state was copied.
        let lost = w.state.points.get(&point).expect("there").clone();
        let late = Point { id: PointId::random(), job: running, ..lost };
        w.apply(Change::Recovery(Box::new(RecoveryChange::TakeIn(vec![late.clone()]))));
        assert_eq!(w.state.points.get(&late.id), Some(&late));
        assert_eq!(w.state.jobs.get(running).and_then(|job| job.committed), Some(late.id));
    }

    #[test]
    fn the_point_of_a_job_that_one_recovery_ended_comes_back_after_another() {
        let mut w = World::new();
        let vm = w.vm(1, "hv1");
        let (job, epoch) = w.leased(&vm, "hv1");
        let mut backup = w.state.clone();
        let Outcome::Committed(id) = w.commit(job, epoch) else { panic!("not committed") };
        backup.recover(7, 5, 9);
        backup.recover(8, 9, 10);
        backup.take_in(w.state.points.get(&id).expect("there").clone());
        assert!(backup.points.contains_key(&id));
    }

    #[test]
    fn a_root_whose_job_ended_without_a_commit_is_not_a_point() {
        let mut w = World::new();
        let (vm, other) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
        let (job, epoch) = w.leased(&vm, "hv1");
        let Outcome::Committed(id) = w.commit(job, epoch) else { panic!("not committed") };
        let lost = w.state.points.get(&id).expect("there").clone();
        w.state.points = PointCatalogue::default();
        let take =
            |point: &Point| Change::Recovery(Box::new(RecoveryChange::TakeIn(vec![point.clone()])));
        w.apply(take(&lost));
        assert_eq!(w.state.points.get(&id), Some(&lost), "its job committed it");
        let (failed, _) = w.leased(&other, "hv1");
        w.apply(Change::Cancel { job: failed, by: "ann".to_owned() });
        let never = Point { id: PointId::random(), job: failed, ..lost.clone() };
        w.apply(take(&never));
        assert!(!w.state.points.contains_key(&never.id));
        let unknown = Point { id: PointId::random(), job: JobId::random(), ..lost };
        w.apply(take(&unknown));
        assert!(w.state.points.contains_key(&unknown.id), "no coordinator remembers its job");
    }
}
