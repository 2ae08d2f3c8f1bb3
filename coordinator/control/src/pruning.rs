//! Removes ended jobs and other outdated entries from the state, in small batches.

use outrider_proto::time::DAY_MS;
use outrider_state::Change;
use outrider_state::pruning::PruneBatch;

use crate::action::{Action, FollowUp, Scan};
use crate::context::Context;

const MONTH_MS: u64 = 30 * DAY_MS;
/// Jobs wait for the report on their month for so long at most.
const MAX_REPORT_WAIT_MS: u64 = 4 * MONTH_MS;

/// Searches for the next batch, unless jobs are kept forever.
pub(crate) fn search(cx: &Context<'_>) -> Vec<Action> {
    let retention_ms = cx.settings.limits.keep_jobs_ms;
    let mut before_ms = cx.now.unix_ms.saturating_sub(retention_ms);
    if retention_ms >= MONTH_MS {
        // A month may have 31 days, or end during a downtime.
        let reported_ms =
            cx.state.reports.values().next_back().map_or(0, |report| report.created_ms);
        let needed_ms = reported_ms.saturating_sub(DAY_MS);
        before_ms = before_ms.min(needed_ms.max(cx.now.unix_ms.saturating_sub(MAX_REPORT_WAIT_MS)));
    }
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
