//! The time that the processors and the disk of this machine need at least for a backup or a restore.

use std::path::Path;
use std::time::{Duration, Instant};

use outrider_disk::block_file::{BlockFile, ByteSource};
use outrider_process::identity::Identity;
use outrider_process::io::uncached;
use outrider_proto::seal::Sealer;

use super::Stopwatch;
use super::disks::CloneDisks;
use crate::sample::{CHUNK, Sample, fill};
use crate::{network, stages, storage};
use outrider_terminal::CommandError;

/// Seconds per byte of each stage when it has the machine to itself.
pub(super) struct StageCosts {
    /// BLAKE3.
    pub(super) hash: f64,
    /// zstd and AES.
    pub(super) seal: f64,
    /// AES, zstd and BLAKE3 of a restore, per sealed byte.
    pub(super) open: f64,
    /// Reading from the page cache.
    pub(super) read: f64,
    /// Both ends of QUIC.
    pub(super) quic: f64,
    /// Durable writes.
    pub(super) disk: f64,
}

impl StageCosts {
    /// Measures with every third chunk of the disks that have nothing in common.
    pub(super) async fn measure(
        disks: &CloneDisks,
        sealer: &Sealer,
        (server, client): (&Identity, &Identity),
        workers: usize,
        dir: &Path,
    ) -> Result<Self, CommandError> {
        let files = disks.paths[2..].iter().map(|path| BlockFile::open(path));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        let offsets = (0..files[0].size()?.min(1 << 30)).step_by(CHUNK);
        let (mut chunks, mut chunk, mut read) = (Vec::new(), vec![0; CHUNK], Duration::ZERO);
        for (offset, file) in offsets.zip(files.iter().cycle()) {
            let began = Instant::now();
            file.read_exact_at(offset, &mut chunk)?;
            read += began.elapsed();
            chunks.push(chunk.clone());
        }
        let bytes = (chunks.len() * CHUNK) as u64;
        let sample = Sample { chunks, bytes, allocated: bytes };
        let hash = stages::hash(&sample, workers, sealer);
        let (compress, lengths) = stages::compress(&sample, workers);
        let seal = compress + stages::encrypt(&sample, workers, sealer, &lengths);
        let records = stages::records(&sample, workers, sealer)?;
        let sealed: usize = records.iter().map(|record| record.bytes().len()).sum();
        let (open, _) = stages::on_each(&records, workers, |record| sealer.open(record).is_ok());
        let disk = storage::write_alone(&dir.join("alone"), &records)?;
        let watch = Stopwatch::start();
        network::quic(server, client, &records).await?;
        let quic = watch.row();
        Ok(Self {
            read: read.as_secs_f64() / workers as f64 / bytes as f64,
            quic: quic.seconds * quic.busy_cores.unwrap_or(1.0)
                / workers as f64
                / sealed.max(1) as f64,
            hash: hash.as_secs_f64() / bytes as f64,
            seal: seal.as_secs_f64() / bytes as f64,
            open: open.as_secs_f64() / sealed.max(1) as f64,
            disk: disk.as_secs_f64() / sealed.max(1) as f64,
        })
    }
}

/// The seconds that it takes to write one durable file of this size, as a restore does.
pub(super) fn write_file(dir: &Path, bytes: u64) -> Result<f64, CommandError> {
    let folder = tempfile::tempdir_in(dir)?;
    let file = BlockFile::create_new(&folder.path().join("alone"))?;
    file.bypass_cache();
    let (mut part, mut buffer) = (vec![0; 16 << 20], Vec::new());
    fill(1, &mut part);
    let part = uncached::join(&mut buffer, std::iter::once(&part[..]));
    let began = Instant::now();
    for offset in (0..bytes).step_by(part.len()) {
        file.write_all_at(offset, part)?;
    }
    file.sync()?;
    Ok(began.elapsed().as_secs_f64())
}
