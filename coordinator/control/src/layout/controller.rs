//! Maintains the layout: marks nodes that stay unreachable as down, and takes the next step when the
//! storage nodes are ready for it.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_proto::ids::LayoutEpoch;
use outrider_proto::rpc::{CollectionProgress, CollectionStep, StorageStatus};
use outrider_state::coordinators::takeover::{MissedChanges, TakeoverStep};
use outrider_state::storage::StoredLayout;
use outrider_state::storage::desired_layout::LayoutChange;
use outrider_state::{Change, Outcome};

use super::space;
use super::steps::{ProgressByNode, next, plan, progress, suspend};
use crate::action::{Action, FollowUp};
use crate::admission;
use crate::context::Context;
use crate::sessions::{SessionController, StorageSession};

/// How long PGs that are ready wait for others. Each layout step makes running jobs repeat their
/// latest requests, so several PGs share one step.
const STEP_INTERVAL: Duration = Duration::from_secs(60);
/// Pause between two checks whether suspended moves fit.
const RESUME_INTERVAL: Duration = Duration::from_secs(5);
/// The same after moves have filled a node although they seemed to fit.
const RESUME_PAUSE_AFTER_FULL: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(crate) struct LayoutController {
    /// Since when each storage node has been detached, hung or cut off.
    unreachable: BTreeMap<String, Duration>,
    last_step: Option<Duration>,
    /// Suspended moves do not continue before this time.
    next_resume: Duration,
}

/// Creates the first layout, once enough storage nodes have registered.
pub(crate) fn create_first(sessions: &SessionController, cx: &Context<'_>) -> Vec<Action> {
    // A storage node is in the state before it is admitted, and only that shows its data.
    if sessions.storage_nodes().next().is_none() || !admission::holders_of_lost_data(cx).is_empty()
    {
        return Vec::new();
    }
    let layout = super::plan(&cx.state.storage, &cx.settings.storage);
    Vec::from_iter(layout.map(|layout| Action::propose(Change::SetLayout(Box::new(layout)))))
}

impl LayoutController {
    /// Marks a node as down after `repair_delay`, so that its replicas are recreated elsewhere, or
    /// takes back one that has returned. One at a time, because each changes what the others store.
    pub(crate) fn check_nodes(
        &mut self,
        sessions: &SessionController,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        if !may_change(cx) {
            return Vec::new();
        }
        let storage = &cx.state.storage;
        for name in storage.nodes.keys() {
            if sessions.is_working(name) {
                self.unreachable.remove(name);
            } else {
                self.unreachable.entry(name.clone()).or_insert(cx.now.monotonic);
            }
        }
        let is_reachable = |name: &String| !self.unreachable.contains_key(name);
        let mut down = storage.desired.nodes.iter().filter(|(_, wish)| wish.away).map(|(n, _)| n);
        if let Some(node) = down.find(|n| storage.nodes.contains_key(*n) && is_reachable(n)) {
            tracing::warn!(storage = node, "storage node rejoined");
            return change(LayoutChange::Away { node: node.clone(), away: false });
        }
        let members = storage.members();
        // With fewer nodes there is no place for its replicas, so the layout waits for its return.
        if members.iter().filter(|name| is_reachable(name)).count()
            < usize::from(storage.replicas().0)
        {
            return Vec::new();
        }
        let delay = cx.settings.storage.repair_delay;
        let is_overdue = |name: &&String| {
            self.unreachable.get(*name).is_some_and(|since| cx.now.since(*since) >= delay)
        };
        let Some(node) = members.iter().find(is_overdue) else { return Vec::new() };
        tracing::warn!(
            storage = node,
            "storage node marked down; repairing its replicas elsewhere"
        );
        change(LayoutChange::Away { node: node.clone(), away: true })
    }

