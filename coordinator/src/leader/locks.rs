//! Keeps the locks in the state and on the storage nodes in step.
//!
//! A node that attaches first lists its locks. The state adopts those that it lacks, and the node gets
//! the remaining time of all others. A lock ends, and a point's removal begins, only while all nodes of
//! the layout are attached and none of them enforces the lock.

mod ledger;

use std::collections::BTreeMap;
use std::time::Duration;

pub(super) use ledger::Ledger;
use outrider_proto::ids::PointId;
use outrider_proto::rpc;
use outrider_proto::rpc::storage_down::What;
use outrider_raft::ProposeError;
use outrider_state::retention::KeepingChange;
use outrider_state::retention::locks::FoundLock;
use outrider_state::{Change, levels};

use super::keeping::{BATCH, next_scan};
use super::sessions::{Storage, StorageSession};
use super::{Leader, LeaderTerm};

/// How long a new leader waits for all storage nodes to list their locks before it judges points.
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the locks for a node that has just attached wait for the lists of the other nodes and for a
/// comparison of clocks, which make the remaining times exact.
const FIRST_PUSH_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The exchange of locks with one attached storage node.
#[derive(Debug)]
pub(super) struct Exchange {
    /// Whether the node's release reports locks. If not, only the wall clock tells when they end.
    reports: bool,
    /// When the node was asked for its list, by the leader's monotonic clock.
    asked: Option<Duration>,
    listed: bool,
    /// The last revision that was sent to the node, and the last one that it has answered.
    sent: Option<u64>,
    answered: Option<u64>,
    /// Whether it got all locks while the list of another node was missing.
    provisional: bool,
}

impl Exchange {
    pub(super) fn new(reports: bool) -> Self {
        Self {
            reports,
            asked: None,
            listed: !reports,
            sent: None,
            answered: None,
            provisional: false,
        }
    }
}

impl LeaderTerm {
    /// Whether all these nodes are attached and have listed their locks.
    fn all_listed(&self, nodes: &[String]) -> bool {
        nodes.iter().all(|name| self.storage.get(name).is_some_and(|node| node.locks.listed))
    }
}

impl Leader {
    /// Reads locks back from the storage nodes, and sends them those that they lack.
    pub(super) async fn exchange_locks(&self) -> Result<(), ProposeError> {
        self.ask_for_locks();
        self.push_locks();
        self.adopt_locks().await
    }

    fn ask_for_locks(&self) {
        let now = self.member.clock().monotonic();
        let takeover = self.member.replica().read(|state| state.backups.taken_over_ms);
        self.with_term(|term| {
            // A state that was taken over from storage has other locks and revisions.
            if std::mem::replace(&mut term.locks.takeover, takeover) != takeover {
                for node in term.storage.values_mut() {
                    node.locks = Exchange::new(node.locks.reports);
                }
            }
            for node in term.storage.values_mut().filter(|node| node.locks.asked.is_none()) {
                if !node.locks.reports || send(node, What::ListLocks(rpc::ListLocks {})) {
                    node.locks.asked = Some(now);
                }
            }
        });
    }

    /// Records the locks that a storage node enforces.
    pub(crate) fn locks_reported(&self, session: &StorageSession, report: &rpc::LockReport) {
        let now = self.member.clock().monotonic();
        self.with_term(|term| {
            for lock in &report.locks {
                term.locks.record(&session.name, lock, now);
            }
            let node = term.storage.get_mut(&session.name);
            if let Some(node) = node.filter(|node| node.number() == session.number) {
                node.locks.listed |= report.ends_list;
                node.locks.answered = report.ends_revision.or(node.locks.answered);
            }
        });
    }

