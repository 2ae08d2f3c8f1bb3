//! Removes VMs from the list at an operator's request: VMs that are gone and have no open cleanup
//! tasks.

use outrider_proto::ids::{GroupId, JobId, VmIncarnation, VmKey};
use outrider_proto::shell::quote;

use super::vms::Vm;
use crate::jobs::{Job, Restore, Work};
use crate::parts::rules::pass_on;
use crate::parts::{Handover, StatePart};
use crate::replay::OldRule;
use crate::{Outcome, Refusal, State};

/// Why a VM that a backup left something at stays on the list.
pub(crate) const ORPHANS_REASON: &str = "a backup left something at the VM; look for it with `outrider host orphans`, then run `outrider vm settle`";

impl State {
    /// The VM's recovery points stay. If the VM returns, it is a new VM with an old history.
    pub(crate) fn forget_vm(&mut self, key: &VmKey, now: u64) -> Outcome {
        let is_gone = self.vms.get(key).is_some_and(|vm| vm.gone_since_ms.is_some());
        if is_gone && self.workloads.current(key) != key {
            self.retire(key, now);
            if !self.vms.contains_key(key) {
                return Outcome::Done;
            }
        }
        if let Some(refusal) = self.stays_on_the_list(key) {
            return refusal.into();
        }
        // The reference point has gone with the VM. Its task is suspended, in case the VM returns.
        if self.cleanup_tasks.values().any(|task| task.vm == *key && !task.removes_base()) {
            return kept(key, ORPHANS_REASON).into();
        }
        self.suspend_cleanup_tasks(key, now);

        if let Some(log) = self.log_key(key) {
            self.retire(&log, now);
        }
        self.yield_to_restored(key, now);
        self.take_off_the_list(key);
        Outcome::Done
    }

    /// Refuses to forget a VM with points while a clone of it runs. Only the VM's images tell the two
    /// apart, so the clone would continue its history.
    pub fn check_no_clone_follows(&self, key: &VmKey) -> Result<(), Refusal> {
        let runs = |(clone, vm): &(&VmKey, &Vm)| {
            vm.gone_since_ms.is_none() && self.is_clone_of(clone, key)
        };
        let clone = self.vms.iter().find(runs).filter(|_| self.latest(key).is_some());
        let Some((clone, Vm { name, .. })) = clone else { return Ok(()) };
        let (clone, original) = (quote(clone), quote(key));
        let why = format!(
            "its clone {name:?} would continue its recovery points; start the clone with a -uuid of its own, or let it take over with \
             `outrider vm inherit {clone} --from {original}`"
        );
        Err(kept(key, &why))
    }

    /// Why the VM cannot be taken off the list: it is there, or a job works on it.
    pub(crate) fn stays_on_the_list(&self, key: &VmKey) -> Option<Refusal> {
        let Some(vm) = self.vms.get(key) else { return Some(Refusal::UnknownVm(key.clone())) };
        // No host reports that a stream is gone.
        if vm.gone_since_ms.is_none() && key.profile().is_inventoried {
            let why =
                "a host has it; only a VM that is gone can be forgotten, or pass on its history";
            return Some(kept(key, why));
        }
        let works =
            self.jobs.active(key).is_some() || self.jobs.open().any(|(job, _)| job.vm == *key);
        works.then(|| {
            kept(key, "a job works on it; wait for the job or cancel it with `outrider job cancel`")
        })
    }

    pub(crate) fn take_off_the_list(&mut self, key: &VmKey) {
        self.forget(key);
        for group in self.groups.values_mut() {
            group.vms.remove(key);
            group.own_policies.remove(key);
        }
        self.drop_abandoned_ledgers(key, None);
    }

    /// A restore has removed the VM and put another one in its place, which may have a new id.
    pub(crate) fn replaced(&mut self, key: &VmKey, restored: Option<&VmKey>) {
        // Its reference points went with it.
        self.cleanup_tasks.retain(|_, duty| duty.vm != *key || !duty.removes_base());
        if let Some(restored) = restored.filter(|restored| *restored != key) {
            self.stand_in(key, restored);
        }
    }

    /// Protects a VM like another one that may be a different workload, and so keeps what it has.
    pub(crate) fn stand_in(&mut self, from: &VmKey, to: &VmKey) {
        let handover = Handover { from, to, overwrites: false };
        pass_on::copied(&mut self.exclusions, handover);
        pass_on::expected(&mut self.offsite.histories, handover);
        pass_on::places(&mut self.groups, handover);
    }

    /// Lists a VM in a group whose patterns miss it, unless an operator has chosen another one.
    pub(crate) fn keep_in_group(&mut self, key: &VmKey, group: Option<GroupId>) {
        let is_missed = self.group_of(key).map(|(id, _)| id) != group
            && !self.is_listed(key)
            && key.base_backups().is_none();
        if let Some(group) = group.filter(|_| is_missed).and_then(|id| self.groups.get_mut(&id)) {
            group.vms.insert(key.clone());
        }
    }

