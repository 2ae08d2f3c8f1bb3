//! Measures the volume of the test VMs, with the writer of restores and the reader of backups.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use outrider_disk::{DiskFormat, DiskKind, DiskWriter};
use outrider_hypervisor::{FrozenSource, NewDisk};
use outrider_process::io::buffers::BufferPool;
use outrider_process::io::fs::free_space;
use outrider_wmi::files::HostFiles;
use ring::rand::{SecureRandom, SystemRandom};

use super::{Answer, Failure, Qualification};
use crate::source_files::open_chain;

pub(super) const DEFAULT_SAMPLE_BYTES: u64 = 256 << 20;
/// The sample takes at most this part of a production volume's free space, as a divisor.
const FREE_SPACE_DIVISOR: u64 = 8;
/// The sizes and numbers of requests are those of jobs with the default limits.
const LONG_REQUEST_BYTES: usize = 4 << 20;
const CHUNK_BYTES: usize = 256 << 10;
const WRITES_PER_BATCH: usize = 4;
const READERS: usize = 8;
/// Each block of this size begins with its offset, so that no storage can deduplicate it.
const BLOCK_BYTES: usize = 4096;

impl Qualification {
    pub(super) async fn volume_rates(&self) -> Answer {
        let files = Arc::clone(&self.hyperv.files);
        let folder = self.folder.clone();
        let size = self.sample_bytes.next_multiple_of(2 * LONG_REQUEST_BYTES as u64);
        self.local(move || measure(&files, &folder, size)).await
    }
}

/// Leaves its disk to the cleanup of the folder. Blocks.
fn measure(files: &Arc<dyn HostFiles>, folder: &Path, size: u64) -> Answer {
    let needed_bytes = size * FREE_SPACE_DIVISOR;
    if free_space(folder).map_err(Failure::error)? < needed_bytes {
        let needed_mib = needed_bytes >> 20;
        return Err(Failure::not_tested(&format!(
            "the volume has less than {needed_mib} MiB of free space; use another --dir"
        )));
    }

    let path = folder.join("rates.vhdx");
    let all = Vec::from_iter((0..size).step_by(LONG_REQUEST_BYTES));
    let writing = write(&path, size, &all)?;

    // No byte is read twice, because the host's cache would serve it.
    let scattered_end = size / 2;
    let second_half = &all[all.len() / 2..];
    // Backwards and with gaps, so that reading ahead does not help.
    let scattered = |first_chunk: usize| {
        let first = (first_chunk * CHUNK_BYTES) as u64;
        let mut offsets = Vec::from_iter((first..scattered_end).step_by(4 * CHUNK_BYTES));
        offsets.reverse();
        offsets
    };
    let disk = open_chain(files, &path)?;
    let alone = read(&*disk, &scattered(0), CHUNK_BYTES, 1)?;
    let together = read(&*disk, &scattered(2), CHUNK_BYTES, READERS)?;
    let reading = read(&*disk, second_half, LONG_REQUEST_BYTES, READERS)?;

    Ok(format!(
        "writes {writing:.0} MiB/s; reads {reading:.0} MiB/s; reads scattered chunks at \
         {together:.0} MiB/s with {READERS} readers, and at {alone:.0} MiB/s with one"
    ))
}

/// Returns the MiB per second until the disk is durable.
fn write(path: &Path, size: u64, offsets: &[u64]) -> Answer<f64> {
    let mut noise = vec![0_u8; LONG_REQUEST_BYTES];
    SystemRandom::new().fill(&mut noise).map_err(Failure::error)?;
    let buffers = Arc::<BufferPool>::default();
    let content_at = |offset: u64| {
        buffers.filled(LONG_REQUEST_BYTES, |bytes| {
            bytes.copy_from_slice(&noise);
            for (block, start) in bytes.chunks_mut(BLOCK_BYTES).zip((offset..).step_by(BLOCK_BYTES))
            {
                block[..8].copy_from_slice(&start.to_le_bytes());
            }
            Ok::<(), Failure>(())
        })
    };

    let options = outrider_disk::NewDisk::of(DiskFormat::Vhdx, DiskKind::Dynamic, size);
    let mut disk: Box<dyn NewDisk> = Box::new(DiskWriter::create(path, &options)?);
    disk.bypass_cache();

    let began = Instant::now();
    for batch in offsets.chunks(WRITES_PER_BATCH) {
        let contents = batch.iter().copied().map(content_at).collect::<Answer<Vec<_>>>()?;
        let writes = batch.iter().zip(&contents).map(|(offset, bytes)| (*offset, &bytes[..]));
        disk.write_batch(&Vec::from_iter(writes))?;
    }
    disk.finish()?;
    Ok(rate(offsets.len() * LONG_REQUEST_BYTES, began))
}

/// Returns the MiB per second of all readers together.
fn read(disk: &dyn FrozenSource, offsets: &[u64], len: usize, readers: usize) -> Answer<f64> {
    let buffers = Arc::<BufferPool>::default();
    let read_share = &|reader: usize| -> Answer<()> {
        for &offset in offsets.iter().skip(reader).step_by(readers) {
            let bytes = buffers.filled(len, |bytes| disk.read_at(offset, bytes))?;
            if !bytes.starts_with(&offset.to_le_bytes()) {
                let detail = format!("the test disk returns other data at byte {offset}");
                return Err(Failure::DataLoss(detail));
            }
        }
        Ok(())
    };

    let began = Instant::now();
    std::thread::scope(|scope| -> Answer<()> {
        let threads = (0..readers).map(|reader| scope.spawn(move || read_share(reader)));
        for thread in Vec::from_iter(threads) {
            thread.join().map_err(|_| Failure::error("a reader has panicked"))??;
        }
        Ok(())
    })?;
    Ok(rate(offsets.len() * len, began))
}

fn rate(bytes: usize, began: Instant) -> f64 {
    bytes as f64 / f64::from(1 << 20) / began.elapsed().as_secs_f64()
}
