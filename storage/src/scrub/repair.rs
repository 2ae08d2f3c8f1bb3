//! Repairs unreadable records with copies from other replicas. If there is no copy, it finds the
//! recovery points that need the record and reports them.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use outrider_format::entry::Provenance;
use outrider_process::runtime::blocking;
use outrider_proto::ids::{ChunkId, JobId, PgId, PointId};
use outrider_proto::layout::Layout;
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
/// A replica that is unreachable for longer counts as having no copy, until it is available again.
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
    /// Number of records that no replica has.
    pub lost: u64,
    /// Number of records that are being requested from other replicas.
    pub repairing: u64,
    /// Lost records and the pages above them. The other storage nodes also answer `no` for these.
    pub doubted: HashSet<ChunkId>,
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
        let mut waits_since = None;
        loop {
            let work = async {
                let next = match self.repair(&mut waits_since).await {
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
    async fn repair(&self, waits_since: &mut Option<Instant>) -> Result<Duration, StoreError> {
        let layout = self.layout.borrow().clone();
        if layout.pgs.is_empty() {
            return Ok(SEARCH_INTERVAL);
        }
        let losses = self.store.losses();
        self.forget_readable().await?;
        self.store.retry_roots().await?;
        let revision = losses.revision();
        let damaged: Vec<ChunkId> = losses.of(LossState::Damaged).into_iter().collect();
        self.damage.send_if_modified(|damage| {
            std::mem::replace(&mut damage.repairing, damaged.len() as u64) != damaged.len() as u64
        });
        let may_wait = waits_since.is_none_or(|since| since.elapsed() < REPLICA_TIMEOUT);
        let (mut repaired, mut waits) = (0, 0);
        for ids in damaged.chunks(FETCH_BATCH) {
            let copies = replicas::fetch(&self.peers, &layout, &self.name, ids).await;
            let (mut found, mut lost) = (Vec::new(), Vec::new());
            for (id, copy) in ids.iter().zip(copies) {
                match copy {
                    ReplicaRead::Found(record) => {
                        let pg = layout.pg_of(id).unwrap_or(PgId(0));
                        found.push(Append { provenance: self.provenance(&layout, pg), record });
                    }
                    ReplicaRead::Unknown { .. } if may_wait => waits += 1,
                    ReplicaRead::Unknown { .. } | ReplicaRead::Nowhere => lost.push(*id),
                }
            }
            repaired += found.len();
            let bytes: u64 = found.iter().map(|a| a.record.bytes().len() as u64).sum();
            if !found.is_empty() {
                self.store.append(found).await?;
                self.store.sync().await?;
            }
            if losses.give_up(&lost) > 0 {
                tracing::error!(
                    records = lost.len(),
                    "no replica has a good copy of damaged records: the next backup of each VM that needs them reads them from its disks and sends them again"
                );
            }
            tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / self.rate.max(1) as f64))
                .await;
        }
        if repaired > 0 {
            self.metrics.repaired.inc_by(repaired as u64);
            tracing::info!(
                records = repaired,
                "damaged records were repaired from the replicas on other storage nodes"
            );
        }
        *waits_since = (waits > 0).then(|| waits_since.unwrap_or_else(Instant::now));
        let next = self.report_damage(&layout, waits, revision).await?;
        let store = Arc::clone(&self.store);
        let saved = blocking::spawn(move || store.losses().save()).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%error, "cannot save the list of lost records; a restart forgets it");
        }
        Ok(if waits > 0 { RETRY_PAUSE } else { next })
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
    ) -> Result<Duration, StoreError> {
        let losses = self.store.losses();
        let (lost, forgettable) = (losses.of(LossState::Lost), losses.forgettable());
        let catalogued = losses.rootless().is_some();
        let (lost_roots, knows_all_points) = (losses.lost_roots(), losses.knows_all_points());
        let began = Instant::now();
        let trace = if lost.is_empty() {
            TraceResult::default()
        } else {
            LossTrace::new(&self.store, &self.peers, layout, &self.name, lost.clone()).all().await?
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
        let damage = DamageReport {
            known: true,
            catalogued,
            lost_roots,
            revision,
            lost: trace.met.len() as u64,
            points: trace.points,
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

    fn provenance(&self, layout: &Layout, pg: PgId) -> Provenance {
        Provenance {
            layout_epoch: layout.epoch,
            incarnation: self.store.incarnation(),
            job: JobId::from_bytes([0; 16]),
            pg,
        }
    }
}
