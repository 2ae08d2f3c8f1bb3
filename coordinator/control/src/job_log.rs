//! Keeps the job log of the state in step with what the controllers run.

use outrider_proto::ids::JobId;
use outrider_state::Change;
use outrider_state::jobs::JobEnd;
use outrider_state::jobs::log::{JobLogUpdate, JobStep, StorageJob};

use crate::action::Action;
use crate::context::Context;

const INTERRUPTED: &str = "interrupted by a change of the leader, the storage nodes or the settings; work that is still due runs again";

/// `observed` has all jobs of storage nodes that run or have just ended.
pub(crate) fn record(
    mut observed: Vec<StorageJob>,
    steps: Vec<(JobId, Vec<JobStep>)>,
    cx: &Context<'_>,
) -> Vec<Action> {
    let logged = cx.state.job_log.running();
    let vanished = logged.values().filter(|job| observed.iter().all(|other| other.id != job.id));
    let mut storage_jobs: Vec<_> = vanished
        .map(|job| job.clone().ended(JobEnd::Cancelled, INTERRUPTED, cx.now.unix_ms))
        .collect();
    observed.retain(|job| job.end.is_some() || !logged.contains_key(&job.id));
    storage_jobs.extend(observed);
    let update = JobLogUpdate { steps, storage_jobs };
    let is_needed = update != JobLogUpdate::default();
    Vec::from_iter(is_needed.then(|| Action::propose(Change::LogJobs(Box::new(update)))))
}