    /// Records reported locks that the state lacks.
    async fn adopt_locks(&self) -> Result<(), ProposeError> {
        let replica = self.member.replica();
        if replica.read(|state| state.members.level) < levels::RETENTION {
            return Ok(());
        }
        let now = self.member.clock().monotonic();
        let mut locks = self.with_term(|term| term.locks.check(now)).unwrap_or_default();
        replica.read(|state| locks.retain(|found| state.lacks_lock(found)));
        let adopted = self.propose_locks(&locks).await;
        let unlisted =
            replica.read(|state| locks.iter().any(|l| !state.points.contains_key(&l.point)));
        self.with_term(|term| {
            term.locks.unlisted |= unlisted;
            term.locks.checked(locks.iter().filter(|_| adopted.is_err()).map(|lock| lock.point));
        });
        adopted
    }

    async fn propose_locks(&self, locks: &[FoundLock]) -> Result<(), ProposeError> {
        for part in locks.chunks(BATCH) {
            let deleted = self.member.replica().read(|state| {
                part.iter().filter(|lock| state.keeping.has_ended(&lock.point)).count()
            });
            let change = KeepingChange::AdoptLocks { locks: part.to_vec() };
            self.propose(Change::Keep(Box::new(change))).await?;
            tracing::warn!(
                locks = part.len(),
                undeleted = deleted,
                "locks that the coordinators lacked were read back from storage"
            );
            if deleted > 0 {
                // Offline restores list the points of the newest state backup. This only requests one.
                let _ = self.back_up_state(Duration::ZERO).await;
            }
        }
        Ok(())
    }

    /// Whether locks were adopted for points that the catalogue lacks, since the last call.
    pub(crate) fn take_unlisted_locks(&self) -> bool {
        self.with_term(|term| std::mem::take(&mut term.locks.unlisted)).unwrap_or(false)
    }

    /// Sends all locks to storage nodes that have just attached, and new ones to the others.
    fn push_locks(&self) {
        let (locks, revision, nodes) = self.member.replica().read(|state| {
            let keeping = &state.keeping;
            (keeping.locks.clone(), keeping.locks_revision, state.storage.layout.nodes.clone())
        });
        if revision == 0 {
            return;
        }
        let (now, trusted) = (self.member.clock().monotonic(), self.clock_is_trusted());
        let now_ms = self.cautious_now_ms();
        self.with_term(|term| {
            let complete = term.all_listed(&nodes);
            // Most nodes have the same revision, and get the same message.
            let mut messages: BTreeMap<Option<u64>, Vec<rpc::PointLock>> = BTreeMap::new();
            for node in term.storage.values_mut().filter(|n| n.collects > 0 && n.locks.listed) {
                let since = node.locks.sent.filter(|_| !(complete && node.locks.provisional));
                let waited = node.locks.asked.is_some_and(|at| now >= at + FIRST_PUSH_TIMEOUT);
                if since == Some(revision) || since.is_none() && !(complete && trusted || waited) {
                    continue;
                }
                let new = messages.entry(since).or_insert_with(|| {
                    let new = locks.iter().filter(|(_, l)| since.is_none_or(|s| l.revision > s));
                    let new = new.map(|(point, lock)| rpc::PointLock {
                        point_id: point.to_string(),
                        until_unix_ms: lock.until_ms,
                        duration_ms: term.locks.remaining_ms(point, lock, now, now_ms),
                    });
                    new.filter(|lock| lock.duration_ms > 0).collect()
                });
                let report = node.locks.reports;
                if send(node, What::Locks(rpc::PointLocks { revision, locks: new.clone(), report }))
                {
                    node.locks.sent = Some(revision);
                    if since.is_none() {
                        node.locks.provisional = !complete;
                    }
                    if !report {
                        node.locks.answered = Some(revision);
                    }
                }
            }
        });
    }

