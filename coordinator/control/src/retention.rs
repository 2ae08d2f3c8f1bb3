//! Ends recovery points. Expired points are deleted, and points that were deleted long enough ago are
//! removed from the storage nodes.
//!
//! [`crate::Controllers`] calls the functions that delete only while its guards allow that.

mod ledger;
pub(crate) mod locks;
#[cfg(test)]
mod tests;
pub(crate) mod wal;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::PointId;
use outrider_proto::removal::Removal;
use outrider_proto::rpc::storage_down::What;
use outrider_proto::rpc::{self};
use outrider_state::Change;
use outrider_state::retention::{DeleteMode, RETENTION, RetentionChange};

use self::locks::LockController;
use crate::action::{Action, FollowUp, Scan};
use crate::alarm::Alarm;
use crate::clocks::timers::Timers;
use crate::context::Context;
use crate::sessions::SessionController;
use crate::time::{Now, millis};

/// Maximum number of points in one command, and of removal records in one message.
pub(crate) const MAX_BATCH: usize = 500;
/// Longest pause between two searches for expired points.
const MAX_EXPIRY_INTERVAL: Duration = Duration::from_secs(600);
/// Pause before storage nodes are asked again to remove points that they kept.
const REMOVAL_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest pause between two scans of all points or locks.
const MIN_SCAN_PAUSE: Duration = Duration::from_millis(500);
/// Such scans take at most one part in this many of the time.
const SCAN_SHARE: u32 = 50;

#[derive(Debug, Default)]
pub(crate) struct RetentionController {
    last_expiry: Option<Duration>,
    /// When storage nodes were last asked to remove points.
    last_removal: Option<Duration>,
    /// For each point, the nodes that have removed it.
    removed_by: BTreeMap<PointId, BTreeSet<String>>,
    /// For each point, why a node keeps it.
    pub(crate) kept: BTreeMap<PointId, String>,
    /// Alarms about points that keep a former retention policy, and when to derive them again.
    pub(crate) alarms: Vec<Alarm>,
    next_review: Duration,
}

impl RetentionController {
    pub(crate) fn review_policies(&self, now: Now) -> Vec<Action> {
        let scan = Scan::FormerPolicies { began: now.monotonic, now_ms: now.unix_ms };
        Vec::from_iter((now.monotonic >= self.next_review).then_some(Action::Scan(scan)))
    }

    pub(crate) fn policies_reviewed(&mut self, alarms: Vec<Alarm>, began: Duration, now: Now) {
        (self.alarms, self.next_review) = (alarms, next_scan(began, now));
    }

    /// Searches for the points that no retention policy keeps, at intervals.
    pub(crate) fn search_expired(&mut self, cx: &Context<'_>) -> Vec<Action> {
        let interval = cx.settings.retention.collect_every.min(MAX_EXPIRY_INTERVAL);
        if self.last_expiry.is_some_and(|last| cx.now.since(last) < interval) {
            return Vec::new();
        }
        self.last_expiry = Some(cx.now.monotonic);
        let applies = !cx.state.retention.rules.is_empty() && !cx.state.is_unconfirmed();
        Vec::from_iter(
            applies.then_some(Action::Scan(Scan::ExpiredPoints { now_ms: cx.now.unix_ms })),
        )
    }

    /// Asks storage nodes to remove root records, and drops points that all nodes have removed.
    pub(crate) fn remove_roots(
        &mut self,
        sessions: &SessionController,
        locks: &LockController,
        gc_is_idle: bool,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        let nodes = cx.state.storage.confirming_nodes();
        let removing = || cx.state.retention.removing.iter().take(MAX_BATCH);
        let gone = || {
            removing().filter(|(id, _)| {
                self.removed_by.get(id).is_some_and(|by| nodes.iter().all(|n| by.contains(n)))
            })
        };
        let points: Vec<PointId> = gone().map(|(id, _)| *id).collect();
        if !points.is_empty() {
            let by_operator = gone().any(|(_, removing)| !removing.expired);
            let change = keep(RetentionChange::Removed { points: points.clone() });
            return vec![Action::propose_then(
                change,
                FollowUp::PointsRemoved { points, by_operator },
            )];
        }
        let is_due = self.last_removal.is_none_or(|at| cx.now.since(at) >= REMOVAL_RETRY_INTERVAL);
        let is_ready = is_due && gc_is_idle && nodes.iter().all(|name| sessions.is_online(name));
        let Some(keys) = cx.keys.filter(|_| is_ready) else { return Vec::new() };
        // A removal record is final, so no node gets one while another node would refuse it.
        let unlocked = locks.unlocked(removing().map(|(id, _)| *id).collect(), sessions, cx);
        if unlocked.is_empty() {
            return Vec::new();
        }
        let records: Vec<(PointId, Vec<u8>)> = removing()
            .filter(|(point, _)| unlocked.contains(point))
            .filter_map(|(&point, removing)| {
                let removal = Removal { point, removed_unix_ms: removing.at_ms };
                Some((point, keys.seal_removal(removal, cx.settings)?))
            })
            .collect();
        self.last_removal = Some(cx.now.monotonic);
        let request = |name: &String| {
            let has = |point| self.removed_by.get(point).is_none_or(|by| !by.contains(name));
            let records = records.iter().filter(|(point, _)| has(point));
            let records = records.map(|(_, record)| record.clone()).collect();
            Action::to_storage(name, What::Remove(rpc::RemoveRoots { records }))
        };
        nodes.iter().map(request).collect()
    }

