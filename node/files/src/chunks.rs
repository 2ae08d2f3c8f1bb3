//! Reads chunks and pages from storage through the cache. Blocks the calling thread.

use std::sync::Arc;

use outrider_proto::ids::ChunkId;
use outrider_proto::page::{ChunkRef, records_of};
use outrider_proto::record::Record;
use outrider_proto::seal::Sealer;
use outrider_proto::tree;
use outrider_repository::{ReadBackend, get_chunks};
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinSet;

use crate::cache::{ChunkCache, SharedBytes};
use crate::error::ReadError;

const MAX_PREFETCHES: usize = 16;
/// For the pages of 20 GiB at the default chunk size.
const PAGE_CACHE_BYTES: usize = 8 << 20;

pub(crate) struct ChunkReader {
    backend: Arc<dyn ReadBackend>,
    runtime: Handle,
    sealer: Sealer,
    cache: Arc<ChunkCache<u8>>,
    pages: Arc<ChunkCache<ChunkRef>>,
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
            pages: ChunkCache::new(PAGE_CACHE_BYTES),
            memory,
            prefetches: Mutex::default(),
        }
    }

    /// Reads data chunks, in their order.
    pub(crate) fn data(&self, chunks: &[ChunkRef]) -> Result<Vec<SharedBytes>, ReadError> {
        self.cache.get(chunks, |missing| {
            let ids = records_of(missing);
            // Opening checks everything. Only if it fails, storage has to find an intact replica.
            let unverified = match self.runtime.block_on(self.backend.get_unverified(&ids)) {
                Err(error) if error.lacks_record() => Vec::new(),
                read => read?,
            };
            open_all(&self.sealer, missing, &unverified).or_else(|_| {
                let records = self.runtime.block_on(get_chunks(&*self.backend, missing))?;
                open_all(&self.sealer, missing, &records)
            })
        })
    }

    /// Begins to fetch data chunks into the cache. A failure shows only when they are read.
    pub(crate) fn prefetch(&self, chunks: &[ChunkRef]) {
        let mut running = self.prefetches.lock();
        while running.try_join_next().is_some() {}
        // The reader might be the only thread that could run the task.
        if running.len() >= MAX_PREFETCHES
            || self.runtime.runtime_flavor() == RuntimeFlavor::CurrentThread
        {
            return;
        }
        let (claim, backend, sealer) =
            (self.cache.claim(chunks), self.backend.clone(), self.sealer.clone());
        if claim.chunks.is_empty() {
            return;
        }
        let fetch = async move {
            let records = backend.get_unverified(&records_of(&claim.chunks)).await.ok()?;
            let open = move || {
                let opened = open_all(&sealer, &claim.chunks, &records).ok()?;
                claim.fill(opened);
                Some(())
            };
            tokio::task::spawn_blocking(open).await.ok()?
        };
        running.spawn_on(fetch, &self.runtime);
    }

    /// A page's child, or a hole if it has none there.
    pub(crate) fn child(
        &self,
        page: ChunkId,
        level: u8,
        child: usize,
    ) -> Result<ChunkRef, ReadError> {
        let children = self.pages.get(&[page.into()], |_| {
            let open = |record| {
                Ok::<_, ReadError>(tree::open_page(&self.sealer, &record, page, level)?.into())
            };
            self.records(&[page])?.into_iter().map(open).collect()
        })?;
        Ok(children.first().and_then(|it| it.get(child)).copied().unwrap_or(ChunkRef::HOLE))
    }

    fn records(&self, ids: &[ChunkId]) -> Result<Vec<Record>, ReadError> {
        Ok(self.runtime.block_on(self.backend.get(ids))?)
    }
}

fn open_all(
    sealer: &Sealer,
    chunks: &[ChunkRef],
    mut records: &[Record],
) -> Result<Vec<SharedBytes>, ReadError> {
    chunks.iter().map(|chunk| Ok(sealer.open_chunk(*chunk, &mut records)?.into())).collect()
}
