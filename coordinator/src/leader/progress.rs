//! The progress of running jobs. It is not replicated: agents report it to each new leader.

use std::collections::BTreeMap;
use std::sync::PoisonError;

use outrider_control::schedule::{Limits, Live};
use outrider_proto::ids::JobId;
use outrider_state::facts::Stats;
use tokio::sync::watch;

use super::Leader;

/// What the leader adds to the state when operators look at jobs.
#[derive(Debug)]
pub struct Outlook {
    pub(crate) live: Live,
    pub(crate) progress: BTreeMap<JobId, Progress>,
    pub(crate) limits: Limits,
    pub(crate) now_ms: u64,
}

/// Progress of a running job.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    pub(crate) phase: String,
    /// The restored VM runs from the recovery point now.
    pub(crate) runs_from_point: bool,
    pub(crate) stats: Stats,
    pub(crate) total_bytes: u64,
    /// What the job waits for and how to resolve it. Empty if the job is not waiting.
    pub(crate) waits: String,
    /// When this leader first heard that the VM runs from its recovery point, Unix milliseconds.
    pub(crate) runs_since_ms: Option<u64>,
}

impl Leader {
    /// What only the leader knows of jobs. Call it *before* reading the state: see [`Self::lock`].
    pub fn outlook(&self) -> Outlook {
        Outlook {
            live: self.live(),
            progress: self.progress.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            limits: self.settings.limits,
            now_ms: self.member.clock().unix_millis(),
        }
    }

    /// Notifies when the progress of any job changes.
    pub(crate) fn progresses(&self) -> watch::Receiver<u64> {
        self.progressed.subscribe()
    }

    pub(super) fn set_progress(&self, job: JobId, mut progress: Progress) {
        let now_ms = self.member.clock().unix_millis();
        let mut all = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        let known = all.get(&job).and_then(|known| known.runs_since_ms);
        progress.runs_since_ms = known.or(progress.runs_from_point.then_some(now_ms));
        all.insert(job, progress);
        drop(all);
        self.progressed.send_modify(|count| *count += 1);
    }

    /// The jobs whose VMs run from their recovery points, and since when.
    pub(super) fn lent(&self) -> BTreeMap<JobId, u64> {
        let all = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter().filter_map(|(job, progress)| Some((*job, progress.runs_since_ms?))).collect()
    }

    pub(super) fn forget_progress(&self) {
        let mut progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        if !progress.is_empty() {
            self.member.replica().read(|state| {
                progress.retain(|job, _| state.jobs.get(*job).is_some_and(|j| !j.has_ended()));
            });
        }
    }
}
