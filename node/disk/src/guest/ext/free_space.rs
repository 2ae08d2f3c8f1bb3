//! The free blocks, from the block bitmap of each group.

use super::{Ext, checksum};
use crate::guest::GuestError;
use crate::guest::bytes::{u16_at, u32_at};
use crate::guest::file_system::MIN_FREE_RANGE;
use crate::{ByteRange, RangeSet};

/// Flag of a group whose bitmap was never written.
const BLOCK_UNINIT: u16 = 0x2;

impl Ext {
    pub(super) fn free_ranges(&self) -> Result<RangeSet, GuestError> {
        let sb = &self.superblock;
        if self.replayed.is_some() || sb.doubt().is_some() || !sb.has_plain_bitmaps() {
            return Ok(RangeSet::new());
        }
        let table_blocks =
            (u64::from(sb.inodes_per_group) * u64::from(sb.inode_size)).div_ceil(sb.block);
        let range = |first: u64, count: u64| {
            ByteRange::new(self.window.on_disk(first.min(sb.blocks) * sb.block), count * sb.block)
        };
        let (mut free, mut tables) = (Vec::new(), Vec::new());
        for (group, start) in
            (0..).zip((sb.first_data_block..sb.blocks).step_by(sb.blocks_per_group as usize))
        {
            let bad =
                |detail: &str| GuestError::damaged("a block group of the ext file system", detail);
            let descriptor =
                self.verified_descriptor(group)?.ok_or_else(|| bad("its checksum is wrong"))?;
            let block_at = |at| {
                u64::from(u32_at(&descriptor, at)) | u64::from(u32_at(&descriptor, at + 0x20)) << 32
            };
            tables.extend([
                range(block_at(0), 1),
                range(block_at(4), 1),
                range(block_at(8), table_blocks),
            ]);
            let blocks = sb.blocks_per_group.min(sb.blocks - start);
            let counter =
                u64::from(u16_at(&descriptor, 0xc)) | u64::from(u16_at(&descriptor, 0x2c)) << 16;
            let runs = match (u16_at(&descriptor, 0x12) & BLOCK_UNINIT != 0, sb.seed) {
                // Besides tables, it holds only the copies of the superblock and the descriptors, at its start.
                (true, Some(_)) => vec![(blocks.saturating_sub(counter), counter.min(blocks))],
                (true, None) => continue,
                (false, seed) => {
                    let bitmap = self.block(block_at(0))?;
                    let summed = &bitmap[..(sb.blocks_per_group / 8) as usize];
                    if seed.is_some_and(|seed| {
                        checksum(seed, summed) as u16 != u16_at(&descriptor, 0x18)
                    }) {
                        return Err(bad("the checksum of its bitmap is wrong"));
                    }
                    clear_runs(&bitmap, blocks)
                }
            };
            if runs.iter().map(|(_, count)| count).sum::<u64>() != counter {
                return Err(bad("its bitmap and its count of free blocks differ"));
            }
            let runs = runs.into_iter().map(|(first, count)| range(start + first, count));
            free.extend(runs.filter(|run| run.len >= MIN_FREE_RANGE));
        }
        Ok(RangeSet::from_iter(free).subtract(&RangeSet::from_iter(tables)))
    }

    /// The first 64 bytes, of which a short descriptor leaves the upper half zero.
    fn verified_descriptor(&self, group: u64) -> Result<Option<Vec<u8>>, GuestError> {
        let (at, len) = self.superblock.descriptor_of(group);
        let mut bytes = self.window.bytes(at, len)?;
        let stored = u16_at(&bytes, 0x1e);
        bytes[0x1e..0x20].fill(0);
        let sum = |seed| checksum(checksum(seed, &(group as u32).to_le_bytes()), &bytes) as u16;
        let is_sound = self.superblock.seed.is_none_or(|seed| sum(seed) == stored);
        bytes.resize(64, 0);
        Ok(is_sound.then_some(bytes))
    }
}

/// Start and length of each run of zeros among the first `bits`.
fn clear_runs(bitmap: &[u8], bits: u64) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for bit in (0..bits).filter(|bit| bitmap[(bit / 8) as usize] >> (bit % 8) & 1 == 0) {
        match runs.last_mut() {
            Some((first, count)) if *first + *count == bit => *count += 1,
            _ => runs.push((bit, 1)),
        }
    }
    runs
}
