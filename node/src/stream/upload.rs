//! Cuts a stream by its content, and stores the chunks with their tree.
//!
//! A stream cannot be read again, so each chunk stays in memory until a barrier has confirmed it. One half
//! of that memory fills while the other waits for its barrier.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fastcdc::v2020::{FastCDC, Normalization};
use futures::{FutureExt, StreamExt, TryStreamExt};
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::{Layer, StreamTreeBuilder};
use outrider_proto::record::{Kind, Record};
use outrider_proto::seal::{SealError, Sealer};
use outrider_repository::{BarrierError, WriteBackend};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::{StreamError, StreamInput};
use crate::job::JobError;
use crate::pipeline::{JobCounters, PipelineError, WorkerPool};

/// Changing one of these three makes the next backup of each stream store everything again.
const MIN_CHUNK_BYTES: usize = 64 << 10;
const AVERAGE_CHUNK_BYTES: usize = 256 << 10;
pub(crate) const MAX_CHUNK_BYTES: usize = 1 << 20;
/// The unit of work.
const BLOCK_BYTES: usize = 4 << 20;
const BLOCKS_PER_BARRIER: usize = 8;
const MAX_BLOCKS: usize = 2 * BLOCKS_PER_BARRIER;
const BLOCKS_IN_PROGRESS: usize = 6;
/// Few enough that their memory is used again while it is in the processor's cache.
const PIECES_IN_PROGRESS: usize = 4;
const PIECES_PER_BARRIER: usize = 64;
const MAX_RESEND_ROUNDS: u32 = 20;
const ROUND_BACKOFF: Duration = Duration::from_millis(100);

/// Stores one stream.
pub(crate) struct StreamUpload<'a> {
    store: &'a dyn WriteBackend,
    sealer: &'a Sealer,
    pool: &'a WorkerPool,
    stats: &'a JobCounters,
    unconfirmed: Mutex<HashMap<ChunkId, Bytes>>,
    /// The last pages of the tree. They share the barrier of the manifest.
    last_pages: Mutex<Vec<Record>>,
    /// What [`Self::run_fixed`] has sent since the last barrier.
    sealed: Mutex<Vec<Record>>,
}

struct SentBlock {
    chunks: Vec<ChunkId>,
    /// Those that this block has added to the unconfirmed ones.
    own: Vec<ChunkId>,
    _memory: OwnedSemaphorePermit,
}

impl<'a> StreamUpload<'a> {
    pub(crate) fn new(
        store: &'a dyn WriteBackend,
        sealer: &'a Sealer,
        pool: &'a WorkerPool,
        stats: &'a JobCounters,
    ) -> Self {
        Self {
            store,
            sealer,
            pool,
            stats,
            unconfirmed: Mutex::default(),
            last_pages: Mutex::default(),
            sealed: Mutex::default(),
        }
    }

    /// Returns the root of the stream's tree, which is durable after the next [`Self::confirm`].
    /// `inspect` sees each chunk in order.
    pub(crate) async fn run(
        &self,
        input: StreamInput,
        inspect: &mut (dyn FnMut(&[u8]) + Send),
    ) -> Result<Layer, JobError> {
        // Neither queue is ever full, so requests that a barrier waits for are never stalled.
        let ((cut, mut to_send), (sent, to_confirm)) =
            (mpsc::channel(MAX_BLOCKS), mpsc::channel(MAX_BLOCKS));
        let sending = async move {
            let blocks = futures::stream::poll_fn(|cx| to_send.poll_recv(cx));
            let mut blocks = blocks
                .map(|(chunks, memory)| self.send(chunks, memory).boxed())
                .buffered(BLOCKS_IN_PROGRESS);
            while let Some(block) = blocks.try_next().await? {
                // The receiver is gone only after an error.
                let _ = sent.send(block).await;
            }
            Ok(())
        };
        Ok(tokio::try_join!(self.cut(input, inspect, cut), sending, self.build_tree(to_confirm))?.2)
    }

