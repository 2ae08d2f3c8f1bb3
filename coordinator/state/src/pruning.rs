//! Removes old entries that would otherwise only accumulate: ended jobs and their runs, attempts of
//! long-running jobs, and VMs that left nothing.
//!
//! What a job committed is kept forever, as two ids, so that an agent that repeats its request gets
//! an answer, however late. The leader selects the old entries; each member checks again that
//! nothing refers to them.

use std::collections::BTreeSet;

use outrider_proto::ids::{JobId, VmKey};
use serde::{Deserialize, Serialize};

use crate::groups::runs::RunKey;
use crate::jobs::JobStage;
use crate::parts::StatePart;
use crate::{Outcome, State};

/// Number of attempts that an unfinished job keeps at least: the first one, and the latest.
pub const MIN_KEPT_ATTEMPTS: usize = 64;
/// Maximum number of entries in one change, so that applying it does not delay others.
const MAX_BATCH: usize = 2_000;

/// Entries to remove.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PruneBatch {
    /// Ended jobs.
    pub jobs: Vec<JobId>,
    /// Unfinished jobs with too many attempts.
    pub attempts: Vec<JobId>,
    /// VMs that are gone and left neither points nor cleanup tasks.
    pub vms: Vec<VmKey>,
    /// Runs that have no job left.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub runs: Vec<RunKey>,
}

impl PruneBatch {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether more entries may remain than fit into one change.
    pub fn is_full(&self) -> bool {
        self.jobs.len() + self.vms.len() >= MAX_BATCH || self.runs.len() >= MAX_BATCH
    }
}

/// Summary of the removed jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct PruneSummary {
    pub jobs: u64,
    /// The latest end of a removed job, Unix milliseconds.
    pub ended_until_ms: u64,
}

impl PruneSummary {
    pub(crate) fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

/// Entries that ended before `before_ms` and may be removed. Scans the whole state, so call it on a
/// copy.
pub fn outdated(state: &State, before_ms: u64) -> PruneBatch {
    let referred = state.referred_jobs();
    let ended = state.jobs.iter().filter(|job| match job.stage {
        JobStage::Ended { at_ms, .. } => at_ms < before_ms && !referred.contains(&job.id),
        _ => false,
    });
    let jobs: Vec<JobId> = ended.map(|job| job.id).take(MAX_BATCH).collect();
    let attempts = state.jobs.unfinished().filter(|job| job.attempts.len() > 2 * MIN_KEPT_ATTEMPTS);
    let attempts = attempts.map(|job| job.id).take(MAX_BATCH).collect();
    let gone = state.vms.iter().filter(|(key, vm)| {
        vm.gone_since_ms.is_some_and(|at| at < before_ms) && state.left_nothing(key)
    });
    let vms = gone.map(|(key, _)| key.clone()).take(MAX_BATCH - jobs.len()).collect();
    let runs = state.outdated_runs(before_ms).take(MAX_BATCH).collect();
    PruneBatch { jobs, attempts, vms, runs }
}

impl State {
    pub(crate) fn prune(&mut self, prune: PruneBatch) -> Outcome {
        let referred = self.referred_jobs();
        for id in prune.jobs.into_iter().filter(|id| !referred.contains(id)) {
            self.tally(id);
            self.jobs.forget(id);
        }
        for id in prune.attempts {
            self.jobs.forget_attempts(id);
        }
        for vm in prune.vms {
            if self.vms.get(&vm).is_some_and(|found| found.gone_since_ms.is_some())
                && self.left_nothing(&vm)
            {
                self.forget(&vm);
            }
        }
        self.prune_runs(prune.runs);
        self.drop_unused_statistics();
        self.job_log.prune(self.jobs.pruned().ended_until_ms);
        self.scans.prune(self.jobs.pruned().ended_until_ms);
        Outcome::Done
    }

    /// Jobs that cleanup tasks or open attempts still refer to.
    fn referred_jobs(&self) -> BTreeSet<JobId> {
        let owed = self.cleanup_tasks.values().map(|duty| duty.job);
        owed.chain(self.jobs.open().map(|(job, _)| job.id)).collect()
    }

    fn left_nothing(&self, vm: &VmKey) -> bool {
        self.points.of(vm).next().is_none()
            && !self.bases.contains_key(vm)
            && self.jobs.active(vm).is_none()
            && !self.jobs.open().any(|(job, _)| job.vm == *vm)
            && !self.cleanup_tasks.values().any(|duty| duty.vm == *vm)
            && !self.groups.values().any(|group| group.vms.contains(vm))
    }
}
