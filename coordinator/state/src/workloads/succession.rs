//! Passes a workload from one instance to the next.

use outrider_proto::ids::{CleanupTaskId, JobId, VmKey};
use outrider_proto::workload::WorkloadAction;

use super::evidence::Evidence;
use super::{BranchKind, Lineage, Workloads};
use crate::inventory::vms::Vm;
use crate::jobs::AttemptReport;
use crate::jobs::cleanup::CleanupTask;
use crate::jobs::{Job, Restore, RestoreKind, Work};
use crate::offsite::OffsiteCopy;
use crate::parts::{Handover, StatePart};
use crate::points::imports::job_of;
use crate::replay::OldRule;
use crate::standby::Standby;
use crate::{Outcome, State};

impl State {
    /// `to` continues the workload with its whole history, and `from` leaves the list.
    pub(crate) fn succeed(&mut self, from: &VmKey, to: &VmKey, now: u64) {
        self.reinstate(to);
        let log = from.wal_archive();
        if log != *from && (self.vms.contains_key(&log) || self.points.of(&log).next().is_some()) {
            self.succeed(&log, &to.wal_archive(), now);
        }
        self.edit_points(from, |point| point.pass_to(to));
        self.hand_over(Handover { from, to, overwrites: false }, |_| true, now);
        // A group's patterns may have given the new instance a standby that no host has made yet.
        let is_unused = |own: &Standby| own.report.id.is_empty() && own.operation.is_none();
        if !self.is_failed_over(from)
            && self.standbys.vms.get(to).is_none_or(is_unused)
            && let Some(standby) = self.standbys.vms.remove(from)
        {
            self.standbys.vms.insert(to.clone(), standby);
        }
        self.retire(from, now);
    }

    /// Passes on everything but the recovery points, which the caller has moved, and the standby.
    pub(crate) fn hand_over(
        &mut self,
        handover: Handover<'_>,
        follows: impl Fn(&OffsiteCopy) -> bool,
        now: u64,
    ) {
        let Handover { from, to, overwrites } = handover;
        let group = self.group_of(from).map(|(id, _)| id);
        let kept_group = self.vms.get(from).and_then(|vm| vm.kept_group);
        let passes_origin = !self.replays(OldRule::OriginsStayBehind);
        if let Some(old) = self.vms.get(from).cloned() {
            // The workload stays on the list until a host reports the new instance.
            let new = self.vms.entry(to.clone()).or_insert_with(|| {
                let host = old.host.clone().filter(|_| from.realm == to.realm);
                let mut new = Vm { host, gone_since_ms: Some(now), ..old.clone() };
                (new.traits.images, new.clones, new.relocated_to) = Default::default();
                new.kept_group = None;
                new.superseded.clear();
                new
            });
            new.first_seen_ms = new.first_seen_ms.min(old.first_seen_ms);
            new.paused = new.paused.take().filter(|_| !overwrites).or(old.paused);
            if passes_origin {
                new.restored_from = new.restored_from.take().or(old.restored_from);
            }
        }

        let own_verdicts = self.conditions.vms.get(to).cloned().unwrap_or_default();
        let own_obligation = self.conditions.obligations.get(to).copied();
        self.pass_on(handover);
        if !self.replays(OldRule::HistoriesFollowNames) {
            if !overwrites {
                self.conditions.keep_gaps(to, &own_verdicts, now);
                self.conditions.keep_owed_run(to, own_obligation);
            }
            self.pass_on_dropout(handover);
        }

        // Points that stay behind in a branch have still settled their runs.
        let newest_ms = self.latest(to).map_or(0, |point| point.taken_ms);
        if let Some(obligation) = self.conditions.obligations.get_mut(to) {
            obligation.newest_ms = obligation.newest_ms.min(newest_ms);
        }

        self.keep_in_group(to, group);
        self.set_kept_group(to, kept_group);
        self.move_copies(from, to, follows);
        self.workloads.link(from, to);
    }

    /// Copies follow their points. `follows` decides for those that have outlived them.
    pub(crate) fn move_copies(
        &mut self,
        from: &VmKey,
        to: &VmKey,
        follows: impl Fn(&OffsiteCopy) -> bool,
    ) {
        let targets = self.offsite.targets.values_mut().filter(|target| !target.settings.pulls());
        for repository in targets.flat_map(|target| target.repositories.values_mut()) {
            for id in Vec::from_iter(repository.copies.of(from).map(|(id, _)| *id)) {
                repository.copies.edit(&id, |copy| {
                    if let Some(point) = self.points.get(&id) {
                        (copy.vm, copy.vm_name) = (point.vm.clone(), point.vm_name.clone());
                    } else if follows(copy) {
                        copy.vm = to.clone();
                    }
                });
            }
        }
    }