    /// Like [`Self::run`], for data that never comes again: each piece of the input is a chunk, and
    /// storage is not asked for it.
    pub(crate) async fn run_fixed(
        &self,
        mut input: StreamInput,
        inspect: &mut (dyn FnMut(&[u8]) + Send),
    ) -> Result<Layer, JobError> {
        let mut tree = StreamTreeBuilder::new(self.sealer.clone());
        let (mut last, mut last_id) = (None, ChunkId::HOLE);
        loop {
            let send = |piece: Bytes| {
                JobCounters::add(&self.stats.read_bytes, piece.len() as u64);
                inspect(&piece);
                let is_repeated = last.replace(piece.clone()).as_ref() == Some(&piece);
                self.send_piece(piece, is_repeated).boxed()
            };
            let pieces = input.by_ref().take(PIECES_PER_BARRIER).err_into::<JobError>();
            let sending = pieces.map_ok(send).try_buffered(PIECES_IN_PROGRESS);
            let sent = sending.try_collect::<Vec<_>>().boxed().await?;
            for id in &sent {
                last_id = id.unwrap_or(last_id);
                tree.push(last_id)?;
            }
            if sent.len() < PIECES_PER_BARRIER {
                return self.finish(tree);
            }
            self.confirm(tree.take_pages()).await?;
        }
    }

    async fn send_piece(
        &self,
        piece: Bytes,
        is_repeated: bool,
    ) -> Result<Option<ChunkId>, JobError> {
        if is_repeated {
            JobCounters::add(&self.stats.known_bytes, piece.len() as u64);
            return Ok(None);
        }
        let sealer = self.sealer.clone();
        let seal = move || sealer.seal(Kind::Data, sealer.chunk_id(&piece), &[], &piece);
        let record = self.pool.run(seal).await??;
        JobCounters::add(&self.stats.chunks_new, 1);
        self.sealed.lock().push(record.clone());
        let id = record.id();
        self.put(vec![record]).await.map(|()| Some(id))
    }

    async fn cut(
        &self,
        mut input: StreamInput,
        inspect: &mut (dyn FnMut(&[u8]) + Send),
        blocks: mpsc::Sender<(Vec<Bytes>, OwnedSemaphorePermit)>,
    ) -> Result<(), JobError> {
        // With a secret seed, the lengths of chunks do not show which known file a stream holds.
        let seed = self.sealer.id_of(Kind::State, &[], b"stream boundaries");
        let seed = u64::from_le_bytes(*seed.0.first_chunk().expect("an id is longer"));
        let (memory, mut rest, mut has_ended) =
            (Arc::new(Semaphore::new(MAX_BLOCKS)), Bytes::new(), false);
        while !has_ended {
            let memory = memory.clone().acquire_owned().await.expect("it is never closed");
            let mut block = BytesMut::with_capacity(BLOCK_BYTES + MAX_CHUNK_BYTES);
            block.extend_from_slice(&rest);
            while block.len() < BLOCK_BYTES && !has_ended {
                let data = input.try_next().await?;
                has_ended = data.is_none();
                let data = data.unwrap_or_default();
                JobCounters::add(&self.stats.read_bytes, data.len() as u64);
                block.extend_from_slice(&data);
            }
            let mut chunks = self.pool.run(move || chunks_of(&block.freeze(), seed)).await?;
            // The end of a block is no boundary.
            rest = chunks.pop_if(|_| !has_ended).unwrap_or_default();
            chunks.iter().for_each(|chunk| inspect(chunk));
            let _ = blocks.send((chunks, memory)).await;
        }
        Ok(())
    }

    async fn send(
        &self,
        chunks: Vec<Bytes>,
        memory: OwnedSemaphorePermit,
    ) -> Result<SentBlock, JobError> {
        let sealer = self.sealer.clone();
        let hash = move || {
            let mut hashed: Vec<(ChunkId, Bytes)> = Vec::new();
            for chunk in chunks {
                let repeated = hashed.last().filter(|last| last.1 == chunk).cloned();
                hashed.push(repeated.unwrap_or_else(|| (sealer.chunk_id(&chunk), chunk)));
            }
            hashed
        };
        let mut new = self.pool.run(hash).await?;
        let ids = |chunks: &[(ChunkId, Bytes)]| Vec::from_iter(chunks.iter().map(|(id, _)| *id));
        let bytes = |chunks: &[(ChunkId, Bytes)]| {
            chunks.iter().map(|(_, chunk)| chunk.len() as u64).sum::<u64>()
        };
        let (chunks, total) = (ids(&new), bytes(&new));
        new.retain(|(id, chunk)| match self.unconfirmed.lock().entry(*id) {
            Entry::Vacant(entry) => {
                entry.insert(chunk.clone());
                true
            }
            Entry::Occupied(_) => false,
        });
        let own = ids(&new);
        let lacking = self.store.lacking(&own, &[]).await?;
        new.retain(|(id, _)| lacking.contains(id));
        JobCounters::add(&self.stats.known_bytes, total - bytes(&new));
        JobCounters::add(&self.stats.chunks_known, (chunks.len() - new.len()) as u64);
        JobCounters::add(&self.stats.chunks_new, new.len() as u64);
        self.put(self.seal(new).await?).await?;
        Ok(SentBlock { chunks, own, _memory: memory })
    }

