//! Rule F22: a VM that is recovered with its GUID on another host of its realm has the key of its
//! original. Only this record tells the two apart when the original's host returns.

use outrider_proto::ids::{JobId, VmKey};
use serde::{Deserialize, Serialize};

use super::images::ImageFile;
use super::vms::Vm;
use crate::State;
use crate::jobs::{Continuation, Job, NewJob, RestorePurpose, Work};

/// An instance whose place another one with the same key has taken.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SupersededInstance {
    pub host: String,
    /// The images that it wrote to. Empty if its hypervisor reports none.
    pub images: Vec<ImageFile>,
    /// The recovery. `None` if an operator has chosen the other instance.
    pub job: Option<JobId>,
}

impl SupersededInstance {
    /// `None` for a VM with a cluster role, because its cluster decides where it is.
    fn of(vm: &Vm, job: Option<JobId>) -> Option<Self> {
        let images = &vm.traits.images;
        let is_deleted = vm.gone_since_ms.is_some() && vm.host.is_some() && images.is_empty();
        if vm.clustered || is_deleted {
            return None;
        }

        let host = vm.host.as_ref().unwrap_or(&images.host);
        (!host.is_empty()).then(|| Self { host: host.clone(), images: images.top.clone(), job })
    }
}

impl Vm {
    /// Whether this entry shows the original of a recovered VM, under an id of its own.
    pub fn is_superseded(&self) -> bool {
        self.traits.superseded_by.is_some()
    }

    /// Without images, the record would also match the VM itself after a migration to that host.
    pub(super) fn forget_superseded_on(&mut self, host: &str) {
        self.superseded.retain(|former| former.host != host || !former.images.is_empty());
    }
}

impl State {
    /// The instances that a VM has replaced. An instant recovery lasts long, so an unfinished one
    /// counts once the VM is placed on its host.
    pub fn superseded_instances(&self, key: &VmKey) -> impl Iterator<Item = &SupersededInstance> {
        let vm = self.vms.get(key);
        let host = vm.and_then(|vm| vm.host.as_ref());
        let has_vm = |job: &&Job| match &job.work {
            Work::Restore(restore) => restore.leaves_vm() && host == Some(&restore.host),
            _ => false,
        };
        let pending = self.recovery_of(key).filter(has_vm).and_then(|job| job.supersedes.as_ref());

        pending.into_iter().chain(vm.into_iter().flat_map(|vm| &vm.superseded))
    }

    /// The unfinished restore that is going to supersede the VM's instance.
    pub fn recovery_of(&self, key: &VmKey) -> Option<&Job> {
        self.jobs.restores().find(|job| job.supersedes.is_some() && job.vm == *key)
    }

    /// The instance that a new job is going to leave behind on another host.
    pub(crate) fn instance_to_supersede(&self, new: &NewJob) -> Option<SupersededInstance> {
        let Work::Restore(restore) = &new.work else { return None };
        let options = &restore.options;

        let recovers = options.keep_guid
            && matches!(options.continues, Continuation::Workload(_))
            && options.purpose != Some(RestorePurpose::Replace(new.vm.clone()))
            && self.hosts.get(&restore.host)?.realm == new.vm.realm;

        let vm = self.vms.get(&new.vm).filter(|_| recovers)?;
        SupersededInstance::of(vm, Some(new.id)).filter(|former| former.host != restore.host)
    }

    /// Places a recovered VM on the host of its job, whatever its former host reports meanwhile.
    pub(crate) fn complete_recovery(&mut self, job: &Job, now: u64) {
        let Work::Restore(restore) = &job.work else { return };
        let Some(mut former) = job.supersedes.clone() else { return };
        let Some(target) = self.hosts.get(&restore.host) else { return };
        let is_listed = target.capabilities().lists_stopped_vms || restore.options.power_on;

        let Some(vm) = self.vms.get_mut(&job.vm) else { return };
        let has_to_move = vm.host.as_ref().is_none_or(|host| *host == former.host);
        let is_unreported = !is_listed && vm.traits.images.host != restore.host;

        // The original may have reported other images while the job ran.
        if vm.traits.images.host == former.host {
            former.images.clone_from(&vm.traits.images.top);
        }
        self.record_superseded(&job.vm, Some(former), &restore.host);

        let Some(vm) = self.vms.get_mut(&job.vm).filter(|_| has_to_move) else { return };
        let gone_since_ms = vm.gone_since_ms.take().or(is_unreported.then_some(now));
        self.vm_placed(&job.vm, &restore.host, now);

        // It stays gone until its new host reports it.
        if let Some(vm) = self.vms.get_mut(&job.vm) {
            vm.gone_since_ms = gone_since_ms;
        }
    }

    /// Gives a superseded instance its place back, at an operator's request.
    pub(super) fn reinstate_superseded(&mut self, stand_in: &VmKey, key: &VmKey, now: u64) {
        let stand_in = self.vms.get(stand_in).filter(|vm| vm.is_superseded());
        let Some(Vm { host: Some(host), traits, .. }) = stand_in.cloned() else { return };
        let Some(vm) = self.vms.get_mut(key) else { return };

        vm.superseded
            .retain(|former| former.images.is_empty() || former.images != traits.images.top);
        let former = SupersededInstance::of(vm, None);
        self.record_superseded(key, former, &host);
        self.vm_placed(key, &host, now);
    }

    /// Keeps one record for each host, and none for the one that has the VM now.
    fn record_superseded(&mut self, key: &VmKey, former: Option<SupersededInstance>, host: &str) {
        let Some(vm) = self.vms.get_mut(key) else { return };

        if let Some(former) = former {
            vm.superseded.retain(|earlier| earlier.host != former.host);
            vm.superseded.push(former);
        }
        vm.superseded.retain(|earlier| earlier.host != host);
    }
}