    /// Records in the lineage on which of these sides each copy is that has outlived its point.
    pub(crate) fn pin_copies(&mut self, origin: &VmKey, sides: &[(&VmKey, &str)]) {
        let targets = self.offsite.targets.values_mut().filter(|target| !target.settings.pulls());
        for repository in targets.flat_map(|target| target.repositories.values_mut()) {
            let own = repository.copies.iter().filter_map(|(id, copy)| {
                let (_, name) = sides.iter().find(|(vm, _)| **vm == copy.vm)?;
                (!self.points.contains_key(id)).then_some((*id, *name))
            });
            for (id, name) in Vec::from_iter(own) {
                repository.copies.edit(&id, |copy| {
                    self.workloads.pin_to(&copy.vm, origin, copy.taken_ms);
                    if !copy.vm_name.is_empty() {
                        name.clone_into(&mut copy.vm_name);
                    }
                });
            }
        }
    }

    /// Takes a former instance off the list, unless a backup has left a checkpoint at it. If it
    /// returns, its suspended cleanup tasks still identify its reference points.
    pub(crate) fn retire(&mut self, key: &VmKey, now: u64) {
        if self.cleanup_tasks.values().any(|task| task.vm == *key && !task.removes_base()) {
            return;
        }
        if let Some(job) = self.jobs.active(key).filter(|job| job.work.follows_vm()) {
            self.cancel(job.id, "the instance that has taken its VM's place", now);
        }
        if let Some(base) = self.bases.remove(key) {
            let task = CleanupTask::to_remove_base(CleanupTaskId(base.job.0), key, base);
            self.cleanup_tasks.insert(task.id, task);
        }
        self.suspend_cleanup_tasks(key, now);
        self.take_off_the_list(key);
    }

    /// Decides whether the VM that a restore has created continues a workload, or is a copy.
    pub(crate) fn note_restored_vm(&mut self, id: JobId, report: &AttemptReport, now: u64) {
        let job = self.jobs.get(id).filter(|job| job.rollback().is_none());
        let (Some(job), Some(new)) = (job.cloned(), &report.restored_vm) else { return };

        self.reinstate(new);
        let Work::Restore(restore) = &job.work else { return };
        if restore.options.continues.is_undecided() {
            self.follow_name(&job, restore, new, now);
        } else {
            self.follow_plan(&job, restore, new, now);
        }
    }

    /// The rule for a job without a plan: the VM continues the workload if it has replaced the
    /// current instance, or has the name of one that no host has.
    fn follow_name(&mut self, job: &Job, restore: &Restore, new: &VmKey, now: u64) {
        let (key, options) = (job.vm.clone(), &restore.options);
        let original = self.vms.get(&key).filter(|vm| vm.gone_since_ms.is_none());
        let is_beside = original.is_some() && *new != key && !options.overwrite;
        if let Some(vm) = self.vms.get_mut(new).filter(|_| is_beside) {
            vm.restored_from = Some(key.clone());
        }
        let Some(point) =
            self.points.get(&restore.point).filter(|_| self.listed_instance(&key) == &key)
        else {
            return;
        };
        let old = self.vms.get(&key);
        let has_name = restore.name == *old.map_or(&point.vm_name, |old| &old.name);
        let is_replaced = !options.keep_guid
            && (options.replace == key.guid.to_string() || job.in_place && *point.origin() == key)
            && old.is_some_and(|old| old.host.as_ref() == Some(&restore.host));
        let is_lost = match old {
            Some(old) => old.gone_since_ms.is_some() && !self.is_off(old),
            None => !self.workloads.is_branch(&key),
        };
        let may_replace = matches!(restore.kind, RestoreKind::Vm | RestoreKind::Instant)
            && point.workload_kind().supports(WorkloadAction::RestoreInPlace)
            && key.role == new.role;
        if !may_replace || !has_name || *new == key || self.failover_refusal(&key).is_some() {
            return;
        }
        let disks = point.disks.clone();
        self.close_branch_of_overwritten(new, &key, &restore.name);
        if is_replaced {
            self.bases.remove(&key);
            self.replaced(&key, None);
        } else if is_lost {
            self.hold_abandoned_point(&key, restore.point, now);
        }
        if is_replaced || is_lost {
            self.pass_history(&key, new, Evidence::Restore(job.id), now);
            self.follow_restored_disks(new, &disks);
        }
    }

