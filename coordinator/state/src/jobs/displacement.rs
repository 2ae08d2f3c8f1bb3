//! A restore in place comes before the backups of its VM, which would only save the damaged state.

use outrider_proto::ids::{JobId, VmKey};

use super::{Job, JobEnd, JobStage, NewJob, Restore, RestorePurpose, Work};
use crate::{Refusal, State};

impl State {
    /// The backup or cleanup that a restore of `vm` cancels when its job is created.
    pub fn job_displaced_by(&self, vm: &VmKey, restore: &Restore) -> Option<&Job> {
        if !restore.options.overwrite {
            return None;
        }

        let overwritten_vm = match restore.options.purpose.as_ref()? {
            RestorePurpose::Replace(replaced_vm) => replaced_vm,
            RestorePurpose::Recover => vm,
            RestorePurpose::Copy | RestorePurpose::Test => return None,
        };
        let job = self.jobs.active(overwritten_vm)?;

        let is_step_of_switch = job.is_urgent;
        (job.work.follows_vm() && !is_step_of_switch).then_some(job)
    }

    /// The job for which a restore of `vm` has to wait, because it does not give way.
    pub fn job_blocking(&self, vm: &VmKey, restore: &Restore) -> Option<&Job> {
        let job = self.jobs.active(vm).filter(|_| restore.options.overwrite)?;
        let is_displaced =
            self.job_displaced_by(vm, restore).is_some_and(|displaced| displaced.id == job.id);

        (!is_displaced && !is_waiting_cleanup(job)).then_some(job)
    }

    /// Cancels the jobs that give way to a new one. Cancels none if another job does not.
    pub(super) fn make_way_for(&mut self, new: &NewJob, now: u64) -> Result<(), Refusal> {
        if !new.work.occupies_vm() {
            return Ok(());
        }

        let active_job = self.jobs.active(&new.vm);
        let blocking_job = match &new.work {
            Work::Restore(restore) => self.job_blocking(&new.vm, restore),
            Work::WayBack(work) => return self.admit_way_back(new, work, now),
            Work::Cleanup { .. } => active_job,
            Work::Backup { .. } | Work::Standby(_) => {
                active_job.filter(|job| !is_waiting_cleanup(job))
            }
        };
        if let Some(job) = blocking_job {
            return Err(Refusal::Busy { vm: new.vm.clone(), job: job.id });
        }

        // Every lease carries the VM's open cleanup tasks, so the new job does the cleanup too.
        if let Some(id) = active_job.filter(|job| is_waiting_cleanup(job)).map(|job| job.id) {
            self.end_job(id, JobEnd::Cancelled, "another job does the work", now);
        }
        if let Some(id) = self.displaced_id(new) {
            self.cancel(id, &format!("restore {}, which replaces the VM", new.id), now);
        }
        Ok(())
    }

    fn displaced_id(&self, new: &NewJob) -> Option<JobId> {
        let Work::Restore(restore) = &new.work else { return None };

        self.job_displaced_by(&new.vm, restore).map(|job| job.id)
    }
}

fn is_waiting_cleanup(job: &Job) -> bool {
    matches!((&job.work, &job.stage), (Work::Cleanup { .. }, JobStage::Pending { .. }))
}
