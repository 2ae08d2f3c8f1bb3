//! Read access to one recovery point.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use outrider_process::identity::Identity;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, LeaseEpoch, PointId, WriterId};
use outrider_proto::manifest::{Manifest, ManifestError};
use outrider_proto::model::{parse, required};
use outrider_proto::record::Record;
use outrider_proto::seal::Sealer;
use outrider_proto::tree::{PageError, Substitutes, TreeWalk};
use outrider_proto::{rpc, ticket};
use outrider_storage_client::{JobAccess, Limits, StoreClient};

use crate::backend::{BackendError, ReadBackend, get_one};
use crate::cluster::{self, AccessError, CLOSE_TIMEOUT};
use crate::waiting::WaitingBackend;

/// Maximum size of the records on their way from storage nodes, bytes.
const MAX_IN_FLIGHT: usize = 32 << 20;
/// Number of pages that are read together. Their chunks are asked for in one request.
const PAGE_BATCH: usize = 64;

/// Why a recovery point cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum PointError {
    /// A record cannot be read.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// The manifest is invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// A page is invalid.
    #[error(transparent)]
    Page(#[from] PageError),
    /// Storage nodes that could have a record are unreachable.
    #[error("some storage nodes do not answer; see `outrider status`, and try again when they run")]
    PresenceUnknown,
}

/// A recovery point with its keys, and the backend that has its records.
pub struct OpenPoint {
    /// Id of the point.
    pub id: PointId,
    /// Id of its manifest.
    pub manifest_id: ChunkId,
    /// The keys of its dedup domain.
    pub sealer: Sealer,
    backend: Arc<MeteredBackend>,
    client: Option<Box<StoreClient>>,
}

impl OpenPoint {
    /// Opens a listed point in any backend. Reads nothing yet.
    ///
    /// # Errors
    /// [`AccessError::Field`].
    pub fn new(
        point: &rpc::Point,
        backend: Arc<dyn ReadBackend>,
        sealer: Sealer,
    ) -> Result<Self, AccessError> {
        Ok(Self {
            id: parse("Point", "point_id", &point.point_id)?,
            manifest_id: parse("Point", "manifest_id", &point.manifest_id)?,
            sealer,
            backend: Arc::new(MeteredBackend { inner: backend, bytes: 0.into() }),
            client: None,
        })
    }

    /// Opens a point on the storage nodes, with the keys and the ticket that the coordinators
    /// granted. Sends nothing yet.
    ///
    /// # Errors
    /// [`AccessError`].
    pub fn in_cluster(
        access: &rpc::ReadAccessReply,
        identity: &Identity,
    ) -> Result<Self, AccessError> {
        let writer = WriterId::of(identity.peer().fabric.parse()?, &identity.peer().name);
        let limits = Limits { in_flight: MAX_IN_FLIGHT, ..Limits::default() };
        let client = cluster::client(identity, access.layout.as_ref(), limits)?;
        let opened = Self::through(&client, access, writer)?;
        Ok(Self { client: Some(Box::new(client)), ..opened })
    }

    /// Like [`Self::in_cluster`], with a client that outlasts the point.
    ///
    /// # Errors
    /// [`AccessError`].
    pub fn through(
        client: &StoreClient,
        access: &rpc::ReadAccessReply,
        writer: WriterId,
    ) -> Result<Self, AccessError> {
        let point = required("ReadAccessReply", "point", access.point.as_ref())?;
        let sealer = Sealer::new(cluster::keys(access.keys.as_ref())?, writer);
        let store = client.open_job(JobAccess {
            // Storage nodes answer questions about presence only for the job of the ticket.
            job: ticket::job_of(&access.ticket).ok_or(AccessError::Ticket)?,
            ticket: access.ticket.clone().into(),
            lease_epoch: LeaseEpoch(0),
        });
        Self::new(point, Arc::new(store.with_keys(sealer.clone())), sealer)
    }

