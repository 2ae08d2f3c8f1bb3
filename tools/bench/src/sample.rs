//! Input of the stages: chunks of a real disk, or of a generated one.

use std::path::{Path, PathBuf};

use outrider_disk::vhdx::{CreateOptions, VhdxWriter};
use outrider_disk::{ReadDisk, open_disk};

use outrider_terminal::CommandError;

/// Chunk size of the default dedup domain.
pub(super) const CHUNK: usize = 256 << 10;
/// Size of one read; the agent's default.
const READ_BYTES: u64 = 4 << 20;
/// Maximum number of bytes kept in memory. The run of the whole pipeline still reads the complete
/// disk.
const MAX_SAMPLE_BYTES: u64 = 512 << 20;

/// The disk's first allocated chunks, in memory.
#[derive(Debug)]
pub(super) struct Sample {
    /// All chunks; the last one may be shorter.
    pub(super) chunks: Vec<Vec<u8>>,
    /// Total size of `chunks` in bytes.
    pub(super) bytes: u64,
    /// Allocated bytes of the complete disk.
    pub(super) allocated: u64,
}

impl Sample {
    /// Reads the sample from a disk.
    pub(super) fn read(path: &Path) -> Result<Self, CommandError> {
        let disk = open_disk(path)?;
        let size = disk.info().size;
        let ranges = disk.allocated()?.align_out(CHUNK as u64, size);
        let allocated = ranges.total_len();
        let mut chunks = Vec::new();
        let mut bytes = 0;
        'all: for range in &ranges {
            for at in (range.start..range.end()).step_by(CHUNK) {
                let mut chunk = vec![0; (CHUNK as u64).min(range.end() - at) as usize];
                disk.read_at(at, &mut chunk)?;
                bytes += chunk.len() as u64;
                chunks.push(chunk);
                if bytes >= MAX_SAMPLE_BYTES {
                    break 'all;
                }
            }
        }
        if chunks.is_empty() {
            return Err(CommandError::refused(format!(
                "{} holds no data to measure with",
                path.display()
            )));
        }
        Ok(Self { chunks, bytes, allocated })
    }
}

/// Reads all allocated bytes of a disk as the agent does, and returns their number.
pub(super) fn read_through(path: &Path) -> Result<u64, CommandError> {
    let disk = open_disk(path)?;
    let mut buf = vec![0; READ_BYTES as usize];
    let mut bytes = 0;
    for range in &disk.allocated()? {
        for at in (range.start..range.end()).step_by(READ_BYTES as usize) {
            let part = &mut buf[..READ_BYTES.min(range.end() - at) as usize];
            disk.read_at(at, part)?;
            bytes += part.len() as u64;
        }
    }
    Ok(bytes)
}

/// Creates a disk of the given size. A quarter is zeros; half of the rest is noise and half text.
/// No two chunks are equal.
pub(super) fn synthesize(folder: &Path, size: u64) -> Result<PathBuf, CommandError> {
    let path = folder.join("synthetic.vhdx");
    let size = size.next_multiple_of(1 << 20).max(1 << 20);
    let options = CreateOptions { block_size: 2 << 20, ..CreateOptions::dynamic(size) };
    let mut writer = VhdxWriter::create(&path, &options)?;
    let mut buf = vec![0; CHUNK];
    for at in (0..size).step_by(CHUNK) {
        if at / CHUNK as u64 % 4 == 3 {
            continue;
        }
        fill(at, &mut buf);
        let len = (CHUNK as u64).min(size - at) as usize;
        writer.write_at(at, &buf[..len])?;
    }
    writer.close()?;
    Ok(path)
}

/// Fills a buffer with the content that belongs to a number: half noise, half text.
pub(super) fn fill(at: u64, buf: &mut [u8]) {
    let mut state = at.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    for (number, block) in buf.as_chunks_mut::<4096>().0.iter_mut().enumerate() {
        let (noise, text) = block.split_at_mut(2048);
        for word in noise.as_chunks_mut::<8>().0 {
            // xorshift64: it is fast, and these numbers need not be unpredictable.
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            word.copy_from_slice(&state.to_le_bytes());
        }
        let line = format!("line {number} of the chunk at {at}: the quick brown fox\n");
        for part in text.chunks_mut(line.len()) {
            part.copy_from_slice(&line.as_bytes()[..part.len()]);
        }
    }
}
