//! Keeps the queues of copy policies in line with what the policies ask for.

use std::collections::BTreeSet;
use std::time::Duration;

use outrider_proto::ids::PointId;
use outrider_state::State;
use outrider_state::offsite::{TargetChange, UnqueuedPoints};

use super::OffsiteController;
use super::outcome::MAX_BATCH;
use crate::action::{Action, Scan};
use crate::context::Context;
use crate::retention::next_scan;
use crate::time::Now;

/// Longest pause between two reviews, however long one has taken.
const MAX_REVIEW_INTERVAL: Duration = Duration::from_secs(300);

impl OffsiteController {
    pub(crate) fn review_backlog(&self, cx: &Context<'_>) -> Vec<Action> {
        let began = cx.now.monotonic;
        let is_due = !cx.state.offsite.targets.is_empty() && began >= self.next_review;
        Vec::from_iter(is_due.then_some(Action::Scan(Scan::UnqueuedPoints { began })))
    }

    pub(crate) fn backlog_reviewed(
        &mut self,
        unqueued: Vec<UnqueuedPoints>,
        began: Duration,
        now: Now,
    ) -> Vec<Action> {
        self.next_review = next_scan(began, now).min(now.monotonic + MAX_REVIEW_INTERVAL);
        let mut actions = Vec::new();
        for UnqueuedPoints { target, policy, points } in unqueued {
            for batch in points.chunks(MAX_BATCH) {
                let queue = TargetChange::Queue { name: policy.clone(), points: batch.to_vec() };
                actions.push(Action::propose(queue.of(target)));
            }
        }
        actions
    }
}

/// Leaves out the expired points that the next review will queue, and thereby exempt from retention.
pub(crate) fn spare_unqueued(mut expired: Vec<PointId>, state: &State) -> Vec<PointId> {
    if !expired.is_empty() && !state.offsite.targets.is_empty() {
        let unqueued: BTreeSet<_> =
            state.unqueued_points().into_iter().flat_map(|u| u.points).collect();
        expired.retain(|id| !unqueued.contains(id));
    }
    expired
}
