//! Keeps the locks in the state and on the storage nodes in step.
//!
//! A node that attaches first lists its locks. The state adopts those that it lacks, and the node gets
//! the remaining time of all others. A lock ends, and a point's removal begins, only while all nodes of
//! the layout are attached and none of them enforces the lock.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_proto::ids::PointId;
use outrider_proto::rpc::storage_down::What;
use outrider_proto::rpc::{self};
use outrider_state::State;
use outrider_state::retention::RetentionChange;
use outrider_state::retention::locks::PointLock;

use super::ledger::LockLedger;
use super::{MAX_BATCH, keep, next_scan};
use crate::action::{Action, FollowUp, Scan};
use crate::clocks::ClockComparison;
use crate::context::Context;
use crate::ids::SessionId;
use crate::sessions::{PerSession, SessionController, StorageSession};
use crate::time::Now;

/// How long a new leader waits for all storage nodes to list their locks before it judges points.
pub const LOCK_READ_BACK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the locks for a node that has just attached wait for the lists of the other nodes and for a
/// comparison of clocks, which make the remaining times exact.
const FIRST_PUSH_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct LockController {
    ledger: LockLedger,
    exchanges: PerSession<LockExchange>,
    /// When the state that reports are compared with last took over a state backup.
    takeover_ms: Option<u64>,
    /// The points whose locks are being written to the state.
    adopting: Vec<PointId>,
    /// Whether a lock was adopted for a point that the catalogue lacks.
    pub(crate) adopted_unlisted: bool,
    /// When to search for expired locks again.
    next_scan: Duration,
}

/// The exchange of locks with one attached storage node.
#[derive(Debug, Default)]
struct LockExchange {
    /// When the node was asked for its list.
    asked: Option<Duration>,
    listed: bool,
    /// The last revision that was sent to the node, and the last one that it has answered.
    sent: Option<u64>,
    answered: Option<u64>,
    /// Whether it got all locks while the list of another node was missing.
    provisional: bool,
}

impl LockController {
    /// Asks storage nodes that have just attached for their locks.
    pub(crate) fn request_lists(
        &mut self,
        sessions: &SessionController,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        // A state that was taken over from storage has other locks and revisions.
        let takeover_ms = cx.state.state_backups.taken_over_ms;
        if std::mem::replace(&mut self.takeover_ms, takeover_ms) != takeover_ms {
            self.exchanges = PerSession::default();
        }
        let mut actions = Vec::new();
        for node in sessions.storage_nodes() {
            let asked = &mut self.exchanges.entry(&node.id).asked;
            if asked.is_none() {
                actions.push(Action::to_storage(&node.id.name, What::ListLocks(rpc::ListLocks {})));
            }
            asked.get_or_insert(cx.now.monotonic);
        }
        actions
    }

    /// Sends all locks to storage nodes that have just attached, and new ones to the others.
    pub(crate) fn push(
        &mut self,
        sessions: &SessionController,
        clocks: &ClockComparison,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        let (locks, revision) = (&cx.state.retention.locks, cx.state.retention.locks_revision);
        if revision == 0 {
            return Vec::new();
        }
        let (complete, now_ms) = (self.all_listed(sessions, cx.state), clocks.cautious_now_ms());
        let is_exact = complete && clocks.is_trusted();
        // Most nodes have the same revision, and get the same message.
        let mut messages: BTreeMap<Option<u64>, Vec<rpc::PointLock>> = BTreeMap::new();
        let mut actions = Vec::new();
        for node in sessions.storage_nodes() {
            if !self.has_listed(node) {
                continue;
            }
            let exchange = self.exchanges.entry(&node.id);
            let since = exchange.sent.filter(|_| !(complete && exchange.provisional));
            let waited = exchange.asked.is_some_and(|at| cx.now.since(at) >= FIRST_PUSH_TIMEOUT);
            if since == Some(revision) || since.is_none() && !(is_exact || waited) {
                continue;
            }
            let new = messages.entry(since).or_insert_with(|| {
                let new = locks.iter().filter(|(_, l)| since.is_none_or(|s| l.revision > s));
                let new = new.map(|(point, lock)| rpc::PointLock {
                    point_id: point.to_string(),
                    until_unix_ms: lock.until_ms,
                    duration_ms: self.ledger.remaining_ms(point, lock, cx.now.monotonic, now_ms),
                });
                new.filter(|lock| lock.duration_ms > 0).collect()
            });
            let message = rpc::PointLocks { revision, locks: new.clone(), report: true };
            actions.push(Action::to_storage(&node.id.name, What::Locks(message)));
            exchange.sent = Some(revision);
            if since.is_none() {
                exchange.provisional = !complete;
            }
        }
        actions
    }

