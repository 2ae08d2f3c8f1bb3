//! Reads chunks and pages from storage through the cache. Blocks the calling thread.

use std::sync::Arc;

use outrider_proto::ids::ChunkId;
use outrider_proto::record::Record;
use outrider_proto::seal::Sealer;
use outrider_proto::tree;
use outrider_repository::ReadBackend;
use tokio::runtime::Handle;

use crate::cache::{ChunkCache, SharedBytes};
use crate::error::ReadError;

pub(crate) struct ChunkReader {
    backend: Arc<dyn ReadBackend>,
    runtime: Handle,
    sealer: Sealer,
    cache: ChunkCache,
}

impl ChunkReader {
    /// `memory` is the cache size in bytes.
    pub(crate) fn new(backend: Arc<dyn ReadBackend>, sealer: Sealer, memory: usize) -> Self {
        Self { backend, runtime: Handle::current(), sealer, cache: ChunkCache::new(memory) }
    }

    /// Reads data chunks, in the order of `ids`.
    pub(crate) fn data(&self, ids: &[ChunkId]) -> Result<Vec<SharedBytes>, ReadError> {
        self.cache.get(ids, |missing| {
            let records = self.records(missing)?;
            records.iter().map(|record| Ok(self.sealer.open(record)?.into())).collect()
        })
    }

    /// The id of a page's child, or [`ChunkId::HOLE`] if it has none there.
    pub(crate) fn child(
        &self,
        page: ChunkId,
        level: u8,
        child: usize,
    ) -> Result<ChunkId, ReadError> {
        let children = self.cache.get(&[page], |missing| {
            let records = self.records(missing)?;
            let pages = records.iter().zip(missing);
            let slots = pages.map(|(record, id)| tree::open_page(&self.sealer, record, *id, level));
            slots
                .map(|slots| Ok::<_, ReadError>(slots?.iter().flat_map(|id| id.0).collect()))
                .collect()
        })?;
        let ids = children.first().map(|c| &**c).unwrap_or_default();
        let id = ids.chunks_exact(ChunkId::LEN).nth(child).and_then(|id| id.try_into().ok());
        Ok(id.map_or(ChunkId::HOLE, ChunkId))
    }

    fn records(&self, ids: &[ChunkId]) -> Result<Vec<Record>, ReadError> {
        Ok(self.runtime.block_on(self.backend.get(ids))?)
    }
}
