//! The time that the processors and the disk of this machine need at least for a backup or a restore.

use std::path::Path;

use outrider_disk::block_file::{BlockFile, ByteSource};
use outrider_proto::seal::Sealer;

use super::disks::Disks;
use crate::bench::sample::{CHUNK, Sample};
use crate::bench::{stages, storage};
use crate::report::Failure;

/// Seconds per byte of each stage when it has the machine to itself.
pub(super) struct Limits {
    /// BLAKE3.
    pub(super) hash: f64,
    /// zstd and AES.
    pub(super) seal: f64,
    /// Durable writes.
    pub(super) disk: f64,
}

impl Limits {
    /// Measures with every third chunk of the disks that have nothing in common.
    pub(super) fn measure(
        disks: &Disks,
        sealer: &Sealer,
        workers: usize,
        dir: &Path,
    ) -> Result<Self, Failure> {
        let files = disks.paths[2..].iter().map(|path| BlockFile::open(path));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        let offsets = (0..files[0].size()?.min(1 << 30)).step_by(CHUNK);
        let mut chunks = Vec::new();
        for (offset, file) in offsets.zip(files.iter().cycle()) {
            let mut chunk = vec![0; CHUNK];
            file.read_exact_at(offset, &mut chunk)?;
            chunks.push(chunk);
        }
        let bytes = (chunks.len() * CHUNK) as u64;
        let sample = Sample { chunks, bytes, allocated: bytes };
        let hash = stages::hash(&sample, workers, sealer);
        let (compress, lengths) = stages::compress(&sample, workers);
        let seal = compress + stages::encrypt(&sample, workers, sealer, &lengths);
        let records = stages::records(&sample, workers, sealer)?;
        let sealed: usize = records.iter().map(|record| record.bytes().len()).sum();
        let disk = storage::write_alone(&dir.join("alone"), &records)?;
        Ok(Self {
            hash: hash.as_secs_f64() / bytes as f64,
            seal: seal.as_secs_f64() / bytes as f64,
            disk: disk.as_secs_f64() / sealed.max(1) as f64,
        })
    }
}