    /// Takes the next step towards the desired layout. `is_collecting` tells whether the last order to
    /// a node was part of a garbage collection.
    pub(crate) fn advance(
        &mut self,
        sessions: &SessionController,
        is_collecting: impl Fn(&StorageSession) -> bool,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        if !may_change(cx) {
            return Vec::new();
        }
        let working = || sessions.storage_nodes().filter(|node| sessions.is_working(&node.id.name));
        let reports = progress(working().map(|node| (&node.id.name, &node.status)));
        let layout = &cx.state.storage.layout;
        let latest = reports.values().map(|report| report.epoch).max().unwrap_or_default();
        if latest > layout.epoch || sessions.storage_nodes().any(|node| is_forgotten(node, cx)) {
            return overtake(latest, cx);
        }
        let due = cx.now.since(*self.last_step.get_or_insert(cx.now.monotonic)) >= STEP_INTERVAL;
        // During a garbage collection, a node does not report everything that it has. It may not have
        // received yet that the collection has ended.
        let is_complete = |node: &StorageSession| {
            !is_collecting(node) && node.status.as_ref().is_some_and(reports_everything)
        };
        if !layout.moves.is_empty() && !working().all(is_complete) {
            return Vec::new();
        }
        // Coordinators that are rebuilt from a state backup must not be more than one step behind.
        let step = self.next_step(sessions, &reports, due, cx);
        let Some(step) = step.filter(|_| cx.backups.cover_layout(layout.epoch)) else {
            return Vec::new();
        };
        let follow_up = FollowUp::LayoutStepped {
            at: cx.now.monotonic,
            epoch: step.epoch,
            moves_before: layout.moves.len(),
            moves_after: step.moves.len(),
        };
        let step = Change::Layout(Box::new(LayoutChange::Set(Box::new(step))));
        vec![Action::propose_then(step, follow_up)]
    }

    /// The next layout. Moves start only if they fit, and are taken back if they fill a node.
    fn next_step(
        &mut self,
        sessions: &SessionController,
        reports: &ProgressByNode,
        is_due: bool,
        cx: &Context<'_>,
    ) -> Option<StoredLayout> {
        let storage = &cx.state.storage;
        let layout = &storage.layout;
        let step = next(storage, reports, is_due);
        let is_replanned = storage.desired.revision != layout.planned;
        let is_settled = !is_replanned && layout.moves.is_empty() && !layout.is_suspended;
        if is_settled {
            return step;
        }

        let statuses = sessions.storage_statuses();
        let fits = |planned: &StoredLayout| space::shortage(planned, &statuses).is_none();
        if is_replanned {
            return step.filter(fits).or_else(|| Some(suspend(storage)));
        }
        if step.is_some() {
            return step;
        }
        if !layout.is_suspended {
            return space::is_stuck(layout, &statuses).then(|| {
                self.next_resume = cx.now.monotonic + RESUME_PAUSE_AFTER_FULL;
                suspend(storage)
            });
        }

        // A node that has not reported yet would count as having room.
        let has_all_reports =
            storage.members().iter().all(|name| matches!(statuses.get(name), Some(Some(_))));
        if !layout.moves.is_empty() || !has_all_reports || cx.now.monotonic < self.next_resume {
            return None;
        }
        self.next_resume = cx.now.monotonic + RESUME_INTERVAL;
        Some(plan(storage)).filter(fits)
    }

    /// Records a step that was applied.
    pub(crate) fn stepped(&mut self, at: Duration, epoch: LayoutEpoch, moves: usize) {
        tracing::info!(layout_epoch = epoch.0, moving_groups = moves, "the layout changed");
        self.last_step = Some(at);
    }
}

/// A refused change was overtaken by another one, and the next round sees the result.
pub(crate) fn was_applied(outcome: &Outcome) -> bool {
    let Outcome::Refused(refusal) = outcome else { return true };
    tracing::info!(%refusal, "a step of the layout was refused");
    false
}

fn may_change(cx: &Context<'_>) -> bool {
    !cx.state.storage.layout.pgs.is_empty() && !admission::is_contested(cx)
}

fn change(change: LayoutChange) -> Vec<Action> {
    vec![Action::propose_then(Change::Layout(Box::new(change)), FollowUp::LayoutChanged)]
}

/// Whether a node has data although the state has never given it any. It has followed a layout that
/// was lost, whose epoch the state may have passed while the node was down.
fn is_forgotten(node: &StorageSession, cx: &Context<'_>) -> bool {
    cx.state.storage.waits_for_layout(&node.id.name)
        && node.status.as_ref().is_some_and(|status| status.chunks > 0)
}

/// Takes over from a layout that storage nodes know and the state does not.
fn overtake(latest: LayoutEpoch, cx: &Context<'_>) -> Vec<Action> {
    let current = cx.state.storage.layout.epoch;
    tracing::warn!(current = current.0, found = latest.0, "storage nodes know another layout");
    // Even one step copies data to other nodes, which have the only copy once a disk fails.
    let missed = MissedChanges { layout: Some(latest), ..MissedChanges::default() };
    vec![Action::propose(Change::Takeover(Box::new(TakeoverStep::Missed(missed))))]
}

/// Whether a storage node lists all of its records, also those that garbage collection may remove.
fn reports_everything(status: &StorageStatus) -> bool {
    let reached = status.collection.as_ref().map(CollectionProgress::reached);
    !matches!(reached, Some(CollectionStep::Mark | CollectionStep::Condemn))
}

#[cfg(test)]
mod tests;