    /// Whether a group lists the VM by its id.
    pub(crate) fn is_listed(&self, key: &VmKey) -> bool {
        self.groups.values().any(|group| group.vms.contains(key))
    }

    /// VMs of groups that are gone and were restored as another VM, which no group lists. It takes
    /// their place once they are proven absent.
    pub(crate) fn succeeded(&self) -> impl Iterator<Item = &VmKey> {
        let gone = self.vms.iter().filter(|(_, vm)| vm.gone_since_ms.is_some() && !self.is_off(vm));
        gone.map(|(key, _)| key).filter(move |key| {
            // An earlier instance that is restored may have its place in the group already.
            let has_taken_over =
                self.workloads.instances(key).len() > 1 && self.workloads.current(key) == *key;
            (self.is_listed(key) || self.bases.contains_key(*key))
                && self.successor(key).is_some_and(|successor| !self.is_listed(&successor))
                || has_taken_over
                    && self.successor(key).is_some_and(|new| self.may_yield(key, &new))
        })
    }

    /// The VM that a job without a plan has restored to replace one that is gone. It takes the
    /// other VM's place in the group once all hosts have confirmed that the other one is nowhere,
    /// or an operator has.
    pub fn successor(&self, key: &VmKey) -> Option<VmKey> {
        let restored = self.namesake_restore(key)?.0.restored_vm.clone()?;
        let vm = self.vms.get(&restored)?;
        (restored != *key && vm.gone_since_ms.is_none() && !vm.duplicate).then_some(restored)
    }

    /// The last restore of a VM under its own name that is no test, and that no plan has decided.
    pub(crate) fn namesake_restore(&self, key: &VmKey) -> Option<(&Job, &Restore)> {
        let name = &self.vms.get(key)?.name;
        let restores = self.jobs.iter().filter(|job| job.vm == *key).filter_map(|job| {
            let Work::Restore(restore) = &job.work else { return None };
            let replaces = restore.name == *name
                && restore.options.boot_check.is_none()
                && restore.options.continues.is_undecided();
            (replaces && job.restored_vm.is_some()).then_some((job, &**restore))
        });

        restores.max_by_key(|(job, _)| (job.number, job.created_ms, job.restored_vm.clone()))
    }

    /// Takes a VM off the list that no host has any more, if nobody can miss it: a duplicate, or
    /// what a discarded restore has run.
    pub(crate) fn drop_if_unmissed(&mut self, key: &VmKey, now: u64) -> bool {
        let vm = self.vms.get(key).filter(|_| !self.replays(OldRule::UnmissedVmsStay));
        let Some(vm) = vm else { return false };

        if vm.duplicate || self.is_discarded(key, vm) {
            self.retire(key, now);
        }
        !self.vms.contains_key(key)
    }

    /// Takes the VM of an ended restore off the list, if it counts as off and was discarded.
    pub(crate) fn drop_if_discarded_by(&mut self, id: JobId, now: u64) {
        let is_restore = |job: &&Job| matches!(job.work, Work::Restore(_));
        let Some(job) = self.jobs.get(id).filter(is_restore) else { return };

        let mut stopped_vms = self.vms.iter().filter(|(_, vm)| self.is_off(vm));
        let discarded =
            stopped_vms.find(|(key, vm)| job.makes_vm(key, vm) && self.is_discarded(key, vm));
        if let Some(key) = discarded.map(|(key, _)| key.clone()) {
            self.drop_if_unmissed(&key, now);
        }
    }

    /// The first incarnation of a VM. It is higher than those of the points that the VM left when
    /// it was forgotten.
    pub(crate) fn first_incarnation(&self, key: &VmKey) -> VmIncarnation {
        let last = self.points.of(key).map(|point| point.incarnation).max();
        last.map_or(VmIncarnation(1), VmIncarnation::next)
    }
}

