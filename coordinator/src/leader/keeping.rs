//! Ends recovery points. Expired points are deleted, and points that were deleted long enough ago are
//! removed from the storage nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use outrider_control::alarm::Alarm;
use outrider_control::alarm_rules::retention;
use outrider_proto::ids::{DutyId, PointId, WriterId};
use outrider_proto::removal::Removal;
use outrider_proto::rpc;
use outrider_proto::seal::Sealer;
use outrider_raft::ProposeError;
use outrider_state::retention::{KeepingChange, Mode, RETENTION, Removing};
use outrider_state::{Change, State, levels};
use tokio_util::sync::CancellationToken;

use super::Leader;
use super::sessions::StorageSession;

const LOOK: Duration = Duration::from_millis(250);
/// Maximum number of points in one command, and of removal records in one message.
pub(super) const BATCH: usize = 500;
/// Longest pause between two searches for expired points.
const EXPIRE: Duration = Duration::from_secs(600);
/// Pause before storage nodes are asked again to remove points that they kept.
const AGAIN: Duration = Duration::from_secs(5);
/// Shortest pause between two scans of all points or locks.
const MIN_SCAN_PAUSE: Duration = Duration::from_millis(500);
/// Such scans take at most one part in this many of the time.
const SCAN_SHARE: u32 = 50;

/// When to repeat a scan of all points or locks that ran from `began` until `now`.
pub(super) fn next_scan(began: Duration, now: Duration) -> Duration {
    now + MIN_SCAN_PAUSE.max(now.saturating_sub(began) * SCAN_SHARE)
}

/// The leader's state of recovery points that are being removed.
#[derive(Debug, Default)]
pub(super) struct Ending {
    /// When the leader last searched for expired points.
    expired: Option<Duration>,
    /// When storage nodes were last asked to remove points.
    asked: Option<Duration>,
    /// For each point, the nodes that have removed it.
    removed: BTreeMap<PointId, BTreeSet<String>>,
    /// For each point, why a node keeps it.
    kept: BTreeMap<PointId, String>,
    /// Alarms about points that keep a former retention policy, and when to derive them again.
    alarms: Vec<Alarm>,
    next_review: Duration,
}

impl Leader {
    /// Ends recovery points and collects their space until the token is cancelled.
    pub(crate) async fn keep_points(&self, token: CancellationToken) {
        loop {
            tokio::select! {
                () = token.cancelled() => return,
                () = tokio::time::sleep(LOOK) => {}
            }
            let Some(term) = self.with_term(|leader_term| leader_term.term) else { continue };
            let ready = self.member.replica().read(|state| {
                state.members.level >= levels::KEEPING && !state.storage.layout.pgs.is_empty()
            });
            if !ready || self.keys().is_none() {
                continue;
            }
            let work = async {
                self.exchange_locks().await?;
                self.review_policies().await;
                if self.deletion_obstacle().is_some() {
                    return self.advance_collection(term).await;
                }
                // Nothing may expire by a wrong clock, or before forgotten locks are back.
                if self.clock_is_trusted() && !self.is_reading_locks() {
                    self.end_locks().await?;
                    self.expire().await?;
                    self.begin_removals().await?;
                }
                self.remove_roots().await?;
                self.advance_collection(term).await
            };
            tokio::select! {
                () = token.cancelled() => return,
                done = work => if let Err(error) = done {
                    tracing::debug!(%error, "looking after recovery points was interrupted");
                },
            }
        }
    }

    /// Derives the alarms about points that keep a former retention policy.
    async fn review_policies(&self) {
        let began = self.member.clock().monotonic();
        if self.with_term(|term| began >= term.ending.next_review) != Some(true) {
            return;
        }
        let state = self.member.replica().read(State::clone);
        let now_ms = self.member.clock().unix_millis();
        let found = tokio::task::spawn_blocking(move || retention::seen(&state, now_ms)).await;
        let Ok(alarms) = found else { return };
        let next = next_scan(began, self.member.clock().monotonic());
        self.with_term(|term| (term.ending.alarms, term.ending.next_review) = (alarms, next));
    }

    pub(super) fn retention_alarms(&self) -> Vec<Alarm> {
        self.with_term(|term| term.ending.alarms.clone()).unwrap_or_default()
    }

    /// Deletes the points that no rule keeps.
    async fn expire(&self) -> Result<(), ProposeError> {
        let now = self.member.clock().monotonic();
        let every = self.settings.retention.collect_every.min(EXPIRE);
        let due = self.with_term(|term| {
            let last = &mut term.ending.expired;
            let due = last.is_none_or(|last| now.saturating_sub(last) >= every);
            if due {
                *last = Some(now);
            }
            due
        });
        let has_rules = self
            .member
            .replica()
            .read(|state| !state.keeping.rules.is_empty() && !state.is_unconfirmed());
        if due != Some(true) || !has_rules {
            return Ok(());
        }
        // Cloning the state is cheap, and the search takes long in a large fabric.
        let state = self.member.replica().read(State::clone);
        let now_ms = self.member.clock().unix_millis();
        let found = tokio::task::spawn_blocking(move || state.expired(now_ms)).await;
        let Ok(points) = found else { return Ok(()) };
        for part in points.chunks(BATCH) {
            tracing::info!(points = part.len(), "recovery points have expired");
            let change = KeepingChange::Delete {
                points: part.iter().map(|point| (*point, DutyId::random())).collect(),
                by: RETENTION.to_owned(),
                why: "no rule of its group keeps it any more".to_owned(),
                mode: Mode::Expired,
            };
            self.propose(Change::Keep(Box::new(change))).await?;
        }
        Ok(())
    }