    /// Sets the points of an earlier instance aside that has got the data of the current one, as in
    /// a failback.
    pub(super) fn close_branch_of_overwritten(&mut self, key: &VmKey, current: &VmKey, name: &str) {
        if self.workloads.current(key) == current && self.workloads.is_branch(key) {
            let last_ms = self.points.of(key).map(|point| point.taken_ms).max();
            let branch = self.set_aside(key, current, name, last_ms.unwrap_or(0), |_| true);
            self.move_copies(key, &branch, |_| true);
        }
    }

    /// Whether this VM was restored beside one that is still listed, and no group names it.
    pub fn is_restored_copy(&self, key: &VmKey) -> bool {
        let source = self.vms.get(key).and_then(|vm| vm.restored_from.as_ref());
        let original =
            source.map(|it| self.listed_instance(it)).filter(|it| *it != self.listed_instance(key));
        original.is_some_and(|it| self.vms.contains_key(it)) && !self.is_listed(key)
    }

    /// Lets the VM that was restored for an absent one take over. If the old one was still backed
    /// up after that restore, they are two workloads, and only the policy is passed on.
    pub(crate) fn yield_to_restored(&mut self, key: &VmKey, now: u64) {
        let Some(new) = self.successor(key) else { return };
        let Some((job, restore)) = self.namesake_restore(key) else { return };
        let (job, point) = (job.id, restore.point);

        if self.may_yield(key, &new) {
            self.hold_abandoned_point(key, point, now);
            self.pass_history(key, &new, Evidence::Restore(job), now);
        } else {
            self.stand_in(key, &new);
        }
    }

    pub(crate) fn may_yield(&self, key: &VmKey, new: &VmKey) -> bool {
        let made = self.jobs.iter().filter(|job| job.restored_vm.as_ref() == Some(new));
        let restore = made.map(|job| job.number).min();
        let backups = self.jobs.iter().filter(|job| job.vm == *key && job.committed.is_some());
        let is_last = backups.map(|job| job.number).max() < restore;
        !self.replays(OldRule::NoWorkloads) && is_last && self.failover_refusal(key).is_none()
    }

    /// Brings a former instance in line with its lineage, when it appears or disappears.
    pub(crate) fn settle_instance(&mut self, key: &VmKey, now: u64) {
        let current = self.workloads.current(key).clone();
        if current == *key || self.is_failed_over(key) {
            return;
        }
        match self.vms.get(key).filter(|vm| vm.gone_since_ms.is_none()).cloned() {
            // It is protected like the current one, with a history of its own.
            Some(_) if self.vms.contains_key(&current) => self.stand_in(&current, key),
            // The lineage is outdated: it was copied before a failback, for example.
            Some(vm) => {
                self.set_aside(key, &current, &vm.name, vm.first_seen_ms, |point| {
                    point.job == job_of(point.id)
                });
                self.pass_history(&current, key, Evidence::Lineage, now);
            }
            None if self.workloads.is_branch(key) => {}
            None => self.succeed(key, &current, now),
        }
    }

    /// The first backup of a former instance that has returned begins a branch.
    pub(crate) fn note_backup_of(&mut self, key: &VmKey, name: &str, taken_ms: u64) {
        let is_first = self.workloads.branches_of(key).all(|branch| branch.is_failed_over);
        if self.workloads.current(key) != key && is_first && !self.is_failed_over(key) {
            let branch = self.new_branch(BranchKind::ReturnedInstance, key, name, &[], taken_ms);
            self.workloads.edit_branches(key, |branches| branches.insert(0, branch));
        }
    }

    /// Takes in what an import or another state knows of a workload.
    pub(crate) fn adopt_lineage(&mut self, lineage: Lineage, now: u64) -> Outcome {
        let (instances, revision) = (lineage.instances.clone(), self.workloads.revision);
        self.workloads.adopt(lineage);
        if self.workloads.revision != revision {
            self.place_points_of(&instances);
            instances.iter().rev().for_each(|key| self.settle_instance(key, now));
        }
        Outcome::Done
    }

    /// Which instances exist is unknown until the hosts have reported. So those that this state
    /// lists keep what they have until they are gone.
    pub(crate) fn merge_workloads(&mut self, other: &Workloads) {
        for lineage in other.lineages.values() {
            self.workloads.adopt(lineage.clone());
            self.place_points_of(&lineage.instances);
        }
        for (key, _) in other.former() {
            if let Some(gone_ms) = self.vms.get(key).and_then(|vm| vm.gone_since_ms) {
                self.settle_instance(key, gone_ms);
            }
        }
    }

    fn place_points_of(&mut self, instances: &[VmKey]) {
        let workloads = self.workloads.clone();
        for key in instances {
            if !self.vms.contains_key(key) {
                self.edit_points(key, |point| workloads.place_point(point));
            }
        }
    }
}
