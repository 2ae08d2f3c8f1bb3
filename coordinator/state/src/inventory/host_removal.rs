//! Draining and removing hosts. A draining host gets no new work, and what Outrider left there is
//! removed. Then the name is free and the certificate is refused.
//!
//! The base of a VM on a draining host is given up *before* its reference point is removed: in one
//! step, the binding becomes an open cleanup task. Cleanup jobs do the rest, under leases as
//! always. A VM that moves away before this step keeps its base; one that moves away after it takes
//! its cleanup task along.

use outrider_proto::ids::{CleanupTaskId, JobId, VmKey};
use outrider_proto::role::Role;
use serde::{Deserialize, Serialize};

use crate::access::enrolment::member_key;
use crate::access::revocation::RevocationRecord;
use crate::jobs::cleanup::CleanupTask;
use crate::jobs::{Job, JobStage, Work};
use crate::{Outcome, Refusal, State};

/// Why and since when a host is draining.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DrainRecord {
    pub since_ms: u64,
    /// The operator who asked for it.
    pub by: String,
    /// Number of VMs that gave up their bases for it.
    pub voided: u32,
}

/// What keeps a host from being clean.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DrainStatus {
    /// Jobs running on the host.
    pub running: Vec<JobId>,
    /// VMs on the host whose reference point is still bound.
    pub bases: Vec<VmKey>,
    /// VMs on the host with open cleanup tasks, and the number of failed cleanups of each.
    pub cleanup_tasks: Vec<(VmKey, u32)>,
    /// Jobs that wait for the host. It no longer gets them.
    pub pending: Vec<JobId>,
}

impl DrainStatus {
    pub fn is_clean(&self) -> bool {
        *self == Self::default()
    }

    /// Describes to the operator what the host is waiting for.
    pub fn waits(&self) -> Vec<String> {
        let mut waits: Vec<String> = self
            .running
            .iter()
            .map(|job| {
                format!(
                    "job {job} runs there; wait for it, or cancel it with `outrider job cancel`"
                )
            })
            .collect();
        waits.extend(
            self.bases.iter().map(|vm| format!("VM {vm}: its reference point is to be removed")),
        );
        waits.extend(self.cleanup_tasks.iter().map(|(vm, failed)| match failed {
            0 => format!("VM {vm}: cleaning up"),
            n => format!("VM {vm}: cleaning up failed {n} times; look for a stuck merge there, and at `outrider job list --vm`"),
        }));
        waits.extend(self.pending.iter().map(|job| format!("job {job} is being cancelled")));
        waits
    }
}

impl State {
    /// What keeps a host from being clean. VMs that moved away took their bases and cleanup tasks
    /// along.
    pub fn drain_status(&self, host: &str) -> DrainStatus {
        let here = |vm: &VmKey| {
            self.vms.get(vm).is_some_and(|v| v.host.as_deref() == Some(host) && v.is_workable())
        };
        let mut duties: Vec<&VmKey> =
            self.cleanup_tasks.values().map(|d| &d.vm).filter(|vm| here(vm)).collect();
        duties.sort();
        duties.dedup();
        let failed = |vm: &VmKey| self.failed_cleanups.get(vm).map_or(0, |tries| tries.failed);
        // Its test VM must be removed before the host leaves.
        let discards = |job: &Job| match &job.work {
            Work::Restore(restore) => restore.host == host && restore.only_discards(),
            Work::Backup { .. } | Work::Cleanup { .. } | Work::Standby(_) | Work::WayBack(_) => {
                false
            }
        };
        let is_pending = |job: &&Job| matches!(job.stage, JobStage::Pending { .. });
        let waits_for_host = |job: &Job| match &job.work {
            Work::Restore(restore) => restore.host == host && !restore.only_discards(),
            Work::Backup { .. } | Work::WayBack(_) => here(&job.vm),
            Work::Standby(job) => job.host == host,
            Work::Cleanup { .. } => false,
        };
        DrainStatus {
            // Includes attempts whose lease has ended but that have not closed their files yet.
            running: self
                .jobs
                .open()
                .filter(|(_, attempt)| attempt.host == host)
                .map(|(job, _)| job)
                .chain(self.jobs.unfinished().filter(is_pending).filter(|job| discards(job)))
                .map(|job| job.id)
                .collect(),
            bases: self.bases.keys().filter(|vm| here(vm)).cloned().collect(),
            cleanup_tasks: duties.into_iter().map(|vm| (vm.clone(), failed(vm))).collect(),
            pending: self
                .jobs
                .unfinished()
                .filter(is_pending)
                .filter(|job| waits_for_host(job))
                .map(|job| job.id)
                .collect(),
        }
    }

