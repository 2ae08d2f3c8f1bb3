//! Keeps a workload in its protection group while a restore changes what the group's patterns match:
//! its name, host, folders, labels or cluster role.
//!
//! The patterns do not count from the creation of the job until a host has reported the restored VM.
//! If they miss the VM then, the group lists it by its id.

use outrider_proto::ids::{GroupId, JobId, VmKey};
use serde::{Deserialize, Serialize};

use super::Group;
use crate::inventory::vms::Vm;
use crate::jobs::{Continuation, NewJob, Work};
use crate::{Outcome, State};

/// The group that a VM had when its restore began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptGroup {
    pub group: GroupId,
    /// `None` once the restore has ended.
    pub restore: Option<JobId>,
}

impl Vm {
    /// Whether its restore has ended, and what is known of it may still be that of the old VM.
    pub(crate) fn awaits_report(&self) -> bool {
        self.kept_group.is_some_and(|kept| kept.restore.is_none())
    }
}

impl State {
    pub(super) fn kept_group(&self, vm: &Vm) -> Option<(GroupId, &Group)> {
        let id = vm.kept_group?.group;

        Some((id, self.groups.get(&id)?))
    }

    pub(crate) fn keep_group_during(&mut self, job: &NewJob) {
        let Work::Restore(restore) = &job.work else { return };

        let continues = matches!(restore.options.continues, Continuation::Workload(_));
        if continues && !restore.is_rollback() {
            self.keep_present_group(&job.vm, Some(job.id));
        }
    }

    /// Hands the membership back to the patterns when a restore has ended, or at the next report.
    pub(crate) fn release_group_after(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(id) else { return };
        let original = job.vm.clone();
        let restored_vm = job.restored_vm.clone();
        let created_ms = job.created_ms;

        for key in restored_vm.iter().chain([&original]) {
            let Some(vm) = self.vms.get(key) else { continue };
            let Some(kept) = vm.kept_group.filter(|kept| kept.restore == Some(id)) else {
                continue;
            };
            let is_reported = *key != original || vm.returned_ms >= Some(created_ms);

            let is_restored = restored_vm.as_ref() == Some(key);
            self.set_kept_group(key, is_restored.then_some(KeptGroup { restore: None, ..kept }));
            if is_reported {
                self.settle_group(key);
            }
        }
    }

    /// To be called when a host has reported the VM.
    pub(crate) fn settle_group(&mut self, key: &VmKey) {
        if self.vms.get(key).is_some_and(|vm| vm.awaits_report() && vm.gone_since_ms.is_none()) {
            self.list_in_kept_group(key);
        }
    }

    /// Applies an operator's change of groups, which also counts for the VMs that are being restored.
    pub(crate) fn regrouping(&mut self, change: impl FnOnce(&mut Self) -> Outcome) -> Outcome {
        let kept_vms = self.vms.iter().filter_map(|(key, vm)| Some((key.clone(), vm.kept_group?)));
        let kept_vms = Vec::from_iter(kept_vms);

        for (key, _) in &kept_vms {
            self.list_in_kept_group(key);
        }
        let outcome = change(self);
        for (key, kept) in &kept_vms {
            self.keep_present_group(key, kept.restore);
        }
        outcome
    }

    fn keep_present_group(&mut self, key: &VmKey, restore: Option<JobId>) {
        let kept = self.group_of(key).map(|(group, _)| KeptGroup { group, restore });

        self.set_kept_group(key, kept);
    }

    fn list_in_kept_group(&mut self, key: &VmKey) {
        let kept = self.vms.get_mut(key).and_then(|vm| vm.kept_group.take());

        self.keep_in_group(key, kept.map(|kept| kept.group));
    }

    pub(crate) fn set_kept_group(&mut self, key: &VmKey, kept: Option<KeptGroup>) {
        if let Some(vm) = self.vms.get_mut(key) {
            vm.kept_group = kept;
        }
    }
}
