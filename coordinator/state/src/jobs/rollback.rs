//! The rules in which a rollback differs from a restore in place.
//!
//! Its host commits a rollback with one write beside the disks. After that, every attempt finishes
//! it: also an undo, and also an attempt on another node of the cluster.

#[cfg(test)]
mod tests;

use outrider_proto::ids::{DomainId, JobId, VmKey};

use super::{AttemptReport, Job, JobEnd, Restore, Work};
use crate::State;
use crate::points::bindings::IncrementalBase;

impl Job {
    /// The parameters of a rollback. `None` for other jobs.
    pub fn rollback(&self) -> Option<&Restore> {
        let Work::Restore(restore) = &self.work else { return None };

        restore.is_rollback().then_some(&**restore)
    }
}

impl State {
    /// The host of a restore's next attempt. A rollback goes where its VM is, as soon as no earlier
    /// attempt can write to the disks.
    pub fn host_of_restore<'a>(&'a self, job: &Job, restore: &'a Restore) -> &'a String {
        if !restore.is_rollback() || self.jobs.open().any(|(open, _)| open.id == job.id) {
            return &restore.host;
        }

        self.vms.get(&job.vm).and_then(|vm| vm.host.as_ref()).unwrap_or(&restore.host)
    }

    /// The base from which a quick rollback to a point of `domain` may start (promise 4).
    ///
    /// # Errors
    /// Why everything has to be compared.
    pub fn proven_base(
        &self,
        vm: &VmKey,
        domain: Option<DomainId>,
    ) -> Result<&IncrementalBase, &str> {
        let Some(base) = self.bases.get(vm) else {
            let reason = self.missing_base_reasons.get(vm).map(String::as_str);
            return Err(reason.unwrap_or("change tracking does not reach back to a recovery point"));
        };
        let point = self.points.get(&base.binding.point);

        if base.binding.tracking_unproven {
            Err("the VM's host crashed or was restarted, and change tracking was not proven since")
        } else if self.must_check(vm) {
            Err("the VM was not read in full since the coordinators were recovered")
        } else if self.comparisons.findings.contains_key(vm) {
            Err("change tracking has missed writes to this VM")
        } else if base.domain != domain {
            Err("the VM's last recovery point has other encryption keys")
        } else if !point.is_some_and(|point| self.is_good(point)) {
            Err("the VM's last recovery point is damaged or suspect")
        } else {
            Ok(base)
        }
    }

    /// Lets the disks decide the result of a rollback: it has happened if an attempt has left the
    /// point in them, even if the job was given up before.
    pub(crate) fn settle_rollback(&mut self, id: JobId, report: &mut AttemptReport) {
        let Some(job) = self.jobs.get_mut(id).filter(|job| job.rollback().is_some()) else {
            return;
        };
        let Work::Restore(restore) = &mut job.work else { return };

        let has_happened = report.restored_vm.is_some() || job.restored_vm.is_some();
        report.restored_vm = has_happened.then(|| job.vm.clone());
        report.data_safe = has_happened && (report.data_safe || report.host_clean);

        if report.data_safe && restore.undo.take() == Some(JobEnd::Cancelled) {
            let warning = "the cancellation came too late: the disks hold the recovery point";
            report.warnings.push(warning.to_owned());
        }
    }
}
