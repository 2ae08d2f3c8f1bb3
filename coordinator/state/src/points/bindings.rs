//! Records which reference point each committed recovery point is bound to.

use outrider_proto::ids::{CleanupTaskId, DomainId, JobId, LeaseEpoch, VmIncarnation, VmKey};
use outrider_proto::model::Binding;
use serde::{Deserialize, Serialize};

use crate::jobs::cleanup::CleanupTask;
use crate::jobs::{Job, Work};
use crate::{Outcome, Refusal, State};

/// The base of a VM's next incremental backup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct IncrementalBase {
    pub binding: Binding,
    /// Incarnation of the VM when the point was taken.
    pub incarnation: VmIncarnation,
    /// The job that bound the base.
    pub job: JobId,
    /// Since when the change tracking is in doubt, Unix milliseconds. Set by the first host crash.
    #[serde(default)]
    pub unproven_since_ms: Option<u64>,
    /// The dedup domain of the point. `None`: the fabric's first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<DomainId>,
}

impl State {
    pub(crate) fn bind(
        &mut self,
        id: JobId,
        epoch: LeaseEpoch,
        binding: Binding,
        now: u64,
    ) -> Outcome {
        let Some(job) = self.jobs.get(id) else { return Refusal::UnknownJob(id).into() };
        let bound = self.bases.get(&job.vm);
        if bound.is_some_and(|b| b.job == id && same_base(&b.binding, &binding)) {
            return Outcome::Bound;
        }
        if job.current(epoch).is_none() {
            return Outcome::Superseded(job.superseded(epoch));
        }
        if job.committed != Some(binding.point) {
            return Refusal::NotBindable(format!(
                "job {id} has not committed recovery point {}: commit it first",
                binding.point
            ))
            .into();
        }
        let (Some(point), Some(vm)) = (self.points.get(&binding.point), self.vms.get(&job.vm))
        else {
            return Refusal::UnknownPoint(binding.point).into();
        };
        if point.incarnation != vm.incarnation {
            return Refusal::NotBindable(format!(
                "recovery point {} is of incarnation {}, the VM's disks are of incarnation {}: destroy the reference \
                 point, the next backup reads everything",
                binding.point, point.incarnation, vm.incarnation
            ))
            .into();
        }
        if point.manifest != binding.manifest {
            return Refusal::NotBindable(format!(
                "recovery point {} has manifest {}, the binding names {}",
                binding.point, point.manifest, binding.manifest
            ))
            .into();
        }
        // A point that may lack a change passes the doubt on to points built on it. Only a point
        // that was read in full ends the doubt.
        let unproven = job.unproven || binding.tracking_unproven || point.tracking_unproven;
        let since = bound.and_then(|b| b.unproven_since_ms).unwrap_or(now);
        let base = IncrementalBase {
            binding: Binding { tracking_unproven: unproven, ..binding },
            incarnation: vm.incarnation,
            job: id,
            unproven_since_ms: unproven.then_some(since),
            domain: job.domain,
        };
        let vm = job.vm.clone();
        self.missing_base_reasons.remove(&vm);
        self.unread_since_recovery.remove(&vm);
        let reference_point = base.binding.reference_point.clone();
        if let Some(older) = self.bases.insert(vm.clone(), base) {
            self.retire_base(&vm, older, &reference_point);
        }
        Outcome::Bound
    }

    /// The cleanup task of a hand-over names only the new reference point. The older one gets a task, too,
    /// because the job may end before it has removed it, and Hyper-V does not show whose it is.
    fn retire_base(&mut self, vm: &VmKey, older: IncrementalBase, successor: &str) {
        if older.binding.reference_point != successor
            && self.open_cleanup_tasks(vm).any(|task| task.reference_point == successor)
        {
            let task = CleanupTask::to_remove_base(CleanupTaskId(older.job.0), vm, older);
            self.cleanup_tasks.insert(task.id, task);
        }
    }

    /// Gives up the base at an operator's request. The next backup reads everything.
    pub(crate) fn release_tracking(&mut self, vm: &VmKey, duty: CleanupTaskId) -> Outcome {
        let works = |job: &&Job| !matches!(job.work, Work::Cleanup { .. });
        if let Some(job) = self.jobs.active(vm).filter(works) {
            // The running job may bind a base again.
            return Refusal::Busy { vm: vm.clone(), job: job.id }.into();
        }
        self.give_up_base(vm, Some(duty), "an operator released the VM's change tracking");
        Outcome::Done
    }

    /// Gives up a base whose point other keys encrypt: a backup in `domain` cannot build on it.
    pub(crate) fn leave_domain(&mut self, vm: &VmKey, domain: Option<DomainId>) {
        if let Some(base) = self.bases.get(vm).filter(|base| base.domain != domain) {
            // A job binds one base, so its number is free for one cleanup task.
            let duty = CleanupTaskId(base.job.0);
            self.give_up_base(vm, Some(duty), "its protection group has other encryption keys now");
        }
    }

    /// Gives up the base, so that the next backup reads everything. The reference point on the host
    /// becomes a cleanup task.
    pub(crate) fn give_up_base(&mut self, vm: &VmKey, duty: Option<CleanupTaskId>, why: &str) {
        let Some(base) = self.bases.remove(vm) else { return };
        self.missing_base_reasons.insert(vm.clone(), why.to_owned());
        if let Some(duty) = duty {
            let duty = CleanupTask::to_remove_base(duty, vm, base);
            self.cleanup_tasks.insert(duty.id, duty);
        }
    }

    /// The VM's host crashed. A running job may have made its checkpoint before the crash, so its
    /// point and its later binding are as unproven as the current base.
    pub(crate) fn tracking_unproven(&mut self, vm: &VmKey, now: u64) -> Outcome {
        self.jobs.mark_unproven(vm);
        if let Some(base) = self.bases.get_mut(vm) {
            base.binding.tracking_unproven = true;
            base.unproven_since_ms.get_or_insert(now);
        }
        Outcome::Done
    }
}

/// Compares two bindings, ignoring what a host crash may have marked since.
fn same_base(a: &Binding, b: &Binding) -> bool {
    (a.point, a.manifest, &a.reference_point, &a.disks)
        == (b.point, b.manifest, &b.reference_point, &b.disks)
}
