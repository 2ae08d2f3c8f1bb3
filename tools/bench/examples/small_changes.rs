//! Calculates what daily backups of some disks would store with each chunk size, and with patches.
//!
//! `cargo run --release -p outrider-bench --example small_changes -- a1.vhdx,a2.avhdx b1.raw,b2.raw`
//!
//! Each argument names the images of one disk, one for each day. All disks share their chunks.

use std::collections::HashMap;
use std::error::Error;

use outrider_disk::open_disk;
use outrider_proto::record::{HEADER_LEN, TAG_LEN};
use outrider_proto::seal::{compress_into, is_zero};
use outrider_terminal::output;

/// Bytes that are read at once. Every candidate's chunk size divides it.
const READ_LEN: usize = 256 << 10;
/// The unit of a patch, bytes.
const BLOCK_LEN: usize = 4096;

/// A way to store the disks, with the records that it needs.
#[derive(Default)]
struct Candidate {
    chunk_size: usize,
    /// Whether a chunk is stored as the blocks in which it differs from the last complete chunk at
    /// its offset, if a quarter of it is the same. Outrider has no such records.
    patches: bool,
    /// The first day of each record, and its length in bytes.
    records: HashMap<blake3::Hash, (usize, usize)>,
    /// Records that a restore of the last day reads.
    restore_reads: usize,
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut candidates = [(256, false), (128, false), (64, false), (256, true)]
        .map(|(kib, patches)| Candidate { chunk_size: kib << 10, patches, ..Candidate::default() });
    if std::env::args().len() < 2 {
        return Err("name the images of each disk: DAY1,DAY2,... DAY1,DAY2,...".into());
    }
    for paths in std::env::args().skip(1) {
        let images = paths.split(',').map(open_disk).collect::<Result<Vec<_>, _>>()?;
        let size = images[0].info().size;
        if images.iter().any(|image| image.info().size != size) {
            return Err(format!("{paths} are not images of one disk: their sizes differ").into());
        }
        let mut days = vec![vec![0; READ_LEN]; images.len()];
        for offset in (0..size).step_by(READ_LEN) {
            let len = (size - offset).min(READ_LEN as u64) as usize;
            for (image, bytes) in images.iter().zip(&mut days) {
                image.read_at(offset, &mut bytes[..len])?;
            }
            for candidate in &mut candidates {
                for start in (0..len).step_by(candidate.chunk_size) {
                    let end = len.min(start + candidate.chunk_size);
                    candidate.add(&days.iter().map(|day| &day[start..end]).collect::<Vec<_>>());
                }
            }
        }
    }
    let head = ["chunks", "first day, MiB", "later days", "total", "records", "read by a restore"];
    output::table(head, candidates.iter().map(Candidate::row).collect()).print();
    Ok(())
}

impl Candidate {
    /// Stores the chunk at one offset, as it is on each day.
    fn add(&mut self, days: &[&[u8]]) {
        let (mut base, mut reads): (Option<&[u8]>, _) = (None, 0);
        for (day, &chunk) in days.iter().enumerate() {
            if day > 0 && chunk == days[day - 1] {
                continue;
            }
            if is_zero(chunk) {
                (base, reads) = (None, 0);
                continue;
            }
            let id = blake3::hash(chunk);
            let is_known = self.records.get(&id).is_some_and(|(first, _)| *first <= day);
            let patch = base.filter(|_| self.patches && !is_known).and_then(|base| {
                let id = blake3::keyed_hash(id.as_bytes(), base);
                Some((id, changed_blocks(base, chunk)?))
            });
            match patch {
                Some((id, blocks)) => {
                    self.store(id, day, &blocks);
                    reads = 2;
                }
                None => {
                    self.store(id, day, chunk);
                    (base, reads) = (Some(chunk), 1);
                }
            }
        }
        self.restore_reads += reads;
    }

    fn store(&mut self, id: blake3::Hash, day: usize, plain: &[u8]) {
        let (first, _) = self.records.entry(id).or_insert_with(|| {
            let len = compress_into(plain, &mut vec![0; plain.len()]).unwrap_or(plain.len());
            (day, HEADER_LEN + len + TAG_LEN)
        });
        *first = day.min(*first);
    }

    fn row(&self) -> [String; 6] {
        let mib = |counts: fn(usize) -> bool| {
            let records = self.records.values().filter(|(day, _)| counts(*day));
            format!("{:.0}", records.map(|(_, len)| *len as f64).sum::<f64>() / f64::from(1 << 20))
        };
        let patches = if self.patches { " and patches" } else { "" };
        [
            format!("{} KiB{patches}", self.chunk_size >> 10),
            mib(|day| day == 0),
            mib(|day| day > 0),
            mib(|_| true),
            self.records.len().to_string(),
            self.restore_reads.to_string(),
        ]
    }
}

/// The blocks of `chunk` that differ from `base`. `None` if they are more than three quarters of it.
fn changed_blocks(base: &[u8], chunk: &[u8]) -> Option<Vec<u8>> {
    let pairs = base.chunks(BLOCK_LEN).zip(chunk.chunks(BLOCK_LEN));
    let blocks: Vec<_> = pairs.filter(|(old, new)| old != new).map(|(_, new)| new).collect();
    (blocks.len() * BLOCK_LEN <= chunk.len() / 4 * 3).then(|| blocks.concat())
}