    /// Records which points a storage node has removed, and why it keeps others.
    pub(crate) fn roots_removed(&mut self, node: &str, answer: &rpc::RemovedRoots) {
        for point in answer.point_ids.iter().filter_map(|id| id.parse().ok()) {
            self.removed_by.entry(point).or_default().insert(node.to_owned());
            self.kept.remove(&point);
        }
        for kept in &answer.kept {
            if let Ok(point) = kept.point_id.parse() {
                self.kept.insert(point, format!("{node}: {}", kept.why));
            }
        }
    }

    /// Forgets points whose removal the state has recorded. The next batch need not wait.
    pub(crate) fn removal_recorded(&mut self, points: &[PointId]) {
        self.last_removal = None;
        for point in points {
            self.removed_by.remove(point);
            self.kept.remove(point);
        }
    }
}

/// Deletes expired points. The state checks each of them again.
pub(crate) fn delete_expired(
    mut points: Vec<PointId>,
    timers: &Timers,
    cx: &Context<'_>,
) -> Vec<Action> {
    let awaiting = timers.awaiting_copies(cx.state);
    points.retain(|point| !awaiting.contains(point));
    let delete = |batch: &[PointId]| {
        tracing::info!(points = batch.len(), "recovery points have expired");
        Action::propose(keep(RetentionChange::Delete {
            points: batch.iter().map(|point| (*point, cx.ids.cleanup_task())).collect(),
            by: RETENTION.to_owned(),
            why: "no rule of its group keeps it any more".to_owned(),
            mode: DeleteMode::Expired,
        }))
    };
    points.chunks(MAX_BATCH).map(delete).collect()
}

/// Starts the removal of deleted points that can no longer be undeleted, and of ways back that are as
/// old. Expired points wait while they `may_be_held` by a note that the leader has not read.
pub(crate) fn begin_removals(
    may_be_held: impl Fn(PointId) -> bool,
    timers: &Timers,
    sessions: &SessionController,
    locks: &LockController,
    cx: &Context<'_>,
) -> Vec<Action> {
    let (state, now_ms) = (cx.state, cx.now.unix_ms);
    if state.is_unconfirmed() {
        return Vec::new();
    }
    let delay_ms = millis(cx.settings.retention.delete_delay);
    let due = state.retention.deleted.iter().filter(|(id, deleted)| {
        timers.has_passed(deleted.at_ms, delay_ms)
            && state.may_remove(id, now_ms)
            && !(deleted.by == RETENTION && may_be_held(**id))
    });
    let due_ways_back = state.points.ways_back().filter(|point| {
        point.way_back.is_some_and(|mark| timers.has_passed(mark.since_ms, delay_ms))
            && state.may_end_way_back(point, now_ms)
    });

    let due = due.map(|(id, _)| *id).chain(due_ways_back.map(|point| point.id));
    let points = locks.unlocked(due.take(MAX_BATCH).collect(), sessions, cx);
    if points.is_empty() {
        return Vec::new();
    }
    vec![Action::propose(keep(RetentionChange::Remove { points }))]
}

pub(crate) fn keep(change: RetentionChange) -> Change {
    Change::Retention(Box::new(change))
}

/// When to repeat a scan of all points or locks that ran from `began` until `now`.
pub(crate) fn next_scan(began: Duration, now: Now) -> Duration {
    now.monotonic + MIN_SCAN_PAUSE.max(now.since(began) * SCAN_SHARE)
}
