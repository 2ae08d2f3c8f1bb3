//! Restores missing points automatically: the leader compares its catalogue with the root records
//! on the storage nodes.
//!
//! Points are missing from the catalogue if the leader was set back in time, or if the catalogue
//! was recovered while a storage node was away. Their data is still on the storage nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use outrider_control::alarm::{Alarm, AlarmCode};
use outrider_control::gc::RootSearch;
use outrider_process::causes::with_causes;
use outrider_proto::ids::{JobId, LeaseEpoch, PointId, WriterId};
use outrider_proto::layout::StorageNode;
use outrider_proto::record::Record;
use outrider_proto::root::Root;
use outrider_proto::seal::Sealer;
use outrider_raft::ProposeError;
use outrider_state::Change;
use outrider_state::access::keys::WrappedKeys;
use outrider_state::coordinators::recovery::RecoveryChange;
use outrider_state::retention::{RetentionChange, moment};
use outrider_storage_client::{JobAccess, JobTicket, Limits, StoreClient};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::points::{RootKeys, from_root};
use crate::identity::keys::KeyRing;
use crate::leader::Leader;
use crate::state_backups::nodes::{RootDifferences, StorageConnections};

/// Interval between two comparisons under one leader.
const COMPARE_INTERVAL: Duration = Duration::from_secs(3600);
/// Pause after a comparison that could not be completed.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The name under which this task reports alarms.
const ALARM_SOURCE: &str = "root records";
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The task that compares the catalogue while this member leads.
pub(crate) struct UnlistedPointFinder {
    pub(crate) leader: Arc<Leader>,
}

