//! A cleanup task is the recorded obligation to clean up a host. It is recorded before the
//! checkpoint exists, every later lease of the VM carries it, and it ends only when the holder
//! reports DONE.
//!
//! The cleanup task of a VM that is proven absent is *suspended*, because no host can fulfil it. It
//! is reported to operators, and opens again as soon as the VM is placed on a host.

use outrider_proto::ids::{CleanupTaskId, JobId, LeaseEpoch, VmKey};
use serde::{Deserialize, Serialize};

use crate::points::bindings::IncrementalBase;
use crate::{Outcome, Refusal, State};

/// An open or suspended cleanup task.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CleanupTask {
    pub id: CleanupTaskId,
    pub vm: VmKey,
    pub job: JobId,
    pub attempt: u32,
    pub state: CleanupState,
    pub checkpoint_name: String,
    pub checkpoint: String,
    pub reference_point: String,
    /// Reference points of the VM just before the checkpoint's conversion began.
    #[serde(default)]
    pub converting: Option<Vec<String>>,
    /// Since when the VM has been proven absent, Unix milliseconds. `None` if the cleanup task is
    /// open.
    #[serde(default)]
    #[serde(rename = "resting_since_ms")]
    pub suspended_since_ms: Option<u64>,
}

impl CleanupTask {
    /// Creates the cleanup task to remove the reference point of a base that was given up.
    pub(crate) fn to_remove_base(id: CleanupTaskId, vm: &VmKey, base: IncrementalBase) -> Self {
        Self {
            id,
            vm: vm.clone(),
            job: base.job,
            attempt: 0,
            state: CleanupState::Converted,
            checkpoint_name: String::new(),
            checkpoint: String::new(),
            reference_point: base.binding.reference_point,
            converting: None,
            suspended_since_ms: None,
        }
    }

    /// Whether it is the cleanup task to remove the reference point of a base that was given up.
    pub(crate) fn removes_base(&self) -> bool {
        self.attempt == 0 && self.state == CleanupState::Converted
    }

    /// Whether a host has to fulfil the cleanup task.
    pub fn is_open(&self) -> bool {
        self.suspended_since_ms.is_none()
    }
}

/// Progress of a cleanup task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CleanupState {
    Recorded,
    Created,
    Converted,
    Done,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewCleanupTask {
    pub id: CleanupTaskId,
    pub job: JobId,
    pub epoch: LeaseEpoch,
    pub attempt: u32,
    pub checkpoint_name: String,
}

/// An update of a cleanup task. Empty texts leave the old ones unchanged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CleanupStep {
    pub state: CleanupState,
    pub checkpoint: String,
    pub reference_point: String,
    /// Set when the conversion is about to begin: the reference points that exist at that moment.
    #[serde(default)]
    pub converting: Option<Vec<String>>,
}

/// Failed cleanups of a VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct FailedCleanups {
    /// Cleanup jobs in a row that left something on the host.
    pub failed: u32,
    /// When the last job on the VM ended without leaving the host clean, Unix milliseconds.
    pub last_ms: u64,
}

impl State {
    pub fn open_cleanup_tasks<'a>(
        &'a self,
        vm: &'a VmKey,
    ) -> impl Iterator<Item = &'a CleanupTask> {
        self.cleanup_tasks.values().filter(move |duty| duty.vm == *vm && duty.is_open())
    }

    /// Cleanup tasks of VMs that are proven absent.
    pub fn suspended_cleanup_tasks(&self) -> impl Iterator<Item = &CleanupTask> {
        self.cleanup_tasks.values().filter(|duty| !duty.is_open())
    }

    pub(crate) fn has_open_cleanup_tasks(&self, vm: &VmKey) -> bool {
        self.open_cleanup_tasks(vm).next().is_some()
    }

    /// Whether only reference points are left of the VM's jobs. They cost nothing while they wait.
    pub fn owes_only_bases(&self, vm: &VmKey) -> bool {
        self.has_open_cleanup_tasks(vm)
            && self.open_cleanup_tasks(vm).all(CleanupTask::removes_base)
    }

    /// The same checkpoint name is the same cleanup task: the request was repeated because its
    /// answer was lost.
    pub(crate) fn record_cleanup_task(&mut self, new: NewCleanupTask) -> Outcome {
        let Some(job) = self.jobs.get(new.job) else { return Refusal::UnknownJob(new.job).into() };
        if job.current(new.epoch).is_none() {
            return Outcome::Superseded(job.superseded(new.epoch));
        }
        let same = self
            .cleanup_tasks
            .values()
            .find(|d| d.job == new.job && d.checkpoint_name == new.checkpoint_name);
        if let Some(duty) = same {
            return Outcome::CleanupTask(duty.id);
        }
        let duty = CleanupTask {
            id: new.id,
            vm: job.vm.clone(),
            job: new.job,
            attempt: new.attempt,
            state: CleanupState::Recorded,
            checkpoint_name: new.checkpoint_name,
            checkpoint: String::new(),
            reference_point: String::new(),
            converting: None,
            suspended_since_ms: None,
        };
        self.cleanup_tasks.insert(new.id, duty);
        Outcome::CleanupTask(new.id)
    }

    /// Any current lease of the VM may fulfil its cleanup tasks, whichever job created them.
    pub(crate) fn update_cleanup_task(
        &mut self,
        id: JobId,
        epoch: LeaseEpoch,
        duty: CleanupTaskId,
        step: &CleanupStep,
    ) -> Outcome {
        let Some(job) = self.jobs.get(id) else { return Refusal::UnknownJob(id).into() };
        if job.current(epoch).is_none() {
            return Outcome::Superseded(job.superseded(epoch));
        }
        let vm = job.vm.clone();
        if step.state == CleanupState::Done {
            if self.cleanup_tasks.get(&duty).is_some_and(|d| d.vm != vm) {
                return Refusal::UnknownCleanupTask(duty).into();
            }
            // The cleanup task may be gone: it was done before, and the answer was lost.
            self.cleanup_tasks.remove(&duty);
            return Outcome::CleanupTask(duty);
        }
        let Some(found) = self.cleanup_tasks.get_mut(&duty).filter(|d| d.vm == vm) else {
            return Refusal::UnknownCleanupTask(duty).into();
        };
        found.state = found.state.max(step.state);
        if !step.checkpoint.is_empty() {
            found.checkpoint.clone_from(&step.checkpoint);
        }
        if !step.reference_point.is_empty() {
            found.reference_point.clone_from(&step.reference_point);
        }
        if step.converting.is_some() {
            // A repeated announcement means that the earlier conversion did not happen; otherwise
            // there would be nothing to convert.
            found.converting.clone_from(&step.converting);
        }
        Outcome::CleanupTask(duty)
    }

    /// Counts failed cleanups after an attempt ended.
    pub(crate) fn cleaned(&mut self, vm: &VmKey, clean: bool, was_cleanup: bool, now: u64) {
        if clean {
            self.failed_cleanups.remove(vm);
        } else if was_cleanup || self.has_open_cleanup_tasks(vm) {
            let tries = self.failed_cleanups.entry(vm.clone()).or_default();
            tries.last_ms = now;
            tries.failed = tries.failed.saturating_add(u32::from(was_cleanup));
        }
    }
}