pub(crate) fn kept(key: &VmKey, why: &str) -> Refusal {
    Refusal::VmNotGone { vm: key.clone(), why: why.to_owned() }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::{ChunkId, PointId};

    use super::*;
    use crate::Change;
    use crate::jobs::{AttemptReport, RestoreOptions};
    use crate::testing::World;

    /// Restores the VM's point under a name, as the VM `new`.
    fn restore(w: &mut World, vm: &VmKey, point: PointId, name: &str, new: &VmKey) {
        let work = Work::Restore(Box::new(Restore {
            options: RestoreOptions { power_on: true, ..RestoreOptions::default() },
            ..Restore::copy(point, ChunkId([3; 32]), "hv1".to_owned(), name.into())
        }));
        let job = w.create(vm, work).expect("created");
        let Outcome::Leased(epoch) = w.lease(job, "hv1") else { panic!("not leased") };
        let report = AttemptReport {
            data_safe: true,
            host_clean: true,
            restored_vm: Some(new.clone()),
            ..AttemptReport::default()
        };
        w.apply(Change::Finish { job, epoch, report: Box::new(report), retry_at_ms: None });
        w.apply(Change::SourcesClosed { job, epoch });
    }

    #[test]
    fn a_vm_that_is_gone_is_forgotten_and_the_one_restored_in_its_place_is_protected_as_it_was() {
        let mut w = World::new();
        let (lost, copy, back) = (w.vm(1, "hv1"), w.vm(2, "hv1"), w.vm(3, "hv1"));
        let id = w.group_with("nightly", &lost);
        let (job, epoch) = w.leased(&lost, "hv1");
        let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("not committed") };
        w.finish(job, epoch, true, None);
        w.apply(Change::SourcesClosed { job, epoch });
        restore(&mut w, &lost, point, "vm1", &back);
        restore(&mut w, &lost, point, "a test", &copy);
        let forget = Change::ForgetVm { vm: lost.clone() };
        assert!(matches!(w.apply(forget.clone()), Outcome::Refused(Refusal::VmNotGone { .. })));
        w.apply(Change::VmGone { vm: lost.clone() });
        assert_eq!(w.apply(forget), Outcome::Done);
        assert!(!w.state.vms.contains_key(&lost));
        assert_eq!(w.state.latest(&back).map(|latest| latest.id), Some(point));
        assert_eq!(w.state.members(id), std::slice::from_ref(&back));
    }

    #[test]
    fn no_point_of_a_forgotten_vm_is_taken_for_its_disks_when_it_returns() {
        let mut w = World::new();
        let (vm, _) = crate::testing::backed_up(&mut w, 1, "hv1");
        w.apply(Change::VmGone { vm: vm.clone() });
        assert_eq!(w.apply(Change::ForgetVm { vm: vm.clone() }), Outcome::Done);

        w.vm(1, "hv1");

        assert_eq!(w.state.vms[&vm].incarnation, VmIncarnation(2));
    }

    #[test]
    fn the_vm_restored_for_one_that_is_proven_absent_takes_its_place_in_the_group() {
        let mut w = World::new();
        let (lost, back) = (w.vm(1, "hv1"), w.vm(3, "hv1"));
        let id = w.group_with("nightly", &lost);
        let (job, epoch) = w.leased(&lost, "hv1");
        let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("not committed") };
        w.bind(job, epoch, point);
        w.finish(job, epoch, true, None);
        w.apply(Change::SourcesClosed { job, epoch });
        restore(&mut w, &lost, point, "vm1", &back);
        assert_eq!(w.state.vms_to_locate(), [], "the original is there");
        w.apply(Change::VmGone { vm: lost.clone() });
        assert_eq!(
            w.state.vms_to_locate(),
            std::slice::from_ref(&lost),
            "the hosts are asked for it"
        );
        assert!(!w.state.members(id).contains(&back), "it may only be silent");
        w.apply(Change::VmAbsent { vm: lost.clone() });
        assert_eq!(w.state.members(id), [back]);
        assert_eq!(w.state.vms_to_locate(), []);
    }

    #[test]
    fn a_restore_in_place_leaves_the_vm_protected_and_one_that_fails_leaves_no_reference_point() {
        let mut w = World::new();
        let (old, new) = (w.vm(1, "hv1"), w.vm(3, "hv1"));
        let id = w.group_with("nightly", &old);
        for succeeds in [false, true] {
            let (job, epoch) = w.leased(&old, "hv1");
            let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("not committed") };
            w.bind(job, epoch, point);
            w.finish(job, epoch, true, None);
            w.apply(Change::SourcesClosed { job, epoch });
            let restore = Restore {
                options: RestoreOptions { overwrite: true, ..RestoreOptions::default() },
                ..Restore::copy(point, ChunkId([3; 32]), "hv1".into(), "vm1".into())
            };
            let job = w.create(&old, Work::Restore(Box::new(restore))).expect("created");
            let Outcome::Leased(epoch) = w.lease(job, "hv1") else { panic!("not leased") };
            w.apply(Change::RaiseIncarnation { job, epoch, vm: old.clone(), why: "r".into() });
            let report = AttemptReport {
                data_safe: succeeds,
                host_clean: true,
                restored_vm: succeeds.then(|| new.clone()),
                ..AttemptReport::default()
            };
            w.apply(Change::Finish { job, epoch, report: Box::new(report), retry_at_ms: None });
            w.apply(Change::SourcesClosed { job, epoch });
            let duties = w.state.open_cleanup_tasks(&old).count();
            assert_eq!(duties, usize::from(!succeeds), "the VM that stays keeps it");
            assert_eq!(w.state.members(id).contains(&new), succeeds);
            assert!(w.state.jobs.get(job).expect("kept").host_clean, "it left nothing itself");
            assert_eq!(w.state.owes_only_bases(&old), !succeeds);
        }
    }
}
