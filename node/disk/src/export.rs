//! Exports a disk to another format.

use std::path::Path;

use crate::block_file::BlockFile;
use crate::{ByteRange, DiskError, RangeSet, ReadDisk};

/// Bytes copied at a time.
const STEP: u64 = 1 << 20;
/// The smallest hole: a block of common file systems.
const HOLE: usize = 4096;

/// Called with the number of allocated bytes copied so far and their total. Returns `false` to
/// stop.
pub type Progress<'a> = dyn FnMut(u64, u64) -> bool + 'a;

/// Writes a disk to a new raw image, with holes where the disk is zeros, and waits until the image
/// is on stable storage. Returns the number of bytes written. Removes the incomplete image if the
/// export fails.
///
/// # Errors
/// [`DiskError::Io`], also if the file exists; errors from reading.
pub fn to_raw(disk: &dyn ReadDisk, out_path: impl AsRef<Path>) -> Result<u64, DiskError> {
    to_raw_with_progress(disk, out_path, &mut |_, _| true)
}

/// As [`to_raw`], with progress reports.
///
/// # Errors
/// As [`to_raw`]; [`DiskError::Stopped`] if `progress` returned `false`.
pub fn to_raw_with_progress(
    disk: &dyn ReadDisk,
    out_path: impl AsRef<Path>,
    progress: &mut Progress<'_>,
) -> Result<u64, DiskError> {
    let path = out_path.as_ref();
    let out = BlockFile::create_new(path)?;
    copy(disk, &out, progress).inspect_err(|_| {
        // Return the error that stopped the export, not one from this cleanup.
        std::fs::remove_file(path).ok();
    })
}

fn copy(
    disk: &dyn ReadDisk,
    out: &BlockFile,
    progress: &mut Progress<'_>,
) -> Result<u64, DiskError> {
    out.set_len(disk.info().size)?;
    let allocated = disk.allocated()?;
    let total = allocated.total_len();
    let mut buf = vec![0; STEP as usize];
    let (mut written, mut copied) = (0, 0);
    for range in &allocated {
        for done in (0..range.len).step_by(STEP as usize) {
            let (at, part) = (range.start + done, &mut buf[..STEP.min(range.len - done) as usize]);
            disk.read_at(at, part)?;
            for data in &without_zeros(part) {
                out.write_all_at(at + data.start, &part[data.start as usize..data.end() as usize])?;
                written += data.len;
            }
            copied += part.len() as u64;
            if !progress(copied, total) {
                return Err(DiskError::Stopped { path: out.path().to_owned() });
            }
        }
    }
    out.sync()?;
    Ok(written)
}

/// The parts of `bytes` that cannot become holes.
fn without_zeros(bytes: &[u8]) -> RangeSet {
    let blocks = (0..).step_by(HOLE).zip(bytes.chunks(HOLE));
    let data = blocks.filter(|(_, block)| **block != [0; HOLE][..block.len()]);
    data.map(|(at, block)| ByteRange::new(at, block.len() as u64)).collect()
}
