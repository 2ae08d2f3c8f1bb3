//! The thread that writes the fetched parts of a disk to its file.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use futures::StreamExt;
use outrider_disk::DiskError;
use outrider_hypervisor::NewDisk;
use outrider_process::io::buffers::BufferPool;
use outrider_process::runtime::blocking;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;

use super::DurabilityMarks;
use super::leaves::DiskPart;
use crate::pipeline::PlainChunk;

/// Bytes after which the system is asked to write its cache of the file to the disk.
const WRITE_BACK_BYTES: u64 = 16 << 20;
/// Maximum number of parts that are written at once.
const PARTS_PER_BATCH: usize = 4;

/// The place of a part in the order of writes. It is closed if the part cannot be fetched.
pub(super) type QueuedPart = oneshot::Receiver<FetchedPart>;

/// A part with the content of each of its chunks.
pub(super) struct FetchedPart {
    pub(super) part: DiskPart,
    pub(super) contents: Vec<PlainChunk>,
    /// Its share of the bytes in flight.
    pub(super) _budget: OwnedSemaphorePermit,
}

/// Runs [`write_all`] on a thread of its own, or as a task of a simulation. On the worker pool it could
/// deadlock, because it waits for chunks that the pool decrypts.
pub(super) fn start(
    disk: Box<dyn NewDisk>,
    path: PathBuf,
    queue: mpsc::Receiver<QueuedPart>,
    marks: Option<DurabilityMarks>,
    buffers: Arc<BufferPool>,
) -> JoinHandle<Result<Option<u64>, DiskError>> {
    let writing = async move { write_all(disk, &path, queue, marks, &buffers).await };
    if blocking::is_single_threaded() {
        tokio::spawn(writing)
    } else {
        tokio::task::spawn_blocking(|| futures::executor::block_on(writing))
    }
}

/// Writes parts until their queue is closed, and finishes the disk. Returns the number of bytes
/// written, or `None` if a part did not arrive. Blocks.
async fn write_all(
    mut disk: Box<dyn NewDisk>,
    path: &Path,
    queue: mpsc::Receiver<QueuedPart>,
    marks: Option<DurabilityMarks>,
    buffers: &Arc<BufferPool>,
) -> Result<Option<u64>, DiskError> {
    disk.bypass_cache();

    // For the writes that do not bypass it. The disk then works while chunks are fetched, instead of
    // afterwards, and a large restore does not fill the host's memory.
    let file = std::fs::File::open(path).ok();
    let write_back =
        || file.iter().for_each(|file| outrider_process::io::fs::forget_cached(file, 0, 0));

    let mut written_bytes = 0;
    let mut last_sync = Instant::now();

    // Parts only pile up while the disk is the slowest stage.
    let mut batches = ReceiverStream::new(queue).buffered(1).ready_chunks(PARTS_PER_BATCH);
    while let Some(batch) = batches.next().await {
        let Ok(parts) = batch.into_iter().collect::<Result<Vec<_>, _>>() else { return Ok(None) };

        let len = write_parts(&mut *disk, &parts, buffers)?;
        written_bytes += len;
        if written_bytes % WRITE_BACK_BYTES < len {
            write_back();
        }

        let leaves_done =
            parts.into_iter().map(|fetched| fetched.part.leaves_done).max().unwrap_or(0);
        let is_due = |marks: &&DurabilityMarks| {
            leaves_done > *marks.durable.borrow() && last_sync.elapsed() >= marks.every
        };
        if let Some(marks) = marks.as_ref().filter(is_due) {
            if disk.sync()? {
                marks.durable.send_replace(leaves_done);
            }
            last_sync = Instant::now();
        }
    }

    disk.finish()?;
    Ok(Some(written_bytes))
}

/// Returns the number of bytes written. Chunks that are apart in memory are joined first.
fn write_parts(
    disk: &mut dyn NewDisk,
    parts: &[FetchedPart],
    buffers: &Arc<BufferPool>,
) -> Result<u64, DiskError> {
    let mut runs = Vec::new();
    for FetchedPart { part, contents, .. } in parts {
        for &(offset, len) in &part.zeros {
            disk.write_zeroes(offset, len)?;
        }

        let mut contents = &contents[..];
        for run in
            part.chunks.chunk_by(|chunk, next| chunk.offset + chunk.len as u64 == next.offset)
        {
            let chunks;
            (chunks, contents) = contents.split_at(run.len());
            let join = || buffers.join(chunks.iter().map(|chunk| &chunk[..]));
            runs.push((run[0].offset, PlainChunk::adjacent(chunks.iter()).unwrap_or_else(join)));
        }
    }

    let writes = Vec::from_iter(runs.iter().map(|(offset, bytes)| (*offset, &bytes[..])));
    disk.write_batch(&writes)?;
    Ok(writes.iter().map(|(_, bytes)| bytes.len() as u64).sum())
}
