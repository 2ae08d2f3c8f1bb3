//! Reads chunks and pages from storage through the cache. Blocks the calling thread.

use std::sync::Arc;

use outrider_proto::ids::ChunkId;
use outrider_proto::record::Record;
use outrider_proto::seal::Sealer;
use outrider_proto::tree;
use outrider_repository::ReadBackend;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinSet;

use crate::cache::{ChunkCache, SharedBytes};
use crate::error::ReadError;

const MAX_PREFETCHES: usize = 16;

pub(crate) struct ChunkReader {
    backend: Arc<dyn ReadBackend>,
    runtime: Handle,
    sealer: Sealer,
    cache: Arc<ChunkCache>,
    /// Size of the cache in bytes.
    pub(crate) memory: usize,
    prefetches: Mutex<JoinSet<Option<()>>>,
}

impl ChunkReader {
    /// `memory` is the cache size in bytes.
    pub(crate) fn new(backend: Arc<dyn ReadBackend>, sealer: Sealer, memory: usize) -> Self {
        Self {
            backend,
            runtime: Handle::current(),
            sealer,
            cache: ChunkCache::new(memory),
            memory,
            prefetches: Mutex::default(),
        }
    }

    /// Reads data chunks, in the order of `ids`.
    pub(crate) fn data(&self, ids: &[ChunkId]) -> Result<Vec<SharedBytes>, ReadError> {
        self.cache.get(ids, |missing| {
            let records = self.records(missing)?;
            records.iter().map(|record| Ok(self.sealer.open(record)?.into())).collect()
        })
    }

    /// Begins to fetch data chunks into the cache. A failure shows only when they are read.
    pub(crate) fn prefetch(&self, ids: &[ChunkId]) {
        let mut running = self.prefetches.lock();
        while running.try_join_next().is_some() {}
        // The reader might be the only thread that could run the task.
        if running.len() >= MAX_PREFETCHES
            || self.runtime.runtime_flavor() == RuntimeFlavor::CurrentThread
        {
            return;
        }
        let (claim, backend, sealer) =
            (self.cache.claim(ids), self.backend.clone(), self.sealer.clone());
        if claim.ids.is_empty() {
            return;
        }
        let fetch = async move {
            let records = backend.get_unverified(&claim.ids).await.ok()?;
            let open = move || {
                let open = |(at, id): (usize, &ChunkId)| {
                    sealer.open(records.get(at).filter(|it| it.id() == *id)?).ok().map(Arc::new)
                };
                let chunks = claim.ids.iter().enumerate().map(open).collect::<Option<_>>()?;
                claim.fill(chunks);
                Some(())
            };
            tokio::task::spawn_blocking(open).await.ok()?
        };
        running.spawn_on(fetch, &self.runtime);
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
                .map(|slots| {
                    Ok::<_, ReadError>(Arc::new(slots?.iter().flat_map(|id| id.0).collect()))
                })
                .collect()
        })?;
        let ids = children.first().map(|c| c.as_slice()).unwrap_or_default();
        let id = ids.chunks_exact(ChunkId::LEN).nth(child).and_then(|id| id.try_into().ok());
        Ok(id.map_or(ChunkId::HOLE, ChunkId))
    }

    fn records(&self, ids: &[ChunkId]) -> Result<Vec<Record>, ReadError> {
        Ok(self.runtime.block_on(self.backend.get(ids))?)
    }
}
