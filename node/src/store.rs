//! The interface between jobs and storage, implemented by `outrider-storage-client`.

mod folding;
mod limited;
mod retrying;

use std::collections::HashMap;

use async_trait::async_trait;
use bytes::Bytes;
pub use folding::LeaderFolds;
pub use limited::LimitedStore;
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, PgId};
use outrider_proto::record::Record;
use outrider_proto::rpc;
use outrider_repository::{BackendError, WriteBackend};
use outrider_storage_client as client;
pub use outrider_storage_client::{NamedList, NamedRecord};
pub use retrying::RetryingStore;

/// One job's session with the storage nodes: a backend that also collects the receipts for a commit,
/// and stores named records.
#[async_trait]
pub trait ChunkStore: WriteBackend {
    /// Waits while the host's bandwidth window pauses backups; returns whether it had to.
    async fn resumed(&self) -> bool {
        false
    }

    /// The claims for the windows so far, which a commit has to present.
    fn claims(&self) -> Vec<rpc::WindowClaim>;

    /// Drops the claims of these PGs, because their ids are being queried again.
    fn drop_claims(&self, pgs: &[PgId]);

    /// Encrypted bytes so far, times the replicas that confirmed them.
    fn stored_bytes(&self) -> u64;

    /// The fingerprints of up to one leaf page of chunks, as far as storage offers them.
    async fn fingerprints(&self, ids: &[ChunkId]) -> HashMap<ChunkId, Bytes>;

    /// The PG of an id in the current layout.
    fn pg_of(&self, id: &ChunkId) -> Option<PgId>;

    /// Stores a record under a name. It is durable when this returns. Returns the encoded receipts.
    async fn put_named(
        &self,
        space: Space,
        key: Vec<u8>,
        fence: u64,
        record: Record,
    ) -> Result<Vec<Bytes>, BackendError>;

    /// The records of a space whose key starts with `prefix`, in key order.
    async fn list_named(&self, space: Space, prefix: &[u8]) -> Result<NamedList, BackendError>;
}

#[async_trait]
impl ChunkStore for client::JobStore {
    async fn fingerprints(&self, ids: &[ChunkId]) -> HashMap<ChunkId, Bytes> {
        Self::fingerprints(self, ids).await
    }

    fn claims(&self) -> Vec<rpc::WindowClaim> {
        Self::claims(self)
    }

    fn drop_claims(&self, pgs: &[PgId]) {
        Self::drop_claims(self, pgs);
    }

    fn stored_bytes(&self) -> u64 {
        Self::stats(self).stored_bytes
    }

    fn pg_of(&self, id: &ChunkId) -> Option<PgId> {
        Self::pg_of(self, id)
    }

    async fn put_named(
        &self,
        space: Space,
        key: Vec<u8>,
        fence: u64,
        record: Record,
    ) -> Result<Vec<Bytes>, BackendError> {
        Ok(Self::put_named(self, space, key, fence, record).await?)
    }

    async fn list_named(&self, space: Space, prefix: &[u8]) -> Result<NamedList, BackendError> {
        Ok(Self::list_named(self, space, prefix).await?)
    }
}
