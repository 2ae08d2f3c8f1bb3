//! Repairs unreadable records with copies from other replicas. If there is no copy, it finds the
//! recovery points that need the record and reports them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use outrider_format::entry::Provenance;
use outrider_process::runtime::blocking;
use outrider_process::runtime::rate::transfer_time;
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, JobId, PgId, PointId};
use outrider_proto::layout::Layout;
use outrider_proto::record::Record;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::error::StoreError;
use crate::losses::LossState;
use crate::metrics::StorageMetrics;
use crate::peers::Peers;
use crate::replicas::{self, ReplicaRead};
use crate::store::{Append, Store};

use super::trace::{LossTrace, TraceResult};

/// Number of records fetched at once.
const FETCH_BATCH: usize = 32;
/// Damage often affects several records, so the repairer waits this long for more before it starts.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Pause between attempts to reach a replica that may have a copy.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// After this time without an answer, the next backups store a record again, and its points are
/// reported as unconfirmed.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(60);
/// Recovery points are added and removed, so the search for points that need lost records is
/// repeated at this interval.
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// The same while points are damaged: a backup may store a chunk whole whose base is lost.
const DAMAGE_INTERVAL: Duration = Duration::from_secs(15);
/// Searches take at most this part of the time, as a divisor.
const SEARCH_TIME_DIVISOR: u32 = 10;

/// Damage that this node knows of.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DamageReport {
    /// Whether this process has completed a search.
    pub known: bool,
    /// Whether the search covered the recovery points in the leader's catalogue.
    pub(crate) catalogued: bool,
    /// Number of root records that were found corrupt since the start.
    pub(crate) lost_roots: u64,
    /// Revision of the losses that the search covered.
    pub(crate) revision: u64,
    /// Recovery points that cannot be fully restored, each with the number of positions at which a
    /// record is missing.
    pub points: BTreeMap<PointId, u64>,
    /// Those of them whose missing records may all be on a node that does not answer.
    pub unconfirmed: BTreeSet<PointId>,
    /// Number of records that no replica has.
    pub lost: u64,
    /// Number of records that are being requested from other replicas.
    pub repairing: u64,
    /// Lost records and the pages above them. The other storage nodes also answer `no` for these.
    pub doubted: HashSet<ChunkId>,
}

/// The questions to other nodes that are still open.
#[derive(Debug)]
struct OpenQuestions {
    /// Since when damaged records have waited for an answer.
    since: Option<Instant>,
    /// Records that are treated as lost, although a node has not answered. They are asked for again.
    unanswered: BTreeSet<ChunkId>,
    /// The drained nodes that ran in the last round. One that returns may have a lost record.
    drained_nodes: BTreeSet<String>,
}

/// The task that repairs records.
pub(crate) struct Repairer {
    pub(crate) name: String,
    pub(crate) store: Arc<Store>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) layout: watch::Receiver<Layout>,
    /// Whether root records may be missing on this node.
    pub(crate) incomplete: watch::Receiver<bool>,
    pub(crate) damage: watch::Sender<DamageReport>,
    pub(crate) metrics: StorageMetrics,
    /// Maximum rate, bytes per second.
    pub(crate) rate: u64,
}

impl Repairer {
    /// Repairs records until cancelled.
    pub(crate) async fn run(mut self, token: CancellationToken) {
        let store = Arc::clone(&self.store);
        // The list of lost records does not say which of them every node has denied.
        let unanswered = store.losses().of(LossState::Lost);
        let mut questions =
            OpenQuestions { since: None, unanswered, drained_nodes: BTreeSet::new() };
        loop {
            let work = async {
                let next = match self.repair(&mut questions).await {
                    Ok(next) => next,
                    Err(error) => {
                        tracing::warn!(%error, "repair failed; will retry");
                        RETRY_PAUSE
                    }
                };
                let noted = async {
                    store.losses().changed().await;
                    tokio::time::sleep(BATCH_DELAY).await;
                };
                tokio::select! {
                    () = noted => {}
                    _ = self.layout.changed() => {}
                    () = tokio::time::sleep(next) => {}
                }
            };
            tokio::select! {
                () = work => {}
                () = token.cancelled() => return,
            }
        }
    }

