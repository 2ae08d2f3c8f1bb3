//! Keeps the job log of the state in step with what the controllers run.

use outrider_proto::ids::JobId;
use outrider_state::Change;
use outrider_state::jobs::log::{JobLogUpdate, JobStep, StorageJob};
use outrider_state::jobs::{JobEnd, Work};

use crate::action::Action;
use crate::context::Context;
use crate::job_facts::source_point;
use crate::progress::ProgressTracker;

/// Bounds the size of one command.
const MAX_SOURCES_AT_ONCE: usize = 1_000;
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
    let mut update = JobLogUpdate { steps, storage_jobs, ..JobLogUpdate::default() };
    if update == JobLogUpdate::default() {
        return Vec::new();
    }

    if !cx.state.members.knows(&Change::LogJobs(Box::new(update.clone()))) {
        for job in &mut update.storage_jobs {
            job.point_taken_ms = 0;
        }
    }
    vec![Action::propose(Change::LogJobs(Box::new(update)))]
}

/// Logs what would be lost otherwise: the points of new jobs, and the bytes of ended attempts.
pub(crate) fn record_facts(progress: &mut ProgressTracker, cx: &Context<'_>) -> Vec<Action> {
    let state = cx.state;
    let steps_of_standbys =
        state.jobs.running().map(|(job, _)| job).filter(|job| matches!(job.work, Work::Standby(_)));
    let new_jobs =
        state.jobs.restores().chain(steps_of_standbys).filter(|job| job.source.is_none());
    let sources = new_jobs.filter_map(|job| Some((job.id, source_point(state, job)?)));

    let update = JobLogUpdate {
        transfers: progress.unlogged_transfers(state),
        sources: sources.take(MAX_SOURCES_AT_ONCE).collect(),
        ..JobLogUpdate::default()
    };
    if update == JobLogUpdate::default() {
        return Vec::new();
    }

    let change = Change::LogJobs(Box::new(update));
    if !state.members.knows(&change) {
        progress.transfers.clear();
        return Vec::new();
    }
    vec![Action::propose(change)]
}