    /// Ends the locks that have expired by the wall clock and on all storage nodes.
    pub(super) async fn end_locks(&self) -> Result<(), ProposeError> {
        let (now, now_ms) = (self.member.clock().monotonic(), self.member.clock().unix_millis());
        if self.with_term(|term| now >= term.locks.next_scan) != Some(true) {
            return Ok(());
        }
        let (locks, nodes, level) = self.member.replica().read(|state| {
            (state.keeping.locks.clone(), state.storage.layout.nodes.clone(), state.members.level)
        });
        let mut due: Vec<_> = locks.iter().filter(|(_, lock)| lock.until_ms <= now_ms).collect();
        let ended = self.with_term(|term| {
            // `None` if a node is away, or has not answered yet.
            let answered = nodes.iter().map(|name| term.storage.get(name)?.locks.answered).min();
            let answered = answered.flatten().filter(|_| level >= levels::RETENTION);
            due.retain(|(point, lock)| {
                answered.is_some_and(|answered| lock.revision <= answered)
                    && term.locks.left_ms(point, now) == 0
            });
            term.locks.prune(now, |point| locks.contains_key(point));
            term.locks.next_scan = next_scan(now, self.member.clock().monotonic());
            due.iter().map(|(point, lock)| (**point, lock.until_ms)).collect::<Vec<_>>()
        });
        for part in ended.unwrap_or_default().chunks(BATCH) {
            let change = KeepingChange::EndLocks { locks: part.to_vec() };
            self.propose(Change::Keep(Box::new(change))).await?;
            tracing::info!(locks = part.len(), "locks have expired on all storage nodes");
        }
        Ok(())
    }

    /// Those of the points of which all storage nodes have confirmed that they enforce no lock.
    pub(super) fn unlocked_on_storage(&self, mut points: Vec<PointId>) -> Vec<PointId> {
        let nodes = self.member.replica().read(|state| state.storage.layout.nodes.clone());
        let now = self.member.clock().monotonic();
        let unlocked = self.with_term(|term| {
            let complete = term.all_listed(&nodes);
            points.retain(|point| complete && term.locks.left_ms(point, now) == 0);
            points
        });
        unlocked.unwrap_or_default()
    }

    /// Whether this leader is new, and its state may still lack locks that storage nodes enforce.
    pub(super) fn is_reading_locks(&self) -> bool {
        let (nodes, level) = self
            .member
            .replica()
            .read(|state| (state.storage.layout.nodes.clone(), state.members.level));
        let now = self.member.clock().monotonic();
        let reading = self.with_term(|term| {
            now < term.began + READ_BACK_TIMEOUT
                && !(term.all_listed(&nodes) && term.locks.is_settled())
        });
        level >= levels::RETENTION && reading.unwrap_or_else(|| self.member.leads().is_some())
    }

    /// Waits until a new leader has read the locks back, for a few seconds at most.
    pub(crate) async fn locks_read_back(&self) {
        let read = async {
            while self.is_reading_locks() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(READ_BACK_TIMEOUT, read).await;
    }

    /// Remaining times of the locks that storage nodes enforce beyond their expiry time, milliseconds.
    pub(crate) fn overdue_locks(&self) -> BTreeMap<PointId, u64> {
        let (now, now_ms) = (self.member.clock().monotonic(), self.member.clock().unix_millis());
        self.with_term(|term| term.locks.overdue(now, now_ms)).unwrap_or_default()
    }

    /// The storage nodes of the layout that have stored all locks up to `revision`, and those that have
    /// not yet.
    pub(crate) fn enforced(&self, revision: u64) -> (Vec<String>, Vec<String>) {
        let nodes = self.member.replica().read(|state| state.storage.layout.nodes.clone());
        self.with_term(|term| {
            let enforces = |name: &String| {
                term.storage.get(name).is_some_and(|node| {
                    node.locks.answered >= Some(revision)
                        && node.status().is_some_and(|status| status.locks_revision >= revision)
                })
            };
            nodes.into_iter().partition(enforces)
        })
        .unwrap_or_default()
    }
}

/// False if the queue is full, because the node is not reading. The caller tries again.
fn send(node: &Storage, what: What) -> bool {
    node.down.try_send(Ok(rpc::StorageDown { what: Some(what) })).is_ok()
}
