//! The free space of an NTFS shadow copy. A cluster is skipped only if both Windows and the bitmap in the
//! copy's own bytes call it free, so neither an unflushed bitmap nor a misread answer loses data.

use std::io;
use std::sync::Arc;

use outrider_disk::guest::{FileId, FileSystem, GuestDisk, GuestError, Limits};
use outrider_disk::{RangeSet, ReadDisk};

use super::device::Device;

/// The record of `$Bitmap` in the master file table.
const BITMAP_FILE: FileId = FileId(6);

/// In steps of 8 clusters.
pub(super) fn of_ntfs(copy: &Device, disk: Arc<dyn ReadDisk>) -> io::Result<RangeSet> {
    let ntfs = file_system(disk).map_err(io::Error::other)?;
    let step = 8 * u64::from(ntfs.facts().cluster);
    let (steps, mut next, mut free) = (ntfs.facts().size / step, 0, RangeSet::new());
    while next < steps {
        let reported = copy.bitmap(next * 8)?;
        let mut stored = vec![u8::MAX; reported.len()];
        let len = ntfs.read(BITMAP_FILE, next, &mut stored).map_err(io::Error::other)?;
        for (index, bits) in (next..steps).zip(reported.iter().zip(&stored[..len])) {
            if bits == (&0, &0) {
                free.insert(index * step, step);
            }
        }
        next += reported.len() as u64;
    }
    Ok(free)
}

pub(super) fn file_system(disk: Arc<dyn ReadDisk>) -> Result<Box<dyn FileSystem>, GuestError> {
    let disk = GuestDisk::open(disk, Limits::default())?;
    disk.file_system(disk.volume(1)?)
}
