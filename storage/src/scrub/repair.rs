//! Repairs unreadable records with copies from other replicas. If there is no copy, it finds the
//! recovery points that need the record and reports them.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use outrider_format::entry::Provenance;
use outrider_proto::ids::{ChunkId, JobId, PgId, PointId};
use outrider_proto::layout::Layout;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::error::StoreError;
use crate::losses::Fate;
use crate::metrics::StorageMetrics;
use crate::peers::Peers;
use crate::replicas::{self, Copy};
use crate::store::{Append, Store};

use super::trace::{Needs, Trace};

/// Number of records fetched at once.
const FETCH: usize = 32;
/// Damage often affects several records, so the mender waits this long for more before it starts.
const GATHER: Duration = Duration::from_millis(100);
/// Pause between attempts to reach a replica that may have a copy.
const AGAIN: Duration = Duration::from_secs(2);
/// A replica that is unreachable for longer counts as having no copy, until it is available again.
const PATIENCE: Duration = Duration::from_secs(60);
/// Recovery points are added and removed, so the search for points that need lost records is
/// repeated at this interval.
const LOOK: Duration = Duration::from_secs(60);
/// Searches take at most this part of the time, as a divisor.
const SHARE: u32 = 10;

/// Damage that this node knows of.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Harm {
    /// Whether this process has completed a search.
    pub known: bool,
    /// Whether the search covered the recovery points in the leader's catalogue.
    pub(crate) catalogued: bool,
    /// Revision of the losses that the search covered.
    pub(crate) revision: u64,
    /// Recovery points that cannot be fully restored, each with the number of positions at which a
    /// record is missing.
    pub points: BTreeMap<PointId, u64>,
    /// Number of records that no replica has.
    pub lost: u64,
    /// Number of records that are being requested from other replicas.
    pub mending: u64,
    /// Lost records and the pages above them. The other storage nodes also answer `no` for these.
    pub doubted: HashSet<ChunkId>,
}

/// The task that repairs records.
pub(crate) struct Mender {
    pub(crate) name: String,
    pub(crate) store: Arc<Store>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) layout: watch::Receiver<Layout>,
    /// Whether root records may be missing on this node.
    pub(crate) incomplete: watch::Receiver<bool>,
    pub(crate) harm: watch::Sender<Harm>,
    pub(crate) metrics: StorageMetrics,
    /// Maximum rate, bytes per second.
    pub(crate) rate: u64,
}

impl Mender {
    /// Repairs records until cancelled.
    pub(crate) async fn run(mut self, token: CancellationToken) {
        let store = Arc::clone(&self.store);
        let mut waits_since = None;
        loop {
            let work = async {
                let next = match self.tend(&mut waits_since).await {
                    Ok(next) => next,
                    Err(error) => {
                        tracing::warn!(%error, "damaged records are not mended now; it is tried again");
                        AGAIN
                    }
                };
                let noted = async {
                    store.losses().changed().await;
                    tokio::time::sleep(GATHER).await;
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
    async fn tend(&self, waits_since: &mut Option<Instant>) -> Result<Duration, StoreError> {
        let layout = self.layout.borrow().clone();
        if layout.pgs.is_empty() {
            return Ok(LOOK);
        }
        let losses = self.store.losses();
        self.forget_readable().await?;
        let revision = losses.revision();
        let damaged: Vec<ChunkId> = losses.of(Fate::Damaged).into_iter().collect();
        self.harm.send_if_modified(|harm| {
            std::mem::replace(&mut harm.mending, damaged.len() as u64) != damaged.len() as u64
        });
        let patient = waits_since.is_none_or(|since| since.elapsed() < PATIENCE);
        let (mut mended, mut waits) = (0, 0);
        for ids in damaged.chunks(FETCH) {
            let copies = replicas::fetch(&self.peers, &layout, &self.name, ids).await;
            let (mut found, mut lost) = (Vec::new(), Vec::new());
            for (id, copy) in ids.iter().zip(copies) {
                match copy {
                    Copy::Found(record) => {
                        let pg = layout.pg_of(id).unwrap_or(PgId(0));
                        found.push(Append { provenance: self.provenance(&layout, pg), record });
                    }
                    Copy::Unknown { .. } if patient => waits += 1,
                    Copy::Unknown { .. } | Copy::Nowhere => lost.push(*id),
                }
            }
            mended += found.len();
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
        if mended > 0 {
            self.metrics.mended.inc_by(mended as u64);
            tracing::info!(
                records = mended,
                "damaged records were replaced by the copies of other storage nodes"
            );
        }
        *waits_since = (waits > 0).then(|| waits_since.unwrap_or_else(Instant::now));
        let next = self.tell(&layout, waits, revision).await?;
        let store = Arc::clone(&self.store);
        let saved = tokio::task::spawn_blocking(move || store.losses().save()).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%error, "which records are lost is not remembered after a restart");
        }
        Ok(if waits > 0 { AGAIN } else { next })
    }

    /// Forgets records that can be read here: a backup may store a record between the look-up that
    /// missed it and the report of that.
    async fn forget_readable(&self) -> Result<(), StoreError> {
        let losses = self.store.losses();
        for id in [Fate::Damaged, Fate::Lost].into_iter().flat_map(|fate| losses.of(fate)) {
            if self.store.get(id).await?.is_some() {
                losses.stored([id].iter());
                // Corruption that was found in the meantime must not be forgotten with it.
                if self.store.place(&id)?.is_none() {
                    losses.note(id);
                }
            }
        }
        Ok(())
    }

    /// Finds and reports the recovery points that need lost records.
    async fn tell(
        &self,
        layout: &Layout,
        mending: u64,
        revision: u64,
    ) -> Result<Duration, StoreError> {
        let losses = self.store.losses();
        let lost = losses.of(Fate::Lost);
        let catalogued = losses.rootless().is_some();
        let began = Instant::now();
        let needs = if lost.is_empty() {
            Needs::default()
        } else {
            Trace::new(&self.store, &self.peers, layout, &self.name, lost.clone()).all().await?
        };
        if needs.complete && catalogued && !*self.incomplete.borrow() {
            // These records belonged only to points that have been removed.
            losses.forget(lost.difference(&needs.met).copied());
        }
        let doubted = needs.above.iter().chain(&needs.met).copied().collect();
        let harm = Harm {
            known: true,
            catalogued,
            revision,
            lost: needs.met.len() as u64,
            points: needs.points,
            mending,
            doubted,
        };
        losses.doubt(needs.above);
        self.metrics.lost.set(i64::try_from(harm.lost).unwrap_or(i64::MAX));
        self.harm.send_if_modified(|known| {
            let changed = *known != harm;
            *known = harm;
            changed
        });
        Ok(LOOK.max(began.elapsed() * SHARE))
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