    /// Whether the host is draining and gets cleanup jobs only.
    pub fn is_draining(&self, host: &str) -> bool {
        self.hosts.get(host).is_some_and(|h| h.draining.is_some())
    }

    /// Whether a job of the VM ended after `at_ms`. What was seen before that may be gone.
    pub fn worked_on_since(&self, vm: &VmKey, at_ms: u64) -> bool {
        let ended = |job: &Job| match job.stage {
            JobStage::Ended { at_ms, .. } => Some(at_ms),
            _ => None,
        };
        self.jobs.iter().filter(|job| job.vm == *vm).filter_map(ended).any(|end| end > at_ms)
    }

    pub(crate) fn retire_host(&mut self, host: &str, by: &str, now: u64) -> Outcome {
        let Some(found) = self.hosts.get_mut(host) else {
            return Refusal::UnknownHost(host.to_owned()).into();
        };
        let leaving = || DrainRecord { since_ms: now, by: by.to_owned(), voided: 0 };
        found.draining.get_or_insert_with(leaving);
        Outcome::Done
    }

    pub(crate) fn keep_host(&mut self, host: &str) -> Outcome {
        match self.hosts.get_mut(host) {
            Some(found) => {
                found.draining = None;
                Outcome::Done
            }
            None => Refusal::UnknownHost(host.to_owned()).into(),
        }
    }

    /// Turns the binding of a VM on a draining host into a cleanup task to remove its reference
    /// point.
    pub(crate) fn release_base(&mut self, vm: &VmKey, duty: CleanupTaskId) -> Outcome {
        let host = self.vms.get(vm).filter(|v| v.is_workable()).and_then(|v| v.host.clone());
        let Some(host) = host.filter(|host| self.is_draining(host)) else {
            return Refusal::UnknownVm(vm.clone()).into();
        };
        if let Some(job) =
            self.jobs.active(vm).filter(|job| !matches!(job.work, Work::Cleanup { .. }))
        {
            // The running job may bind a base again.
            return Refusal::Busy { vm: vm.clone(), job: job.id }.into();
        }
        let Some(base) = self.bases.remove(vm) else { return Outcome::Done };
        self.missing_base_reasons.insert(
            vm.clone(),
            format!("its reference point was removed when host {host} left the fabric"),
        );
        let duty = CleanupTask::to_remove_base(duty, vm, base);
        self.cleanup_tasks.insert(duty.id, duty);
        if let Some(leaving) = self.hosts.get_mut(&host).and_then(|h| h.draining.as_mut()) {
            leaving.voided = leaving.voided.saturating_add(1);
        }
        Outcome::Done
    }

    /// Removes a host and frees its name. With `force`, something of Outrider's may be left there.
    /// Bases and cleanup tasks stay with their VMs, for the next host that reports them.
    pub(crate) fn forget_host(&mut self, host: &str, by: &str, force: bool, now: u64) -> Outcome {
        let member = member_key(Role::Node, host);
        if !self.hosts.contains_key(host) && !self.enrolment.members.contains_key(&member) {
            return Refusal::UnknownHost(host.to_owned()).into();
        }
        let departure = self.drain_status(host);
        if !force && self.hosts.contains_key(host) {
            if !self.is_draining(host) {
                return Refusal::NotLeaving(host.to_owned()).into();
            }
            if !departure.is_clean() {
                let waits = departure.waits().join("; ");
                return Refusal::NotClean { host: host.to_owned(), waits }.into();
            }
        }
        for (job, epoch) in self.jobs.leased_to(host) {
            self.lease_lost(job, epoch, "the host was removed from the fabric", 0, now);
        }
        self.end_discards_on(host, now);
        if force {
            // It can no longer be determined whether the host crashed.
            self.host_lost_tracking(host, now);
        }
        for key in self.vms_on(host) {
            if let Some(vm) = self.vms.get_mut(&key) {
                // No agent reports the VM until another host has it.
                vm.host = None;
                vm.gone_since_ms.get_or_insert(now);
            }
            self.yield_to_restored(&key, now);
        }
        let copied = self.vms.iter().filter(|(_, vm)| vm.clones.contains(host));
        for key in copied.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.vm_cloned(&key, host.to_owned(), false);
        }
        self.stuck.retain(|_, lasting| lasting.host != host);
        let attached = self.hosts.remove(host).map(|h| h.key).unwrap_or_default();
        let joined = self.enrolment.members.remove(&member).map(|m| m.key).unwrap_or_default();
        for key in [attached, joined].into_iter().filter(|key| !key.is_empty()) {
            let revoked =
                RevocationRecord { member: member.clone(), at_ms: now, by: by.to_owned() };
            self.enrolment.revoked.entry(key).or_insert(revoked);
        }
        Outcome::Done
    }
}

#[cfg(test)]
mod tests;
