//! The thread that writes the fetched parts of a disk to its file.

use std::path::Path;
use std::time::Instant;

use bytes::Bytes;
use outrider_disk::DiskError;
use outrider_hypervisor::NewDisk;
use outrider_process::io::uncached;
use tokio::sync::mpsc;

use super::DurabilityMarks;

/// Adjacent chunks are joined into writes of up to this length, bytes.
const MAX_WRITE_BYTES: usize = 4 << 20;
/// Bytes after which the system is asked to write its cache of the file to the disk.
const WRITE_BACK_BYTES: u64 = 16 << 20;

/// A part of a disk to be written.
pub(super) enum DiskExtent {
    /// Chunks with their offsets, in ascending order.
    Chunks(Vec<(u64, Bytes)>),
    Zeros(u64, u64),
    /// The parts of all leaf pages below this number were sent.
    UpTo(u64),
}

/// Writes pieces until their channel is closed, and finishes the disk. Returns the number of bytes
/// written. Blocks.
pub(super) fn write_all(
    mut disk: Box<dyn NewDisk>,
    path: &Path,
    mut pieces: mpsc::Receiver<DiskExtent>,
    marks: Option<DurabilityMarks>,
) -> Result<u64, DiskError> {
    disk.bypass_cache();
    // For the writes that do not bypass it. The disk then works while chunks are fetched, instead of
    // afterwards, and a large restore does not fill the host's memory.
    let file = std::fs::File::open(path).ok();
    let write_back =
        || file.iter().for_each(|file| outrider_process::io::fs::forget_cached(file, 0, 0));
    let (mut written, mut buffer) = (0, Vec::new());
    let mut last = Instant::now();
    while let Some(piece) = pieces.blocking_recv() {
        match piece {
            DiskExtent::Chunks(chunks) => {
                for run in runs(&chunks) {
                    let bytes = uncached::join(&mut buffer, run.iter().map(|(_, b)| &b[..]));
                    disk.write_at(run[0].0, bytes)?;
                    written += bytes.len() as u64;
                    if written % WRITE_BACK_BYTES < bytes.len() as u64 {
                        write_back();
                    }
                }
            }
            DiskExtent::Zeros(offset, len) => disk.write_zeroes(offset, len)?,
            DiskExtent::UpTo(leaf) => {
                let due = |marks: &&DurabilityMarks| {
                    leaf > *marks.durable.borrow() && last.elapsed() >= marks.every
                };
                if let Some(marks) = marks.as_ref().filter(due) {
                    if disk.sync()? {
                        marks.durable.send_replace(leaf);
                    }
                    last = Instant::now();
                }
            }
        }
    }
    disk.finish()?;
    Ok(written)
}

/// Splits chunks into those of one write each.
fn runs(chunks: &[(u64, Bytes)]) -> impl Iterator<Item = &[(u64, Bytes)]> {
    chunks
        .chunk_by(|(offset, bytes), (next, _)| offset + bytes.len() as u64 == *next)
        .flat_map(|run| run.chunks((MAX_WRITE_BYTES / run[0].1.len().max(1)).max(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_ends_at_a_hole_and_at_its_longest() {
        let half = Bytes::from(vec![1; MAX_WRITE_BYTES / 2]);
        let chunks = [0, 1, 2, 4, 5].map(|n| (n * half.len() as u64, half.clone()));
        assert_eq!(runs(&chunks).map(<[_]>::len).collect::<Vec<_>>(), [2, 1, 2]);
    }
}
