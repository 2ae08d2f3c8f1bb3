//! Reads a recovery point from storage.

use std::sync::Arc;

use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::Manifest;
use outrider_proto::seal::Sealer;
use outrider_repository::{ReadBackend, get_one};

use super::RestoreError;
use crate::job::JobContext;
use crate::pipeline::{JobCounters, WorkerPool};

/// Reads and decrypts chunks from storage.
#[derive(Clone)]
pub struct RestoreReader {
    /// Client of the storage tier, with a ticket that permits reading data.
    pub store: Arc<dyn ReadBackend>,
    /// Decrypts records with the keys of the dedup domain.
    pub sealer: Sealer,
    /// Worker threads and the budget of bytes in flight.
    pub pool: WorkerPool,
    /// How much of the disks is to be read (`changed_bytes`) and was read (`read_bytes`).
    pub stats: Arc<JobCounters>,
}

impl RestoreReader {
    pub(super) fn of(context: &JobContext, stats: &Arc<JobCounters>) -> Self {
        Self {
            store: context.store.clone(),
            sealer: context.sealer.clone(),
            pool: context.pool.clone(),
            stats: stats.clone(),
        }
    }
}

/// Reads a manifest.
///
/// # Errors
/// [`RestoreError`].
pub async fn fetch_manifest(reader: &RestoreReader, id: ChunkId) -> Result<Manifest, RestoreError> {
    let record = get_one(&*reader.store, id).await?;
    Ok(Manifest::open(&reader.sealer, &record)?)
}