    /// Repairs damaged records where possible and reports the others. Returns the time until the
    /// next check.
    async fn repair(&self, questions: &mut OpenQuestions) -> Result<Duration, StoreError> {
        let layout = self.layout.borrow().clone();
        if layout.pgs.is_empty() {
            return Ok(SEARCH_INTERVAL);
        }
        let losses = self.store.losses();
        self.forget_readable().await?;
        self.store.retry_roots(&[]).await?;

        let drained_nodes: BTreeSet<String> =
            layout.running_drained_nodes().map(|node| node.name.clone()).collect();
        if !drained_nodes.is_subset(&questions.drained_nodes) {
            questions.unanswered = losses.of(LossState::Lost);
        }
        questions.drained_nodes = drained_nodes;
        self.ask_again(&layout, &mut questions.unanswered).await?;

        let revision = losses.revision();
        let damaged: Vec<ChunkId> = losses.of(LossState::Damaged).into_iter().collect();
        self.damage.send_if_modified(|damage| {
            std::mem::replace(&mut damage.repairing, damaged.len() as u64) != damaged.len() as u64
        });
        let may_wait = questions.since.is_none_or(|since| since.elapsed() < REPLICA_TIMEOUT);
        let (mut repaired, mut waits) = (0, 0);
        for ids in damaged.chunks(FETCH_BATCH) {
            let copies = replicas::fetch(&self.peers, &layout, &self.name, ids).await;
            let (mut found, mut lost) = (Vec::new(), Vec::new());
            for (id, copy) in ids.iter().zip(copies) {
                match copy {
                    ReplicaRead::Found(record) => found.push(record),
                    ReplicaRead::Unknown { .. } if may_wait => waits += 1,
                    ReplicaRead::Unknown { .. } => {
                        questions.unanswered.insert(*id);
                        lost.push(*id);
                    }
                    ReplicaRead::Nowhere => lost.push(*id),
                }
            }
            repaired += found.len();
            self.store_copies(&layout, found).await?;
            if losses.give_up(&lost) > 0 {
                tracing::error!(
                    records = lost.len(),
                    "no replica that answers has a good copy of damaged records: the next backup \
                     of each VM that needs them reads them from its disks and sends them again"
                );
            }
        }
        if repaired > 0 {
            self.metrics.repaired.inc_by(repaired as u64);
            tracing::info!(
                records = repaired,
                "damaged records were repaired from the replicas on other storage nodes"
            );
        }
        questions.since = (waits > 0).then(|| questions.since.unwrap_or_else(Instant::now));
        let next = self.report_damage(&layout, waits, revision, &questions.unanswered).await?;
        let store = Arc::clone(&self.store);
        let saved = blocking::spawn(move || store.losses().save()).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%error, "cannot save the list of lost records; a restart forgets it");
        }
        Ok(if waits > 0 { RETRY_PAUSE } else { next })
    }

    /// Asks for the `unanswered` records, and leaves those for which a node is still silent.
    async fn ask_again(
        &self,
        layout: &Layout,
        unanswered: &mut BTreeSet<ChunkId>,
    ) -> Result<(), StoreError> {
        *unanswered = &*unanswered & &self.store.losses().of(LossState::Lost);

        let open_ids = Vec::from_iter(unanswered.iter().copied());
        for ids in open_ids.chunks(FETCH_BATCH) {
            let copies = replicas::fetch(&self.peers, layout, &self.name, ids).await;
            let is_unknown = |copy: &ReplicaRead| matches!(copy, ReplicaRead::Unknown { .. });
            if copies.iter().all(is_unknown) {
                // Each further batch would wait for the same node.
                break;
            }

            let mut found = Vec::new();
            for (id, copy) in ids.iter().zip(copies) {
                match copy {
                    ReplicaRead::Found(record) => found.push(record),
                    ReplicaRead::Nowhere => _ = unanswered.remove(id),
                    ReplicaRead::Unknown { .. } => {}
                }
            }
            self.metrics.repaired.inc_by(found.len() as u64);
            self.store_copies(layout, found).await?;
        }
        Ok(())
    }

    /// Makes the copies from other nodes durable, and keeps to the rate.
    async fn store_copies(&self, layout: &Layout, records: Vec<Record>) -> Result<(), StoreError> {
        if records.is_empty() {
            return Ok(());
        }

        let bytes: usize = records.iter().map(|record| record.bytes().len()).sum();
        let append = |record: Record| {
            let pg = layout.pg_of(&record.id()).unwrap_or(PgId(0));
            Append { provenance: self.provenance(layout, pg), record }
        };
        self.store.append(records.into_iter().map(append).collect()).await?;
        self.store.sync().await?;

        tokio::time::sleep(transfer_time(bytes as u64, self.rate)).await;
        Ok(())
    }

    /// Forgets records that can be read here again. A backup may have stored one after the lookup
    /// that missed it, a read error may have passed, or a segment may have returned with its disk.
    /// The index alone cannot tell, because it also lists records that the disk does not return.
    async fn forget_readable(&self) -> Result<(), StoreError> {
        let losses = self.store.losses();
        for id in [LossState::Damaged, LossState::Lost].into_iter().flat_map(|fate| losses.of(fate))
        {
            if self.store.get(id).await?.is_some() {
                losses.stored([id].iter());
                // Corruption that was found in the meantime must not be forgotten with it.
                if self.store.place(&id)?.is_none() || self.store.is_unreadable(&id)? {
                    losses.note(id);
                }
            }
        }
        Ok(())
    }

    /// Finds and reports the recovery points that need lost records.
    async fn report_damage(
        &self,
        layout: &Layout,
        repairing: u64,
        revision: u64,
        unanswered: &BTreeSet<ChunkId>,
    ) -> Result<Duration, StoreError> {
        let losses = self.store.losses();
        let (lost, forgettable) = (losses.of(LossState::Lost), losses.forgettable());
        let catalogued = losses.rootless().is_some();
        let (lost_roots, knows_all_points) = (losses.lost_roots(), losses.knows_all_points());
        let began = Instant::now();
        let unreadable_roots = self.count_unreadable_roots(layout).await?;
        let trace = if lost.is_empty() {
            TraceResult::default()
        } else {
            let trace = LossTrace::new(&self.store, &self.peers, layout, &self.name, lost.clone());
            trace.with_unanswered(unanswered.clone()).all().await?
        };
        let is_complete = trace.complete && knows_all_points && lost_roots == losses.lost_roots();
        if is_complete && !*self.incomplete.borrow() {
            let lost = &lost - &trace.replaced;
            // These records belonged only to points that have been removed.
            losses
                .forget(lost.difference(&trace.met).filter(|id| forgettable.contains(id)).copied());
        }
        let doubted = trace.above.iter().chain(&trace.met).copied().collect();
        let interval = if trace.met.is_empty() { SEARCH_INTERVAL } else { DAMAGE_INTERVAL };
        let unconfirmed = trace.points.iter().filter(|(_, missing)| missing.confirmed == 0);
        let damage = DamageReport {
            known: true,
            catalogued,
            lost_roots,
            revision,
            lost: trace.confirmed_records as u64 + unreadable_roots,
            points: trace.points.iter().map(|(id, missing)| (*id, missing.total)).collect(),
            unconfirmed: unconfirmed.map(|(id, _)| *id).collect(),
            repairing,
            doubted,
        };
        losses.doubt(trace.above);
        self.metrics.lost.set(i64::try_from(damage.lost).unwrap_or(i64::MAX));
        self.damage.send_if_modified(|known| {
            let changed = *known != damage;
            *known = damage;
            changed
        });
        Ok(interval.max(began.elapsed() * SEARCH_TIME_DIVISOR))
    }

    /// The number of root records that neither this node nor another one delivers. Catching up replaces
    /// the other unreadable ones.
    async fn count_unreadable_roots(&self, layout: &Layout) -> Result<u64, StoreError> {
        let mut keys = self.store.unreadable_roots()?;
        for node in layout.nodes.iter().filter(|node| node.name != self.name) {
            if keys.is_empty() {
                break;
            }
            let Ok(session) = self.peers.session(node).await else { continue };

            let mut lacking = Vec::new();
            let mut is_answering = true;
            for key in keys {
                if is_answering {
                    match session.list_named(Space::Root, key.clone()).await {
                        Ok(copies) if !copies.is_empty() => continue,
                        Ok(_) => {}
                        Err(_) => is_answering = false,
                    }
                }
                lacking.push(key);
            }
            keys = lacking;
        }
        Ok(keys.len() as u64)
    }

    fn provenance(&self, layout: &Layout, pg: PgId) -> Provenance {
        Provenance {
            layout_epoch: layout.epoch,
            incarnation: self.store.incarnation(),
            job: JobId::from_bytes([0; 16]),
            pg,
        }
    }
}
