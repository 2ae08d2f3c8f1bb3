//! Fetches and decrypts the parts of a disk, several at once, and queues them in their order.

use std::sync::Arc;

use futures::{FutureExt, StreamExt, TryStreamExt, future, stream};
use outrider_proto::ids::ChunkId;
use outrider_proto::record::Record;
use outrider_proto::seal::{SealError, Sealer};
use outrider_repository::BackendError;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use super::leaves::{DiskPart, LeafCursor};
use super::writer::{FetchedPart, QueuedPart};
use crate::pipeline::{
    BufferPool, JobCounters, PlainChunk, PoolError, SharedDownloads, SizedChunk,
};
use crate::restore::old_disk::{ChunkRequest, OldDisk};
use crate::restore::{RestoreError, RestoreReader};

/// Takes each chunk from the cheapest source: the old disk, another restore, or storage.
pub(super) struct PartFetcher<'a> {
    reader: &'a RestoreReader,
    old: Option<OldDisk>,
    downloads: Arc<SharedDownloads>,
    buffers: Arc<BufferPool>,
}

impl<'a> PartFetcher<'a> {
    pub(super) fn new(reader: &'a RestoreReader, old: Option<OldDisk>) -> Self {
        let (downloads, buffers) = (reader.pool.downloads.get(), reader.pool.buffers.get());
        Self { reader, old, downloads, buffers }
    }

    /// Queues all parts from leaf page `from` on. The queue's capacity bounds the parts in flight.
    pub(super) async fn fetch_all(
        &self,
        mut leaves: LeafCursor,
        from: u64,
        queue: &mpsc::Sender<QueuedPart>,
    ) -> Result<(), RestoreError> {
        let (planned, windows) = mpsc::channel(1);
        let planning = async move {
            loop {
                let window = leaves.next_window(self.reader, from).await?;
                if window.is_empty() || planned.send(window).await.is_err() {
                    return Ok::<_, RestoreError>(());
                }
            }
        };
        // One part after the other, so that a later one never holds what the next one waits for.
        let admit = |part: DiskPart| async move {
            let (done, queued) = oneshot::channel();
            // The writer has failed, and its error is the one that is reported.
            queue.send(queued).await.map_err(|_| PoolError)?;
            let bytes = part.chunks.iter().map(|chunk| chunk.len).sum();
            Ok((part, self.reader.pool.reserve(bytes).await, done))
        };
        let fetching = ReceiverStream::new(windows)
            .flat_map(stream::iter)
            .then(admit)
            .try_for_each_concurrent(None, |(part, budget, done)| async move {
                let contents = self.contents(&part.chunks).await?;
                JobCounters::add(&self.reader.stats.read_bytes, part.progress);
                let _ = done.send(FetchedPart { part, contents, _budget: budget });
                Ok(())
            });
        future::try_join(planning.boxed(), fetching.boxed()).await.map(drop)
    }

    /// The content of the chunks, in their order.
    async fn contents(&self, chunks: &[ChunkRequest]) -> Result<Vec<PlainChunk>, RestoreError> {
        let reader = self.reader;
        let at_hand = match &self.old {
            Some(old) => {
                let (old, sealer, wanted) = (old.clone(), reader.sealer.clone(), chunks.to_vec());
                reader.pool.run(move || old.find(&sealer, &wanted)).await?
            }
            None => vec![None; chunks.len()],
        };
        let missing = chunks.iter().zip(&at_hand).filter(|(_, bytes)| bytes.is_none());
        let missing: Vec<_> = missing.map(|(chunk, _)| (chunk.id, chunk.len)).collect();
        let mut fetched = self.downloads.get(&missing, |own| self.download(own)).await?.into_iter();
        let content = |(&ChunkRequest { id, len, .. }, at_hand): (_, Option<Vec<u8>>)| {
            if let Some(bytes) = at_hand {
                JobCounters::add(&reader.stats.known_bytes, bytes.len() as u64);
                return Ok(bytes.into());
            }
            let bytes = fetched.next().ok_or(BackendError::Missing { id })?;
            check_length(id, bytes.len(), len).map(|()| bytes)
        };
        chunks.iter().zip(at_hand).map(content).collect()
    }

    /// Fetches chunks of these lengths from storage, and decrypts them into one buffer.
    async fn download(&self, wanted: Vec<SizedChunk>) -> Result<Vec<PlainChunk>, RestoreError> {
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        let ids: Vec<ChunkId> = wanted.iter().map(|(id, _)| *id).collect();
        let records = self.reader.store.get(&ids).await?;
        let (sealer, buffers) = (self.reader.sealer.clone(), self.buffers.clone());
        self.reader.pool.run(move || open_all(&sealer, &buffers, &wanted, &records)).await?
    }
}

/// Blocks.
fn open_all(
    sealer: &Sealer,
    buffers: &Arc<BufferPool>,
    wanted: &[SizedChunk],
    records: &[Record],
) -> Result<Vec<PlainChunk>, RestoreError> {
    let lengths = wanted.iter().map(|(_, len)| *len);
    let buffer = buffers.filled(lengths.clone().sum(), |mut rest| {
        for (at, &(id, len)) in wanted.iter().enumerate() {
            let record = records.get(at).ok_or(BackendError::Missing { id })?;
            if record.id() != id {
                return Err(SealError::WrongContent { id }.into());
            }
            check_length(id, record.header().plain_len as usize, len)?;
            let plain;
            (plain, rest) = rest.split_at_mut(len);
            sealer.open_into(record, plain)?;
        }
        Ok::<_, RestoreError>(())
    })?;
    Ok(PlainChunk::split(&buffer, lengths))
}

fn check_length(id: ChunkId, found: usize, expected: usize) -> Result<(), RestoreError> {
    if found == expected { Ok(()) } else { Err(RestoreError::Length { id, found, expected }) }
}
