//! VMs that are proven absent from their realm (rule F15 of `docs/internals/follow.md`): deleted, or
//! moved to another realm.
//!
//! The VM's recovery points and history stay. Jobs stop waiting for it, and its cleanup tasks are
//! suspended. If the VM returns under its GUID, it was registered again: its base is given up and
//! its cleanup tasks are open again. So even a wrong proof costs only a base.

use outrider_proto::error_code;
use outrider_proto::ids::{CleanupTaskId, JobId, VmKey};

use crate::jobs::JobEnd;
use crate::jobs::cleanup::{CleanupState, CleanupTask};
use crate::{Outcome, Refusal, State};

/// Why a VM that returns has no base.
const NO_BASE_REASON: &str = "no host of its realm had the VM for a while: it was registered again, and nothing shows what changed its disks in between";

/// A cleanup task of a VM that no longer exists.
#[derive(Debug, Clone, PartialEq)]
pub struct OrphanedCheckpoint<'a> {
    pub vm: &'a VmKey,
    pub name: &'a str,
    /// The last host of the VM.
    pub host: Option<&'a str>,
    pub task: &'a CleanupTask,
}

impl OrphanedCheckpoint<'_> {
    /// Describes what may be left on the host, and why.
    pub fn why(&self) -> String {
        format!(
            "the VM went while the checkpoint {:?} of job {} was there, and no host of {:?} and no cluster database knows it any more; what it wrote since lies in .avhdx files beside its disks",
            self.task.checkpoint_name, self.task.job, self.vm.realm
        )
    }
}

impl State {
    /// Checkpoints of VMs that no longer exist. A reference point alone does no harm, so it is not
    /// listed.
    pub fn left_by_deleted(&self) -> Vec<OrphanedCheckpoint<'_>> {
        let left =
            self.suspended_cleanup_tasks().filter(|duty| duty.state < CleanupState::Converted);
        let left = left.filter_map(|duty| {
            let vm = self.vms.get(&duty.vm)?;
            let (name, host) = (vm.name.as_str(), vm.host.as_deref());
            Some(OrphanedCheckpoint { vm: &duty.vm, name, host, task: duty })
        });
        left.collect()
    }

    /// VMs worth searching for: they have open cleanup tasks or a waiting job, or another VM was
    /// restored in their place, or they seem to have moved to another realm; and no job is working on them.
    pub fn vms_to_locate(&self) -> Vec<VmKey> {
        let duties = self.cleanup_tasks.values().filter(|duty| duty.is_open()).map(|duty| &duty.vm);
        let waiting = self.jobs.unfinished().filter(|job| job.work.follows_vm());
        let named = duties
            .chain(waiting.map(|job| &job.vm))
            .chain(self.succeeded())
            .chain(self.relocation_candidates());
        let mut vms: Vec<VmKey> = named.cloned().collect();
        vms.sort();
        vms.dedup();
        vms.retain(|vm| vm.profile().is_inventoried && self.at_work(vm).is_none());
        vms
    }

    /// A job whose holder may still change the VM.
    pub fn at_work(&self, key: &VmKey) -> Option<JobId> {
        let leased = self.jobs.active(key).filter(|job| job.lease().is_some());
        let open = || {
            let mut open = self.jobs.open().map(|(job, _)| job);
            open.find(|job| job.vm == *key && job.work.occupies_vm())
        };
        leased.or_else(open).map(|job| job.id)
    }

    /// Ends the VM's waiting jobs and suspends its cleanup tasks. Refused while a job may
    /// still work on the VM.
    pub(crate) fn vm_absent(&mut self, key: &VmKey, now: u64) -> Outcome {
        if let Some(job) = self.at_work(key) {
            return Refusal::Busy { vm: key.clone(), job }.into();
        }
        if self.drop_if_unmissed(key, now) {
            return Outcome::Done;
        }
        let Some(vm) = self.vms.get_mut(key) else {
            return Refusal::UnknownVm(key.clone()).into();
        };
        vm.gone_since_ms.get_or_insert(now);
        self.end_what_waits(key, now);
        if let Some(base) = self.bases.remove(key) {
            if let Some(vm) = self.vms.get_mut(key) {
                vm.incarnation = vm.incarnation.next();
            }
            self.missing_base_reasons.insert(key.clone(), NO_BASE_REASON.to_owned());
            // Reference points have no name. If the VM returns, only this cleanup task identifies
            // the reference point as Outrider's. A job binds one base, so its number is free for
            // one cleanup task.
            let duty = CleanupTask::to_remove_base(CleanupTaskId(base.job.0), key, base);
            self.cleanup_tasks.insert(duty.id, duty);
        }
        self.suspend_cleanup_tasks(key, now);
        self.failed_cleanups.remove(key);
        self.yield_to_restored(key, now);
        Outcome::Done
    }

    pub(crate) fn suspend_cleanup_tasks(&mut self, key: &VmKey, now: u64) {
        for task in self.cleanup_tasks.values_mut().filter(|task| task.vm == *key) {
            task.suspended_since_ms.get_or_insert(now);
        }
    }

    fn end_what_waits(&mut self, key: &VmKey, now: u64) {
        let waiting = self.jobs.active(key).filter(|job| job.work.follows_vm());
        let Some((id, safe)) = waiting.map(|job| (job.id, job.committed.is_some())) else { return };
        if let Some(job) = self.jobs.get_mut(id) {
            job.data_safe = safe;
            job.host_clean = false;
            job.error_code = error_code::UNKNOWN_VM.code.to_owned();
            job.message = format!(
                "VM {:?} is not there any more: no host of {:?} and no cluster database knows it; if it was deleted on purpose, look for \
                 what the backup left beside its disks (`outrider host orphans`)",
                job.vm_name, key.realm
            );
        }
        // As for any job: what was committed is safe, and the host is not clean.
        let end = if safe { JobEnd::Completed } else { JobEnd::Failed };
        self.end_job(id, end, "failed: the VM is not there any more", now);
    }

    /// Ends the suspended cleanup tasks of a VM on an operator's request. If the VM exists, its
    /// host must fulfil its cleanup tasks.
    pub(crate) fn settle_vm(&mut self, key: &VmKey) -> Outcome {
        if !self.vms.contains_key(key) {
            return Refusal::UnknownVm(key.clone()).into();
        }
        self.cleanup_tasks.retain(|_, duty| duty.vm != *key || duty.is_open());
        Outcome::Done
    }
}
