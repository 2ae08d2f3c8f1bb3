//! The two traits behind which records are stored.

use std::collections::HashSet;

use async_trait::async_trait;
use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;
use outrider_proto::record::Record;

/// A place from which sealed chunks, pages and manifests are read by their ids. It needs no key.
/// All methods may be called concurrently.
#[async_trait]
pub trait ReadBackend: Send + Sync + 'static {
    /// Whether these records are durable here, in the order of `ids`. It may rely on an index.
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError>;

    /// Reads records in the order of `ids`, each checked against its checksum. One that is absent
    /// or corrupt fails the call with an error that [`BackendError::is_lost`], and can be put again.
    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError>;

    /// Like [`ReadBackend::get`], but may leave payloads unchecked. It is for a caller that opens each
    /// record, and calls `get` if that fails.
    async fn get_unverified(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        self.get(ids).await
    }

    /// Announces chunks that will be read in this order, so that hard disks can read them in theirs.
    /// Returns when the backend is prepared.
    async fn read_ahead(&self, _ids: &[ChunkId]) {}
}

/// A place that also accepts records. Deleting is not a part of it.
#[async_trait]
pub trait WriteBackend: ReadBackend {
    /// Accepts a record; a second one with the same id changes nothing. Waits while too many bytes
    /// are in flight. The record is durable only after [`WriteBackend::barrier`].
    async fn put(&self, record: Record) -> Result<(), BackendError>;

    /// Makes every record durable whose put has returned.
    async fn barrier(&self) -> Result<(), BarrierError>;

    /// Reads one copy of each record where it is stored, and returns those to put again. A backend
    /// that cannot do so returns none. A record that gets no answer fails the call.
    async fn unreadable(&self, _ids: &[ChunkId]) -> Result<HashSet<ChunkId>, BackendError> {
        Ok(HashSet::new())
    }

    /// The records to put: those that are not durable, and those that are corrupt. The caller holds
    /// their good bytes only now. `trusted` ones are not read.
    async fn lacking(
        &self,
        ids: &[ChunkId],
        trusted: &[ChunkId],
    ) -> Result<HashSet<ChunkId>, BackendError> {
        let mut answers = self.have(ids).await?.into_iter();
        let (mut stored, absent): (Vec<ChunkId>, _) =
            ids.iter().partition(|_| answers.next() == Some(Presence::Yes));
        stored.retain(|id| !trusted.contains(id));
        Ok(self.unreadable(&stored).await?.into_iter().chain(absent).collect())
    }
}

/// Reads one record.
///
/// # Errors
/// As [`ReadBackend::get`].
pub async fn get_one(backend: &dyn ReadBackend, id: ChunkId) -> Result<Record, BackendError> {
    backend.get(&[id]).await?.pop().ok_or(BackendError::Missing { id })
}

/// A failed request to a backend, by what the caller can do about it.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BackendError {
    /// A retry may succeed.
    #[error("storage cannot be used right now: {reason}")]
    Unavailable {
        /// The backend's message.
        reason: String,
    },
    /// A retry may succeed when space is free again.
    #[error("storage is full: {reason}")]
    Full {
        /// The backend's message.
        reason: String,
    },
    /// A newer lease of this job has written since, so this one is superseded.
    #[error("superseded at storage: {reason}")]
    Fenced {
        /// The backend's message.
        reason: String,
    },
    /// No replica has a readable copy.
    #[error(
        "chunk {id:?} is on none of its storage nodes, or they cannot read it. Back the VM up: \
         that stores again what its disks still have; or use another recovery point"
    )]
    Missing {
        /// Id of the chunk.
        id: ChunkId,
    },
    /// A copy outside the fabric lacks the record.
    #[error(
        "record {} in {location} is missing or damaged: use another copy, or repair this one with `outrider point copy --check` (an off-site target: `outrider target verify NAME --percent 100`)",
        id.short()
    )]
    MissingInCopy {
        /// Id of the record.
        id: ChunkId,
        /// The copy, as the operator named it.
        location: String,
    },
    /// No replica that answers has a readable copy, but replicas that do not answer may have one.
    #[error(
        "no storage node that answers has chunk {id:?}, and one that may have it does not answer: \
         {reason}"
    )]
    Unsure {
        /// Id of the chunk.
        id: ChunkId,
        /// The error of such a node, and what to do about it.
        reason: String,
    },
    /// A retry would fail again.
    #[error("storage refused: {reason}")]
    Refused {
        /// The backend's message.
        reason: String,
    },
}

impl BackendError {
    /// Whether the call failed because storage, or a part of it, does not answer.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::Unsure { .. })
    }

    /// Whether the backend answers, but did not return a record.
    #[must_use]
    pub fn lacks_record(&self) -> bool {
        self.is_lost() || matches!(self, Self::Unsure { .. })
    }

    /// Whether the backend certainly has no intact copy of a record.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::Missing { .. } | Self::MissingInCopy { .. })
    }
}

/// Why a barrier did not make everything durable.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BarrierError {
    /// These records have to be put again, for example because a storage node restarted.
    #[error("{} ids sent since the last barrier are not durable and have to be sent again", ids.len())]
    Lost {
        /// Their ids.
        ids: Vec<ChunkId>,
    },
    /// Anything else.
    #[error(transparent)]
    Store(#[from] BackendError),
}