    async fn build_tree(&self, mut sent: mpsc::Receiver<SentBlock>) -> Result<Layer, JobError> {
        let (mut tree, mut blocks) = (StreamTreeBuilder::new(self.sealer.clone()), Vec::new());
        while let Some(block) = sent.recv().await {
            block.chunks.iter().try_for_each(|id| tree.push(*id))?;
            blocks.push(block);
            if blocks.len() == BLOCKS_PER_BARRIER {
                self.confirm(tree.take_pages()).await?;
                let mut unconfirmed = self.unconfirmed.lock();
                blocks
                    .drain(..)
                    .flat_map(|block| block.own)
                    .for_each(|id| _ = unconfirmed.remove(&id));
            }
        }
        self.finish(tree)
    }

    fn finish(&self, mut tree: StreamTreeBuilder) -> Result<Layer, JobError> {
        let root = tree.finish()?.ok_or(StreamError::Empty)?;
        *self.last_pages.lock() = tree.take_pages();
        Ok(root)
    }

    /// Stores pages, and makes them durable with all chunks that were sent before.
    pub(crate) async fn confirm(&self, pages: Vec<Record>) -> Result<(), JobError> {
        let pages = [std::mem::take(&mut *self.last_pages.lock()), pages].concat();
        let (mut sent, mut new) = (std::mem::take(&mut *self.sealed.lock()), pages.clone());
        // The pages above chunks that were sent unasked are as new as those.
        if sent.is_empty() {
            let ids: Vec<ChunkId> = pages.iter().map(Record::id).collect();
            let lacking = self.store.lacking(&ids, &[]).await?;
            new.retain(|page| lacking.contains(&page.id()));
        }
        sent.extend(pages);
        self.put(new).await?;
        for round in 0..MAX_RESEND_ROUNDS {
            let lost = match self.store.barrier().await {
                Ok(()) => return Ok(()),
                Err(BarrierError::Lost { ids }) => ids,
                Err(BarrierError::Store(error)) => return Err(error.into()),
            };
            tokio::time::sleep(ROUND_BACKOFF * round).await;
            for id in lost {
                let chunk = self.unconfirmed.lock().get(&id).cloned();
                let records = match (chunk, sent.iter().find(|record| record.id() == id)) {
                    (Some(chunk), _) => self.seal(vec![(id, chunk)]).await?,
                    (_, Some(record)) => vec![record.clone()],
                    _ => return Err(PipelineError::KeepsLosing { rounds: round + 1 }.into()),
                };
                self.put(records).await?;
            }
        }
        Err(PipelineError::KeepsLosing { rounds: MAX_RESEND_ROUNDS }.into())
    }

    async fn seal(&self, chunks: Vec<(ChunkId, Bytes)>) -> Result<Vec<Record>, JobError> {
        let sealer = self.sealer.clone();
        let seal = move |(id, chunk): (_, Bytes)| sealer.seal(Kind::Data, id, &[], &chunk);
        Ok(self
            .pool
            .run(|| chunks.into_iter().map(seal).collect::<Result<_, SealError>>())
            .await??)
    }

    async fn put(&self, records: Vec<Record>) -> Result<(), JobError> {
        for record in records {
            self.stats.sent(record.bytes().len() as u64);
            self.store.put(record).await?;
        }
        Ok(())
    }
}

fn chunks_of(block: &Bytes, seed: u64) -> Vec<Bytes> {
    let cuts = FastCDC::with_level_and_seed(
        block,
        MIN_CHUNK_BYTES,
        AVERAGE_CHUNK_BYTES,
        MAX_CHUNK_BYTES,
        Normalization::Level1,
        seed,
    );
    cuts.map(|cut| block.slice(cut.offset..cut.offset + cut.length)).collect()
}