    /// Records locks that a storage node enforces. They count even if its session has ended.
    pub(crate) fn record<'a>(
        &mut self,
        node: &str,
        locks: impl IntoIterator<Item = &'a rpc::PointLock>,
        now: Now,
    ) {
        for lock in locks {
            self.ledger.record(node, lock, now.monotonic);
        }
    }

    /// Records which list or revision a report of a current session completes.
    pub(crate) fn report_received(&mut self, id: &SessionId, report: &rpc::LockReport) {
        let exchange = self.exchanges.entry(id);
        exchange.listed |= report.ends_list;
        exchange.answered = report.ends_revision.or(exchange.answered);
    }

    /// Writes reported locks that the state lacks to it.
    pub(crate) fn adopt(&mut self, cx: &Context<'_>) -> Vec<Action> {
        let mut locks = self.ledger.check(cx.now.monotonic);
        locks.retain(|found| cx.state.lacks_lock(found));
        self.adopting = locks.iter().map(|lock| lock.point).collect();
        if locks.is_empty() {
            self.end_adoption(true, cx.state);
        }
        let batches = locks.len().div_ceil(MAX_BATCH);
        let adopt = locks.chunks(MAX_BATCH).zip(1..).map(|(batch, number)| {
            let undeleted = batch.iter().filter(|l| cx.state.retention.has_ended(&l.point)).count();
            Action::propose_then(
                keep(RetentionChange::AdoptLocks { locks: batch.to_vec() }),
                FollowUp::LocksAdopted {
                    locks: batch.len(),
                    undeleted,
                    is_last: number == batches,
                },
            )
        });
        adopt.collect()
    }

    /// Ends what [`Self::adopt`] began. After a failure, all of its locks are compared again.
    pub(crate) fn end_adoption(&mut self, succeeded: bool, state: &State) {
        let points = std::mem::take(&mut self.adopting);
        self.adopted_unlisted |= points.iter().any(|point| !state.points.contains_key(point));
        self.ledger.checked(points.into_iter().filter(|_| !succeeded));
    }

    pub(crate) fn search_expired(&self, now: Now) -> Vec<Action> {
        let scan = Scan::ExpiredLocks { began: now.monotonic, now_ms: now.unix_ms };
        Vec::from_iter((now.monotonic >= self.next_scan).then_some(Action::Scan(scan)))
    }

    /// Ends those of the locks that expired by the wall clock that have also run out on all storage
    /// nodes.
    pub(crate) fn end(
        &mut self,
        mut expired: Vec<(PointId, PointLock)>,
        began: Duration,
        sessions: &SessionController,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        let nodes = cx.state.storage.confirming_nodes();
        // `None` if a node is offline, or has not answered yet.
        let answered =
            nodes.iter().map(|name| self.answered(sessions.storage_node(name)?)).min().flatten();
        expired.retain(|(point, lock)| {
            answered.is_some_and(|answered| lock.revision <= answered)
                && self.ledger.left_ms(point, cx.now.monotonic) == 0
        });
        self.ledger.prune(cx.now.monotonic, |point| cx.state.retention.locks.contains_key(point));
        self.next_scan = next_scan(began, cx.now);
        let end = expired.chunks(MAX_BATCH).map(|batch| {
            let locks = batch.iter().map(|(point, lock)| (*point, lock.until_ms)).collect();
            let follow_up = FollowUp::LocksEnded { locks: batch.len() };
            Action::propose_then(keep(RetentionChange::EndLocks { locks }), follow_up)
        });
        end.collect()
    }

    /// Those of the points of which all storage nodes have confirmed that they enforce no lock.
    pub(super) fn unlocked(
        &self,
        mut points: Vec<PointId>,
        sessions: &SessionController,
        cx: &Context<'_>,
    ) -> Vec<PointId> {
        let complete = self.all_listed(sessions, cx.state);
        points.retain(|point| complete && self.ledger.left_ms(point, cx.now.monotonic) == 0);
        points
    }

    /// Whether the leader is new, and its state may still lack locks that storage nodes enforce.
    pub(crate) fn is_reading_back(
        &self,
        term_age: Duration,
        sessions: &SessionController,
        state: &State,
    ) -> bool {
        term_age < LOCK_READ_BACK_TIMEOUT
            && !(self.all_listed(sessions, state) && self.ledger.is_settled())
    }

    /// Remaining times of the locks that storage nodes enforce beyond their expiry time, milliseconds.
    pub(crate) fn overdue(&self, now: Now) -> BTreeMap<PointId, u64> {
        self.ledger.overdue(now.monotonic, now.unix_ms)
    }

    /// Whether a node has stored all locks up to `revision`.
    pub(crate) fn enforces(&self, node: &StorageSession, revision: u64) -> bool {
        self.answered(node) >= Some(revision)
            && node.status.as_ref().is_some_and(|status| status.locks_revision >= revision)
    }

    fn answered(&self, node: &StorageSession) -> Option<u64> {
        self.exchanges.get(&node.id)?.answered
    }

    fn has_listed(&self, node: &StorageSession) -> bool {
        self.exchanges.get(&node.id).is_some_and(|exchange| exchange.listed)
    }

    /// Whether all nodes of the layout are attached and have listed their locks.
    fn all_listed(&self, sessions: &SessionController, state: &State) -> bool {
        let listed =
            |name: &String| sessions.storage_node(name).is_some_and(|n| self.has_listed(n));
        state.storage.confirming_nodes().iter().all(listed)
    }
}

/// The locks whose expiry time has passed by the wall clock.
pub(crate) fn expired(state: &State, now_ms: u64) -> Vec<(PointId, PointLock)> {
    let expired = state.retention.locks.iter().filter(|(_, lock)| lock.until_ms <= now_ms);
    let runs = state.retention.superseded.iter().filter(|(_, until_ms)| **until_ms <= now_ms);
    let runs = runs.map(|(&point, &until_ms)| {
        (point, PointLock { by: String::new(), at_ms: 0, until_ms, revision: 0 })
    });
    expired.map(|(point, lock)| (*point, lock.clone())).chain(runs).collect()
}
