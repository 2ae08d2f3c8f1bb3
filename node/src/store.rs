//! The interface between jobs and storage, implemented by `outrider-storage-client`.

mod folding;
mod limited;
mod retrying;

use async_trait::async_trait;
use bytes::Bytes;
use outrider_proto::frame::{Presence, Refusal, Space};
use outrider_proto::ids::{ChunkId, PgId};
use outrider_proto::record::Record;
use outrider_proto::rpc;
use outrider_storage_client as client;

pub use folding::LeaderFolds;
pub use limited::LimitedStore;
pub use retrying::RetryingStore;

/// An error of a storage request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// Too few nodes answer; a retry may succeed.
    #[error("storage cannot be used right now: {reason}")]
    Unavailable {
        /// The client's error.
        reason: String,
    },
    /// A storage node has no space left; a retry may succeed when space is free again.
    #[error("storage is full: {reason}")]
    Full {
        /// The client's error.
        reason: String,
    },
    /// A newer lease of this job has written since, so this one is superseded.
    #[error("superseded at storage: {reason}")]
    Fenced {
        /// The node's message.
        reason: String,
    },
    /// No replica has a readable copy.
    #[error(
        "chunk {id:?} is on none of its storage nodes: start the nodes that are down. If none has it, back the \
         VM up: that stores again what its disks still have; or use another recovery point"
    )]
    Missing {
        /// Id of the chunk.
        id: ChunkId,
    },
    /// No replica that answers has a readable copy, but replicas that do not answer may have one.
    #[error("no storage node that answers has chunk {id:?}, and others do not answer: {reason}")]
    Unsure {
        /// Id of the chunk.
        id: ChunkId,
        /// The error of the last node that could not be reached.
        reason: String,
    },
    /// Refused permanently (certificate, ticket, no space).
    #[error("storage refused: {reason}")]
    Refused {
        /// The node's message.
        reason: String,
    },
}

/// Why a barrier did not return receipts for everything.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BarrierError {
    /// These ids have to be sent again (a storage node restarted, a replica changed).
    #[error("{} ids sent since the last barrier are not durable and have to be sent again", ids.len())]
    Lost {
        /// The ids.
        ids: Vec<ChunkId>,
    },
    /// Anything else.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A record that is stored under a name.
#[derive(Debug, Clone)]
pub struct Named {
    /// The name.
    pub key: Vec<u8>,
    /// Lease epoch under which it was written.
    pub fence: u64,
    /// The encrypted record.
    pub record: Record,
}

/// One job's session with storage. All methods may be called concurrently.
#[async_trait]
pub trait ChunkStore: Send + Sync + 'static {
    /// Waits while the host's bandwidth window pauses backups; returns whether it had to.
    async fn resumed(&self) -> bool {
        false
    }

    /// Whether storage has these ids durably, in the given order. Every positive answer counts in
    /// the current window.
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, StoreError>;

    /// Sends a record. Returns once storage has accepted it; waits while too many bytes are in
    /// flight. The record is durable only after [`ChunkStore::barrier`].
    async fn put(&self, record: Record) -> Result<(), StoreError>;

    /// Closes the window. When this succeeds, every record put before is durable on enough
    /// replicas.
    async fn barrier(&self) -> Result<(), BarrierError>;

    /// Reads records, in the given order.
    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, StoreError>;

    /// The claims for the windows so far, which a commit has to present.
    fn claims(&self) -> Vec<rpc::WindowClaim>;

    /// Drops the claims of these PGs, because their ids are being queried again.
    fn drop_claims(&self, pgs: &[PgId]);

    /// Encrypted bytes so far, times the replicas that confirmed them.
    fn stored_bytes(&self) -> u64;

    /// The PG of an id in the current layout.
    fn pg_of(&self, id: &ChunkId) -> Option<PgId>;

    /// Stores a record under a name. It is durable when this returns. Returns the encoded receipts.
    async fn put_named(
        &self,
        space: Space,
        key: Vec<u8>,
        fence: u64,
        record: Record,
    ) -> Result<Vec<Bytes>, StoreError>;

    /// The records of a space whose key starts with `prefix`, in key order.
    async fn list_named(&self, space: Space, prefix: &[u8]) -> Result<Vec<Named>, StoreError>;
}

#[async_trait]
impl ChunkStore for client::JobStore {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, StoreError> {
        Ok(Self::have(self, ids).await?)
    }

    async fn put(&self, record: Record) -> Result<(), StoreError> {
        Ok(Self::put(self, record).await?)
    }

    async fn barrier(&self) -> Result<(), BarrierError> {
        Self::barrier(self).await.map_err(|e| match e {
            client::BarrierError::Lost { ids, reason } => {
                tracing::warn!(count = ids.len(), reason, "records have to be sent again");
                BarrierError::Lost { ids }
            }
            client::BarrierError::Store(e) => BarrierError::Store(e.into()),
        })
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, StoreError> {
        Ok(Self::get(self, ids).await?)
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
    ) -> Result<Vec<Bytes>, StoreError> {
        Ok(Self::put_named(self, space, key, fence, record).await?)
    }

    async fn list_named(&self, space: Space, prefix: &[u8]) -> Result<Vec<Named>, StoreError> {
        let found = Self::list_named(self, space, prefix).await?;
        Ok(found
            .into_iter()
            .map(|n| Named { key: n.key, fence: n.fence, record: n.record })
            .collect())
    }
}

impl From<client::ClientError> for StoreError {
    fn from(e: client::ClientError) -> Self {
        let reason = e.to_string();
        match e {
            client::ClientError::Fenced { .. } => Self::Fenced { reason },
            client::ClientError::Missing { id, last: Some(last), .. } => {
                Self::Unsure { id, reason: last.to_string() }
            }
            client::ClientError::Missing { id, .. } => Self::Missing { id },
            e if e.refusal() == Some(Refusal::Full) => Self::Full { reason },
            e if e.may_succeed_later() => Self::Unavailable { reason },
            _ => Self::Refused { reason },
        }
    }
}