    /// Starts the removal of deleted points that can no longer be undeleted.
    async fn begin_removals(&self) -> Result<(), ProposeError> {
        let delay = u64::try_from(self.settings.retention.delete_delay.as_millis());
        let delay = delay.unwrap_or(u64::MAX);
        let now_ms = self.member.clock().unix_millis();
        let points: Vec<PointId> = self.member.replica().read(|state| {
            if state.is_unconfirmed() {
                return Vec::new();
            }
            let over = state.keeping.deleted.iter().filter(|(id, deleted)| {
                deleted.at_ms.saturating_add(delay) <= now_ms && state.may_remove(id, now_ms)
            });
            over.map(|(id, _)| *id).take(BATCH).collect()
        });
        let points = self.unlocked_on_storage(points);
        if !points.is_empty() {
            self.propose(Change::Keep(Box::new(KeepingChange::Remove { points }))).await?;
        }
        Ok(())
    }

    /// Asks storage nodes to remove root records, and drops points that all nodes have removed.
    async fn remove_roots(&self) -> Result<(), ProposeError> {
        let (removing, nodes) = self.member.replica().read(|state| {
            let removing = state.keeping.removing.iter().take(BATCH);
            let removing: Vec<(PointId, Removing)> =
                removing.map(|(id, removing)| (*id, removing.clone())).collect();
            (removing, state.storage.layout.nodes.clone())
        });
        if removing.is_empty() {
            return Ok(());
        }
        let now = self.member.clock().monotonic();
        let (gone, ask) = self
            .with_term(|term| {
                let ending = &mut term.ending;
                let everywhere = |id: &PointId| {
                    let by = ending.removed.get(id);
                    by.is_some_and(|by| nodes.iter().all(|node| by.contains(node)))
                };
                let gone: Vec<PointId> =
                    removing.iter().map(|(id, _)| *id).filter(everywhere).collect();
                let ready = term.collecting.is_idle()
                    && nodes
                        .iter()
                        .all(|node| term.storage.get(node).is_some_and(|node| node.collects > 0));
                let due = ending.asked.is_none_or(|asked| now.saturating_sub(asked) >= AGAIN);
                (gone, ready && due)
            })
            .unwrap_or_default();
        if !gone.is_empty() {
            let awaited = removing.iter().any(|(id, r)| !r.expired && gone.contains(id));
            let points = gone.clone();
            self.propose(Change::Keep(Box::new(KeepingChange::Removed { points }))).await?;
            self.with_term(|term| {
                term.collecting.wanted = true;
                term.collecting.awaited |= awaited;
                term.ending.asked = None;
                for point in &gone {
                    term.ending.removed.remove(point);
                    term.ending.kept.remove(point);
                }
            });
            return Ok(());
        }
        let Some(keys) = self.keys().filter(|_| ask) else { return Ok(()) };
        let writer =
            WriterId::of(self.settings.fabric, &format!("coordinator-{}", self.settings.id));
        let sealer = Sealer::new(Arc::clone(&keys.first().keys), writer);
        let mut records = Vec::with_capacity(removing.len());
        // A removal record is final, so no node gets one while another node would refuse it.
        let unlocked = self.unlocked_on_storage(removing.iter().map(|(id, _)| *id).collect());
        if unlocked.is_empty() {
            return Ok(());
        }
        for (point, Removing { at_ms, .. }) in removing {
            if !unlocked.contains(&point) {
                continue;
            }
            match (Removal { point, removed_unix_ms: at_ms }).seal(&sealer) {
                Ok(record) => records.push((point, record.bytes().to_vec())),
                Err(error) => tracing::error!(%error, "a removal record cannot be sealed"),
            }
        }
        self.with_term(|term| {
            term.ending.asked = Some(now);
            for name in &nodes {
                let Some(node) = term.storage.get(name) else { continue };
                let lacks = |point: &PointId| {
                    term.ending.removed.get(point).is_none_or(|by| !by.contains(name))
                };
                let records = records.iter().filter(|(point, _)| lacks(point));
                let records = records.map(|(_, record)| record.clone()).collect();
                let what = Some(rpc::storage_down::What::Remove(rpc::RemoveRoots { records }));
                // A full queue means that the node is not reading. It is asked again.
                let _ = node.down.try_send(Ok(rpc::StorageDown { what }));
            }
        });
        Ok(())
    }

    /// Records which points a storage node has removed.
    pub(crate) fn roots_removed(&self, session: &StorageSession, answer: &rpc::RemovedRoots) {
        let now = self.member.clock().monotonic();
        self.with_term(|term| {
            for point in answer.point_ids.iter().filter_map(|id| id.parse().ok()) {
                term.ending.removed.entry(point).or_default().insert(session.name.clone());
                term.ending.kept.remove(&point);
            }
            for kept in &answer.kept {
                if let Some(lock) = &kept.lock {
                    term.locks.record(&session.name, lock, now);
                }
                if let Ok(point) = kept.point_id.parse() {
                    let why = format!("{}: {}", session.name, kept.why);
                    term.ending.kept.insert(point, why);
                }
            }
        });
    }

    /// For each point to be removed, why a storage node still keeps it.
    pub(crate) fn kept_by_storage(&self) -> BTreeMap<PointId, String> {
        self.with_term(|term| term.ending.kept.clone()).unwrap_or_default()
    }

    /// Storage nodes of the layout whose release does not support locks and removal.
    pub(crate) fn old_storage(&self) -> Vec<String> {
        let nodes = self.member.replica().read(|state| state.storage.layout.nodes.clone());
        self.with_term(|term| {
            let old = |name: &String| term.storage.get(name).is_some_and(|node| node.collects == 0);
            nodes.into_iter().filter(old).collect()
        })
        .unwrap_or_default()
    }
}
