//! The backups that store the present state of a VM before a restore discards it
//! (docs/internals/way-back.md).
//!
//! Such a backup belongs to one lease of its restore, and ends with that lease. It is the one job that
//! works on a VM beside another one, because the restore waits for it.

#[cfg(test)]
mod tests;

use outrider_proto::ids::{JobId, LeaseEpoch, PointId, VmKey};
use serde::{Deserialize, Serialize};

use super::{Job, JobEnd, Jobs, NewJob, Work};
use crate::{Refusal, State};

/// The message of a backup that has ended because its VM has moved.
pub const VM_HAS_MOVED: &str = "the VM has moved to another host";

/// What a restore does with the present state of the VM that it overwrites.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WayBackChoice {
    /// It becomes a recovery point, which is kept for the delete delay.
    #[default]
    Store,
    /// That point is held, too.
    Hold,
    /// It is not stored.
    Skip,
}

impl WayBackChoice {
    pub fn is_default(&self) -> bool {
        *self == Self::Store
    }
}

/// The parameters of a backup for a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WayBackJob {
    pub restore: JobId,
    /// The lease of the restore that has asked for it.
    pub epoch: LeaseEpoch,
    /// Whether the guest writes no more. A backup of the running VM only shortens the later one.
    pub is_halted: bool,
    pub is_held: bool,
    pub point: PointId,
}

impl Job {
    /// The parameters of a backup for a restore. `None` for other jobs.
    pub fn way_back(&self) -> Option<&WayBackJob> {
        let Work::WayBack(work) = &self.work else { return None };

        Some(work)
    }

    /// Whether this is a backup for that restore.
    pub(super) fn serves(&self, restore: &Self) -> bool {
        self.way_back().is_some_and(|work| work.restore == restore.id)
    }
}

impl Jobs {
    /// The last backup that a restore has asked for.
    pub fn way_back_job(&self, restore: &Job) -> Option<&Job> {
        self.get(restore.way_back_job?)
    }

    /// The unfinished backups of all restores.
    pub fn way_back_jobs(&self) -> impl Iterator<Item = &Job> {
        self.restores().filter_map(|job| self.way_back_job(job)).filter(|job| !job.has_ended())
    }

    /// The unfinished job that may commit a point of this VM, and builds on its base.
    pub(crate) fn backup_of(&self, vm: &VmKey) -> Option<&Job> {
        let active_job = self.active(vm).filter(|job| job.work.stores_point());

        active_job.or_else(|| self.way_back_jobs().find(|job| job.vm == *vm))
    }

    /// Cancels the backup of a restore, if one is unfinished. Its cleanup task stays.
    pub(super) fn cancel_way_back(&mut self, restore: JobId, reason: &str, now: u64) {
        let Some(id) = self.get(restore).and_then(|job| job.way_back_job) else { return };
        let Some(job) = self.get_mut(id).filter(|job| !job.has_ended()) else { return };

        reason.clone_into(&mut job.message);
        job.data_safe = job.committed.is_some();
        self.end(id, JobEnd::Cancelled, "cancelled", now);
    }

    /// The restore follows the VM first, and then asks again.
    pub(super) fn cancel_way_back_of_moved(&mut self, vm: &VmKey, now: u64) {
        let backup = self.way_back_jobs().find(|job| job.vm == *vm);

        if let Some(restore) = backup.and_then(|job| Some(job.way_back()?.restore)) {
            self.cancel_way_back(restore, VM_HAS_MOVED, now);
        }
    }
}

impl State {
    /// Admits a backup for a restore, and cancels a backup or cleanup that is in its way.
    pub(super) fn admit_way_back(
        &mut self,
        new: &NewJob,
        work: &WayBackJob,
        now: u64,
    ) -> Result<(), Refusal> {
        let restore = self.jobs.get(work.restore).ok_or(Refusal::UnknownJob(work.restore))?;
        if restore.current(work.epoch).is_none() {
            return Err(Refusal::Ended(restore.id));
        }

        let busy = |job: &Job| Refusal::Busy { vm: new.vm.clone(), job: job.id };
        if let Some(earlier) = self.jobs.way_back_job(restore).filter(|job| !job.has_ended()) {
            return Err(busy(earlier));
        }

        // A restore with `--replace` occupies only the VM of its recovery point.
        if let Some(other) = self.jobs.active(&new.vm).filter(|job| job.id != restore.id) {
            if !other.work.follows_vm() || other.is_urgent {
                return Err(busy(other));
            }
            let by = format!("restore {}, which replaces the VM", work.restore);
            self.cancel(other.id, &by, now);
        }

        if let Some(restore) = self.jobs.get_mut(work.restore) {
            restore.way_back_job = Some(new.id);
        }
        Ok(())
    }
}
