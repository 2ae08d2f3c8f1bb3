//! Checks that cannot wait for the scrub, which takes weeks.
//!
//! - After a start, the node looks for the root records of the coordinators' recovery points. Its
//!   disk may have been reset to an older state, together with those of the other nodes.
//!   [`crate::catch_up::audit`] then looks for their data. The same follows when a root record is found
//!   corrupt.
//! - After an incremental backup, it reads a sample of the new point. If a record is bad, it reads
//!   the whole point.
//!
//! Both only record what cannot be read. [`super::repair`] repairs or reports it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::{ChunkId, PointId};
use outrider_proto::layout::Layout;
use tokio::sync::{mpsc, watch};

use crate::error::StoreError;
use crate::losses::LossState;
use crate::peers::Peers;
use crate::store::Store;

use super::trace::LossTrace;

/// Number of chunks in a sample.
const SAMPLE_CHUNKS: usize = 8;
/// Number of points that may wait for their sample. Further ones are left to the scrub.
const MAX_QUEUED_SAMPLES: usize = 1024;
/// How long missing root records may take to arrive from other nodes.
const CATCH_UP: Duration = Duration::from_secs(30);

/// Manifests by recovery point.
pub(crate) type Catalogue = BTreeMap<PointId, ChunkId>;

/// Passes the leader's messages to the checks.
#[derive(Debug, Clone)]
pub struct CheckRequests {
    catalogue: watch::Sender<Catalogue>,
    samples: mpsc::Sender<ChunkId>,
}

impl CheckRequests {
    /// Replaces a catalogue that is still queued.
    pub(crate) fn take_stock(&self, catalogue: Catalogue) {
        self.catalogue.send_replace(catalogue);
    }

    pub(crate) fn sample(&self, manifest: ChunkId) {
        self.samples.try_send(manifest).ok();
    }
}

/// The task that runs the checks.
pub(crate) struct EarlyChecks {
    pub(crate) name: String,
    pub(crate) store: Arc<Store>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) layout: watch::Receiver<Layout>,
    /// Whether other nodes may have data that this one still has to fetch.
    pub(crate) incomplete: watch::Receiver<bool>,
    /// Maximum read rate, bytes per second.
    pub(crate) rate: u64,
}

impl EarlyChecks {
    pub(crate) fn spawn(self, tasks: &TaskGroup) -> CheckRequests {
        let (catalogue, mut catalogues) = watch::channel(Catalogue::new());
        let (samples, mut manifests) = mpsc::channel(MAX_QUEUED_SAMPLES);
        let token = tasks.token();
        tasks.spawn("early checks", async move {
            let stock = async {
                while catalogues.changed().await.is_ok() {
                    let catalogue = catalogues.borrow_and_update().clone();
                    if let Err(error) = self.take_stock(catalogue).await {
                        tracing::warn!(%error, "cannot look for missing records; the scrub does so later");
                    }
                }
            };
            let samples = async {
                while let Some(manifest) = manifests.recv().await {
                    if let Err(error) = self.sample(manifest).await {
                        tracing::warn!(%error, "cannot read a sample of a new recovery point");
                    }
                }
            };
            token.run_until_cancelled(futures::future::join(stock, samples)).await;
        });
        CheckRequests { catalogue, samples }
    }

    async fn take_stock(&self, catalogue: Catalogue) -> Result<(), StoreError> {
        let lost_roots = self.store.losses().lost_roots();
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&catalogue);
        let rootless = self.without_roots(catalogue).await;
        self.store.losses().set_catalogued(hash, lost_roots);
        // A node that stays away must not hide the loss of whole points.
        tokio::time::timeout(CATCH_UP, self.caught_up()).await.ok();
        let layout = self.layout.borrow().clone();
        for manifest in self.without_roots(rootless).await.into_values() {
            let kept = layout.pg_of(&manifest).is_some_and(|pg| layout.keeps(&self.name, pg));
            if kept && self.store.place(&manifest)?.is_none() {
                self.store.losses().note(manifest);
            }
        }
        Ok(())
    }

    /// Finds the points whose root records this node lacks, and records them in the losses.
    async fn without_roots(&self, points: Catalogue) -> Catalogue {
        let mut rootless = Catalogue::new();
        for (point, manifest) in points {
            if self.store.lacks_root(point, manifest).await.unwrap_or(true) {
                rootless.insert(point, manifest);
            }
            tokio::task::consume_budget().await;
        }
        self.store.losses().set_rootless(rootless.clone());
        rootless
    }

    async fn caught_up(&self) {
        // An error means that the node is stopping.
        self.incomplete.clone().wait_for(|incomplete| !incomplete).await.ok();
    }

    async fn sample(&self, manifest: ChunkId) -> Result<(), StoreError> {
        let layout = self.layout.borrow().clone();
        // Records that are merely missing do not count: this node may lag behind the commit.
        let damaged = self.store.status().damaged;
        let mut trace = self.trace(&layout);
        for _ in 0..SAMPLE_CHUNKS {
            trace.probe(manifest).await?;
        }
        if self.store.status().damaged > damaged {
            tracing::warn!(manifest = %manifest.short(), "a sample of a new recovery point is damaged; reading all of the point");
            trace.with_contents(&|_, _| {}, self.rate).tree(manifest).await?;
        }
        Ok(())
    }

    fn trace<'a>(&'a self, layout: &'a Layout) -> LossTrace<'a> {
        let lost = self.store.losses().of(LossState::Lost);
        LossTrace::new(&self.store, &self.peers, layout, &self.name, lost)
    }
}
