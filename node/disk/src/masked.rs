//! A disk on which some ranges read as zeros.

use std::sync::Arc;

use crate::{ByteRange, DiskError, DiskInfo, RangeSet, ReadDisk};

/// Wraps a disk and masks some of its ranges. Masked ranges read as zeros, are not allocated, and
/// are not read from the underlying disk.
pub struct MaskedDisk {
    disk: Arc<dyn ReadDisk>,
    masked: RangeSet,
}

impl MaskedDisk {
    /// Masks the ranges `masked` of `disk`. Ranges beyond the disk's end are ignored.
    #[must_use]
    pub fn new(disk: Arc<dyn ReadDisk>, mut masked: RangeSet) -> Self {
        masked.clamp(disk.info().size);
        Self { disk, masked }
    }

    /// The ranges that read as zeros.
    #[must_use]
    pub fn masked(&self) -> &RangeSet {
        &self.masked
    }
}

impl ReadDisk for MaskedDisk {
    fn info(&self) -> &DiskInfo {
        self.disk.info()
    }

    fn wait_before(&self, bytes: u64) -> std::time::Duration {
        self.disk.wait_before(bytes)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        if !self.masked.overlaps(offset, buf.len() as u64) {
            return self.disk.read_at(offset, buf);
        }
        buf.fill(0);
        let (mut at, end) = (offset, offset + buf.len() as u64);
        while at < end {
            let hole = self.masked.first_ending_after(at).unwrap_or(ByteRange::new(end, 0));
            if hole.start > at {
                self.disk.read_at(
                    at,
                    &mut buf[(at - offset) as usize..(hole.start.min(end) - offset) as usize],
                )?;
            }
            at = hole.end();
        }
        Ok(())
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        Ok(self.disk.allocated()?.subtract(&self.masked))
    }
}
