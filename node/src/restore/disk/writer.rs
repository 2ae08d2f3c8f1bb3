//! The thread that writes the fetched parts of a disk to its file.

use std::path::{Path, PathBuf};
use std::time::Instant;

use outrider_disk::DiskError;
use outrider_hypervisor::NewDisk;
use outrider_process::io::uncached;
use outrider_process::runtime::blocking;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::task::JoinHandle;

use super::DurabilityMarks;
use super::leaves::DiskPart;
use crate::pipeline::PlainChunk;

/// Bytes after which the system is asked to write its cache of the file to the disk.
const WRITE_BACK_BYTES: u64 = 16 << 20;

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
) -> JoinHandle<Result<Option<u64>, DiskError>> {
    let writing = async move { write_all(disk, &path, queue, marks).await };
    if blocking::is_single_threaded() {
        tokio::spawn(writing)
    } else {
        blocking::spawn(|| futures::executor::block_on(writing))
    }
}

/// Writes parts until their queue is closed, and finishes the disk. Returns the number of bytes
/// written, or `None` if a part did not arrive. Blocks.
async fn write_all(
    mut disk: Box<dyn NewDisk>,
    path: &Path,
    mut queue: mpsc::Receiver<QueuedPart>,
    marks: Option<DurabilityMarks>,
) -> Result<Option<u64>, DiskError> {
    disk.bypass_cache();
    // For the writes that do not bypass it. The disk then works while chunks are fetched, instead of
    // afterwards, and a large restore does not fill the host's memory.
    let file = std::fs::File::open(path).ok();
    let write_back =
        || file.iter().for_each(|file| outrider_process::io::fs::forget_cached(file, 0, 0));
    let (mut written, mut buffer) = (0, Vec::new());
    let mut last = Instant::now();
    while let Some(queued) = queue.recv().await {
        let Ok(FetchedPart { part, contents, _budget }) = queued.await else {
            return Ok(None);
        };
        for &(offset, len) in &part.zeros {
            disk.write_zeroes(offset, len)?;
        }
        let mut contents = &contents[..];
        for run in
            part.chunks.chunk_by(|chunk, next| chunk.offset + chunk.len as u64 == next.offset)
        {
            let chunks;
            (chunks, contents) = contents.split_at(run.len());
            let bytes = PlainChunk::adjacent(chunks.iter())
                .unwrap_or_else(|| uncached::join(&mut buffer, chunks.iter().map(|c| &c[..])));
            disk.write_at(run[0].offset, bytes)?;
            written += bytes.len() as u64;
            if written % WRITE_BACK_BYTES < bytes.len() as u64 {
                write_back();
            }
        }
        let due = |marks: &&DurabilityMarks| {
            part.leaves_done > *marks.durable.borrow() && last.elapsed() >= marks.every
        };
        if let Some(marks) = marks.as_ref().filter(due) {
            if disk.sync()? {
                marks.durable.send_replace(part.leaves_done);
            }
            last = Instant::now();
        }
    }
    disk.finish()?;
    Ok(Some(written))
}