impl UnlistedPointFinder {
    /// Runs until the token is cancelled.
    pub(crate) async fn run(self, token: CancellationToken) {
        let work = async {
            let mut compared = None;
            let mut due = Duration::ZERO;
            // Root records that do not belong to points and never will.
            let mut rejected = BTreeSet::new();
            loop {
                let (member, now) =
                    (self.leader.member(), self.leader.member().clock().monotonic());
                let leads = member.leads();
                if self.leader.tell(|c, _| c.take_unlisted_locks()) {
                    due = now;
                }
                if leads.is_none() {
                    self.leader.board.set(ALARM_SOURCE, Vec::new());
                }
                // Each of these may change which root records can be read, or their data.
                let view = leads.map(|term| {
                    let attachments = self.leader.state_backups(|backups, _| backups.attachments());
                    let lost_roots = self.leader.ask(|controllers, _| controllers.lost_roots());
                    member.replica().read(|state| {
                        (
                            term,
                            attachments,
                            lost_roots,
                            state.storage.layout.epoch,
                            state.state_backups.taken_over_ms,
                        )
                    })
                });
                if view.is_some() && (view != compared || now >= due) && self.is_ready() {
                    let pause = match self.compare(&mut rejected).await {
                        Ok(true) => COMPARE_INTERVAL,
                        Ok(false) => RETRY_INTERVAL,
                        Err(error) => {
                            tracing::debug!(%error, "points from root records were not recorded");
                            RETRY_INTERVAL
                        }
                    };
                    (compared, due) = (view, member.clock().monotonic() + pause);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = token.cancelled() => {}
            () = work => {}
        }
    }

    /// Whether keys and a layout exist, and a storage node is attached.
    fn is_ready(&self) -> bool {
        let layout = self.leader.layout();
        self.leader.keys().is_some()
            && !self.leader.settings().state_backup_interval.is_zero()
            && !self.leader.ask(|_, cx| outrider_control::admission::is_contested(cx))
            && !layout.pgs.is_empty()
            && layout.nodes.iter().any(|node| node.online)
    }

    /// Removes root records that are left on nodes of the layout. These copy removal records only from
    /// each other, and the only one may be on a drained node.
    async fn finish_removals(
        &self,
        roots: Vec<(PointId, Record)>,
        holders: &BTreeMap<PointId, BTreeSet<String>>,
    ) -> Result<(), ProposeError> {
        let replica = self.leader.member().replica();
        let layout = self.leader.layout();
        let is_left = |id| holders[id].iter().any(|node| layout.node(node).is_some());
        let roots = roots.iter().filter(|(id, _)| is_left(id)).filter_map(|(id, record)| {
            Root::decode(record.clear()).ok().filter(|root| root.point == *id)
        });
        for root in roots {
            let change = replica.read(|state| RetentionChange::remove_lost(&root, state));
            self.leader.propose(Change::Retention(Box::new(change))).await?;
        }
        Ok(())
    }

    /// Drops the points that the nodes of the layout have removed. Only a state that was set back still lists
    /// them, or could undelete them. Returns `false` if some of these nodes have yet to copy a removal record.
    async fn forget_removed(
        &self,
        mut points: Vec<PointId>,
        holders: &BTreeMap<PointId, BTreeSet<String>>,
    ) -> Result<bool, ProposeError> {
        let is_settled = self.leader.member().replica().read(|state| {
            let is_stored = |id: &PointId| {
                state.points.contains_key(id) || state.retention.deleted.contains_key(id)
            };
            let (pending, drained): (Vec<_>, Vec<_>) = holders
                .iter()
                .filter(|(id, _)| is_stored(id) && !state.retention.locks.contains_key(*id))
                .partition(|(_, nodes)| {
                    state.storage.layout.nodes.iter().any(|node| nodes.contains(node))
                });
            points.retain(is_stored);
            points.extend(drained.into_iter().map(|(id, _)| *id));
            pending.is_empty()
        });
        if !points.is_empty() {
            tracing::warn!(
                points = points.len(),
                "the catalogue listed recovery points that had been removed"
            );
            let change = RetentionChange::Removed { points };
            self.leader.propose(Change::Retention(Box::new(change))).await?;
        }
        Ok(is_settled)
    }

    /// Compares once. Returns whether every root record could be judged.
    async fn compare(&self, rejected: &mut BTreeSet<PointId>) -> Result<bool, ProposeError> {
        let replica = self.leader.member().replica();
        let Some(keys) = self.leader.keys().cloned() else { return Ok(false) };
        let attachments = self.leader.state_backups(|backups, _| backups.attachments());
        let all: Vec<StorageNode> =
            replica.read(|state| state.storage.nodes.values().cloned().collect());
        let mut nodes = StorageConnections::connect(&*self.leader.transport, &all).await;
        let mut whole = nodes.failures.is_empty();
        let listed = |id: &PointId| replica.read(|state| state.points.contains_key(id));
        let known = |id: &PointId| {
            rejected.contains(id)
                || listed(id)
                || replica.read(|state| state.retention.has_ended(id))
        };
        let roots = nodes.unknown_roots(known).await;
        whole &= nodes.failures.is_empty();
        let silent = all.into_iter().map(|node| node.name);
        let silent = silent.filter(|name| !nodes.listed_roots.contains(name)).collect();
        let mut search = RootSearch { attachments, silent, ..RootSearch::default() };
        nodes.close();
        let roots = match roots {
            Ok(RootDifferences {
                mut unknown,
                partly_removed,
                holders,
                removed,
                removal_records,
                unread,
            }) => {
                whole &= unread.is_empty();
                search.unreadable = unread;
                // The nodes that enforce a lock have kept the point.
                let locked = |id: &PointId| replica.read(|s| s.retention.locks.contains_key(id));
                let (kept, unfinished): (Vec<_>, _) =
                    partly_removed.into_iter().partition(|(id, _)| locked(id));
                unknown.extend(kept);
                self.finish_removals(unfinished, &holders).await?;
                search.removed = removal_records.into_iter().filter(|id| !locked(id)).collect();
                if whole {
                    whole = self.forget_removed(removed, &holders).await?;
                }
                unknown
            }
            Err(error) => {
                tracing::debug!(%error, "root records were not compared");
                self.leader.tell(|c, _| c.protect_unlisted(search));
                return Ok(false);
            }
        };
        let stored = replica.read(|state| state.keys.clone());
        let (mut roots, keyless): (BTreeMap<_, _>, BTreeMap<_, _>) =
            roots.into_iter().partition(|(_, record)| decrypts(&keys, stored.as_ref(), record));
        // A node that does not answer may be the one that holds such records.
        if whole || !keyless.is_empty() {
            self.leader.board.set(ALARM_SOURCE, keys_missing(&keyless).into_iter().collect());
        }
        // A running job will report its commit itself. A job that ended without a commit made no
        // point.
        roots.retain(|id, record| {
            let Ok(root) = Root::decode(record.clear()) else { return false };
            let may_be_point =
                replica.read(|state| state.may_be_of(root.job, *id, root.taken_unix_ms));
            if may_be_point {
                search.unlisted.push(root);
            } else if root.point == *id && replica.read(|state| state.is_uncommitted(&root)) {
                search.uncommitted.push(root);
            }
            may_be_point
        });
        self.leader.tell(|c, _| c.protect_unlisted(search));
        if roots.is_empty() {
            return Ok(whole);
        }
        let settings = self.leader.settings();
        let writer = WriterId::of(settings.fabric, &format!("coordinator-{}", settings.id));
        let keys = RootKeys::new(&keys, stored, writer);
        let (_layout, seen) = watch::channel(self.leader.layout());
        let client = StoreClient::over(Arc::clone(&self.leader.transport), seen, Limits::default());
        let store = client.open_job(JobAccess {
            job: JobId::random(),
            ticket: JobTicket::default(),
            lease_epoch: LeaseEpoch(0),
        });
        let mut outcome = Ok(());
        for (id, record) in roots {
            match Box::pin(from_root(&store, &keys, &record)).await {
                Ok(point) => {
                    tracing::warn!(point_id = %id, vm = %point.vm, "a recovery point that the catalogue lacked came back from storage");
                    let change = Change::Recovery(Box::new(RecoveryChange::TakeIn(vec![point])));
                    outcome = self.leader.propose(change).await.map(drop);
                    if outcome.is_err() {
                        break;
                    }
                }
                Err(why) => {
                    let reason = with_causes(&why);
                    tracing::info!(
                        point_id = %id,
                        why = reason,
                        "a root record is not a recovery point"
                    );
                    self.leader.tell(|c, _| c.note_unlistable(id, reason));
                    if why.may_change() {
                        whole = false;
                    } else {
                        rejected.insert(id);
                    }
                }
            }
        }
        drop(store);
        client.shutdown(CLOSE_TIMEOUT).await;
        outcome.map(|()| whole)
    }
}

/// Whether the fabric's keys open a root record.
fn decrypts(ring: &KeyRing, stored: Option<&WrappedKeys>, record: &Record) -> bool {
    let header = record.header();
    let domain = ring.domain(stored, Some(header.domain));
    domain.is_ok_and(|domain| Sealer::new(domain.keys, header.writer).open(record).is_ok())
}

/// The alarm about root records that cannot be decrypted, if there are any.
fn keys_missing(roots: &BTreeMap<PointId, Record>) -> Option<Alarm> {
    let decoded = roots.values().filter_map(|record| Root::decode(record.clear()).ok());
    let newest = decoded.max_by_key(|root| root.taken_unix_ms)?;
    let (point, vm, taken) = (newest.point, newest.vm_guid, moment(newest.taken_unix_ms));
    let what = match roots.len() {
        1 => format!("recovery point {point} (VM {vm}, taken {taken})"),
        count => {
            format!("{count} recovery points (the newest is {point} of VM {vm}, taken {taken})")
        }
    };
    Some(Alarm::new(
        AlarmCode::KeysMissing,
        "fabric",
        format!("the storage nodes hold {what} that none of this fabric's keys decrypts"),
        "start the storage nodes that are down, or copy the folder `keys` from a former storage node into the data folder of a \
         stopped one: the leader takes the keys from there. Until then, back these VMs up again",
    ))
}
