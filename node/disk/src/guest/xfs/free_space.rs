//! The free blocks, from the tree of free extents of each allocation group. Version 5 only.

use super::{Xfs, be16, be32, is_sound};
use crate::RangeSet;
use crate::guest::file_system::MIN_FREE_RANGE;
use crate::guest::{FileSystem, GuestError};

/// Size of the header of a block of the tree, in bytes.
const HEADER: usize = 56;
const NO_BLOCK: u32 = u32::MAX;

impl Xfs {
    pub(super) fn free_ranges(&self) -> Result<RangeSet, GuestError> {
        let mut free = RangeSet::new();
        if self.superblock.version5 && self.replay.is_idle() && self.doubt()?.is_none() {
            for group in 0..self.superblock.groups {
                self.add_free_extents(group, &mut free)?;
            }
        }
        Ok(free)
    }

    /// Descends to the first leaf, and follows its siblings.
    fn add_free_extents(&self, group: u64, free: &mut RangeSet) -> Result<(), GuestError> {
        let bad = || {
            GuestError::damaged(
                "the XFS volume",
                format!("the free space of allocation group {group} is inconsistent"),
            )
        };
        let sb = &self.superblock;
        let place = |block: u64, count: u64| {
            let first = group * sb.group_blocks + block;
            let fits = block + count <= sb.group_blocks && first + count <= sb.blocks;
            fits.then(|| first * sb.block).ok_or_else(bad)
        };
        let header = self.window.bytes(place(0, 1)? + sb.sector as u64, sb.sector)?;
        if !header.starts_with(b"XAGF") || !is_sound(&header, 216) {
            return Err(bad());
        }
        let (mut next, mut total, mut end) = (be32(&header, 16), 0, 0);
        while next != NO_BLOCK {
            let node = self.window.bytes(place(next.into(), 1)?, sb.block as usize)?;
            if !node.starts_with(b"AB3B") || !is_sound(&node, 52) {
                return Err(bad());
            }
            if be16(&node, 4) > 0 {
                next = be32(&node, HEADER + (node.len() - HEADER) / 12 * 8);
                continue;
            }
            for extent in node[HEADER..].as_chunks::<8>().0.iter().take(be16(&node, 6).into()) {
                let (first, count) = (u64::from(be32(extent, 0)), u64::from(be32(extent, 4)));
                if first < end {
                    return Err(bad());
                }
                (total, end) = (total + count, first + count);
                if count * sb.block >= MIN_FREE_RANGE {
                    free.insert(self.window.on_disk(place(first, count)?), count * sb.block);
                }
            }
            next = be32(&node, 12);
        }
        if total == u64::from(be32(&header, 52)) { Ok(()) } else { Err(bad()) }
    }
}
