//! Removes ended jobs and other outdated entries from the state, in small batches.

use outrider_state::Change;
use outrider_state::pruning::PruneBatch;

use crate::action::{Action, FollowUp, Scan};
use crate::context::Context;

/// Searches for the next batch, unless jobs are kept forever.
pub(crate) fn search(cx: &Context<'_>) -> Vec<Action> {
    let retention_ms = cx.settings.limits.keep_jobs_ms;
    let before_ms = cx.now.unix_ms.saturating_sub(retention_ms);
    Vec::from_iter((retention_ms > 0).then_some(Action::Scan(Scan::Outdated { before_ms })))
}

pub(crate) fn remove(batch: Box<PruneBatch>) -> Vec<Action> {
    if batch.is_empty() {
        return Vec::new();
    }
    let follow_up = FollowUp::Pruned { jobs: batch.jobs.len(), more: batch.is_full() };
    vec![Action::propose_then(Change::Prune(batch), follow_up)]
}

pub(crate) fn removed(jobs: usize, more: bool, cx: &Context<'_>) -> Vec<Action> {
    tracing::info!(jobs, "old jobs were removed from the list");
    if more { search(cx) } else { Vec::new() }
}