    /// Lets each read wait up to `timeout` for storage nodes that do not answer, and `announce` it.
    /// Other backends have retries of their own, and stay as they are.
    #[must_use]
    pub fn waiting(mut self, timeout: Duration, announce: fn(&BackendError)) -> Self {
        if self.client.is_some() {
            let waiting = WaitingBackend::new(self.backend.inner.clone(), timeout, announce);
            let bytes = self.fetched_bytes().into();
            self.backend = Arc::new(MeteredBackend { inner: Arc::new(waiting), bytes });
        }
        self
    }

    /// The backend with the point's records.
    #[must_use]
    pub fn backend(&self) -> Arc<dyn ReadBackend> {
        self.backend.clone()
    }

    /// Reads and decrypts the manifest.
    ///
    /// # Errors
    /// [`PointError`].
    pub async fn manifest(&self) -> Result<Manifest, PointError> {
        Ok(Manifest::open(&self.sealer, &get_one(&*self.backend, self.manifest_id).await?)?)
    }

    /// Size of the sealed records that were read so far.
    #[must_use]
    pub fn fetched_bytes(&self) -> u64 {
        self.backend.bytes.load(Ordering::Relaxed)
    }

    /// Closes the connections to storage nodes, if there are any.
    pub async fn close(self) {
        drop(self.backend);
        if let Some(client) = self.client {
            client.shutdown(CLOSE_TIMEOUT).await;
        }
    }
}

/// Counts the records below a manifest, itself included, that are not durable in a backend. Nothing
/// below a missing page is counted. Reads pages only.
///
/// # Errors
/// [`PointError`].
pub async fn missing_records(
    backend: &dyn ReadBackend,
    manifest: ChunkId,
) -> Result<usize, PointError> {
    let (mut walk, mut missing) = (TreeWalk::new([manifest]), 0);
    while let Some(pages) = walk.next_pages(PAGE_BATCH) {
        let readable = present(backend, &pages).await?;
        let mut chunks = Vec::new();
        let records = backend.get(&readable).await?;
        for record in &records {
            chunks.extend(walk.visit(record)?);
        }
        missing += pages.len() - readable.len();
        let found: HashSet<_> = present(backend, &chunks).await?.into_iter().collect();
        chunks.retain(|id| !found.contains(id));
        let substitutes = Substitutes::below(records.iter().filter(|_| !chunks.is_empty()));
        for id in &chunks {
            missing += match substitutes.of(id) {
                Some(whole) => usize::from(present(backend, whole).await?.len() < whole.len()),
                None => 1,
            };
        }
    }
    Ok(missing)
}

async fn present(backend: &dyn ReadBackend, ids: &[ChunkId]) -> Result<Vec<ChunkId>, PointError> {
    let answers = backend.have(ids).await?;
    if answers.contains(&Presence::Unknown) {
        return Err(PointError::PresenceUnknown);
    }
    let present = ids.iter().zip(answers).filter(|(_, answer)| *answer == Presence::Yes);
    Ok(present.map(|(id, _)| *id).collect())
}

/// Counts the bytes that are read.
struct MeteredBackend {
    inner: Arc<dyn ReadBackend>,
    bytes: AtomicU64,
}

impl MeteredBackend {
    async fn counted(
        &self,
        get: impl Future<Output = Result<Vec<Record>, BackendError>>,
    ) -> Result<Vec<Record>, BackendError> {
        let records = get.await?;
        let bytes = records.iter().map(|record| record.bytes().len() as u64).sum();
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(records)
    }
}

#[async_trait]
impl ReadBackend for MeteredBackend {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        self.inner.have(ids).await
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        self.counted(self.inner.get(ids)).await
    }

    async fn get_unverified(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        self.counted(self.inner.get_unverified(ids)).await
    }

    async fn read_ahead(&self, ids: &[ChunkId]) {
        self.inner.read_ahead(ids).await;
    }
}
