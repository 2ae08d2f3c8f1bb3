//! A disk on which some blocks are replaced with newer versions: a journal replayed in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ext::checksum;
use crate::{ByteRange, DiskError, DiskInfo, RangeSet, ReadDisk, Source};

/// The location of a block's newer version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Patch {
    /// Its offset on the disk, in bytes.
    pub(crate) place: u64,
    /// The first bytes of the block, if the journal stores zeros instead. The journal does so for
    /// blocks that would look like its own.
    pub(crate) begin: Option<[u8; 4]>,
    /// The checksum of the bytes in the journal: initial value, expected value, and a mask of the
    /// bits to compare.
    pub(crate) sum: Option<(u32, u32, u32)>,
}

/// A disk with its patches.
pub(crate) struct PatchedDisk {
    disk: Arc<dyn ReadDisk>,
    /// Block size in bytes.
    block: u64,
    /// Patches by the disk offset of the block that they replace.
    patches: BTreeMap<u64, Patch>,
}

impl PatchedDisk {
    pub(crate) fn new(disk: Arc<dyn ReadDisk>, block: u64, patches: BTreeMap<u64, Patch>) -> Self {
        Self { disk, block, patches }
    }

    fn newer(&self, patch: &Patch) -> Result<Vec<u8>, DiskError> {
        let mut bytes = vec![0; self.block as usize];
        self.disk.read_at(patch.place, &mut bytes)?;
        if let Some((seed, expected, mask)) = patch.sum
            && checksum(seed, &bytes) & mask != expected & mask
        {
            return Err(DiskError::Corrupt {
                path: "the guest's disk".into(),
                structure: "journal",
                detail: format!("has a block at byte {} whose checksum is wrong", patch.place),
            });
        }
        if let Some(begin) = patch.begin {
            bytes[..4].copy_from_slice(&begin);
        }
        Ok(bytes)
    }
}

impl ReadDisk for PatchedDisk {
    fn info(&self) -> &DiskInfo {
        self.disk.info()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.disk.read_at(offset, buf)?;
        let end = offset + buf.len() as u64;
        let first = (offset + 1).saturating_sub(self.block);
        for (start, patch) in self.patches.range(first..end) {
            overlay(buf, offset, &self.newer(patch)?, *start);
        }
        Ok(())
    }

    fn source(&self, range: ByteRange) -> Option<Source<'_>> {
        self.disk.source(unpatched_start(range, &self.patches, self.block)?)
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        self.disk.allocated()
    }
}

/// The part of a range before the first replaced block. `None` if it begins with one.
pub(crate) fn unpatched_start<T>(
    range: ByteRange,
    patches: &BTreeMap<u64, T>,
    block_bytes: u64,
) -> Option<ByteRange> {
    let first = range.start.saturating_sub(block_bytes - 1);
    let end = patches.range(first..range.end()).next().map_or(range.end(), |(start, _)| *start);
    (end > range.start).then(|| ByteRange::new(range.start, end - range.start))
}

/// Copies the bytes that two overlapping ranges share: `buf` was read at `offset`, and `newer` belongs
/// at `start`.
pub(crate) fn overlay(buf: &mut [u8], offset: u64, newer: &[u8], start: u64) {
    let from = offset.max(start);
    let to = (offset + buf.len() as u64).min(start + newer.len() as u64);
    buf[(from - offset) as usize..(to - offset) as usize]
        .copy_from_slice(&newer[(from - start) as usize..(to - start) as usize]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_of_a_range_ends_at_the_first_replaced_block() {
        let patches = BTreeMap::from([(1024, ()), (4096, ())]);
        let len_from = |start| unpatched_start(ByteRange::new(start, 2000), &patches, 512);

        let lengths = [0, 1023, 1024, 1535, 1536].map(|start| Some(len_from(start)?.len));
        assert_eq!(lengths, [Some(1024), Some(1), None, None, Some(2000)]);
    }
}
