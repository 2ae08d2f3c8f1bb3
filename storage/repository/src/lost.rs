//! Reads around lost records: a patched chunk may also be stored whole, or elsewhere.

use std::sync::Arc;

use async_trait::async_trait;
use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;
use outrider_proto::page::{ChunkRef, records_of};
use outrider_proto::record::Record;
use outrider_proto::tree::Substitutes;

use crate::backend::{BackendError, ReadBackend};

/// Reads the records from which `Sealer::open_chunk` opens these chunks, one after another.
///
/// # Errors
/// As [`ReadBackend::get`].
pub async fn get_chunks(
    backend: &dyn ReadBackend,
    chunks: &[ChunkRef],
) -> Result<Vec<Record>, BackendError> {
    match backend.get(&records_of(chunks)).await {
        Err(error) if error.lacks_record() && chunks.iter().any(|it| it.patch.is_some()) => {}
        read => return read,
    }
    let mut records = Vec::new();
    for chunk in chunks {
        let whole = chunk.patch.map(|_| std::slice::from_ref(&chunk.id));
        records.extend(get_either(backend, &records_of(&[*chunk]), whole).await?);
    }
    Ok(records)
}

/// Reads data records of a page, or the whole chunks that replace them.
pub(crate) async fn get_below(
    backend: &dyn ReadBackend,
    page: &Record,
    ids: &[ChunkId],
) -> Result<Vec<Record>, BackendError> {
    match backend.get(ids).await {
        Err(error) if error.lacks_record() => {}
        read => return read,
    }
    let (substitutes, mut records) = (Substitutes::below([page]), Vec::new());
    for id in ids {
        records.extend(get_either(backend, &[*id], substitutes.of(id)).await?);
    }
    Ok(records)
}

async fn get_either(
    backend: &dyn ReadBackend,
    ids: &[ChunkId],
    substitutes: Option<&[ChunkId]>,
) -> Result<Vec<Record>, BackendError> {
    match (backend.get(ids).await, substitutes) {
        (Err(first), Some(ids)) if first.lacks_record() => {
            backend.get(ids).await.map_err(|second| if second.is_lost() { first } else { second })
        }
        (read, _) => read,
    }
}

/// Answers each request from one backend, or else from another one.
pub struct FallbackBackend {
    /// Its errors are dropped.
    pub preferred: Arc<dyn ReadBackend>,
    /// Gets the whole request that has failed.
    pub fallback: Arc<dyn ReadBackend>,
}

#[async_trait]
impl ReadBackend for FallbackBackend {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        match self.preferred.have(ids).await {
            Ok(answers) if answers.iter().all(|it| *it == Presence::Yes) => Ok(answers),
            _ => self.fallback.have(ids).await,
        }
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        match self.preferred.get(ids).await {
            Ok(records) => Ok(records),
            Err(_) => self.fallback.get(ids).await,
        }
    }
}
