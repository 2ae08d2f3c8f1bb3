//! Reads the sectors of files, and verifies their checksums as the kernel does.

use super::damaged;
use super::tree::{NodePointer, Trees};
use crate::guest::GuestError;
use crate::guest::bytes::u32_at;

/// The object and the type of all items with checksums. The offset of each is a logical address.
const CHECKSUM_ITEMS: (u64, u8) = (u64::MAX - 9, 128);
const CHECKSUM_BYTES: usize = 4;

pub(super) struct DataReader<'a> {
    pub(super) trees: &'a Trees,
    /// `None` if its algorithm is not CRC-32C.
    pub(super) checksum_tree: Option<NodePointer>,
    pub(super) sector_bytes: usize,
}

impl DataReader<'_> {
    /// Fills `buf` from a logical address. A damaged sector is read from its second copy, if it has one.
    pub(super) fn read(&self, address: u64, buf: &mut [u8]) -> Result<(), GuestError> {
        let skipped = (address % self.sector_bytes as u64) as usize;
        let start = address - skipped as u64;
        let mut sectors = vec![0; (skipped + buf.len()).next_multiple_of(self.sector_bytes)];
        let [first_copy, last_copy] = self.trees.places(start, sectors.len() as u64)?;
        self.trees.window.content(first_copy, &mut sectors)?;

        let checksums = self.checksums(start, sectors.len())?;
        for (index, sector) in sectors.chunks_mut(self.sector_bytes).enumerate() {
            let is_sound = |sector: &[u8]| {
                checksums[index].is_none_or(|expected| crc32c::crc32c(sector) == expected)
            };
            if is_sound(sector) {
                continue;
            }

            let offset = (index * self.sector_bytes) as u64;
            self.trees.window.content(last_copy.saturating_add(offset), sector)?;
            if !is_sound(sector) {
                return Err(damaged(
                    "this file's data had a wrong checksum when it was backed up; restore it from \
                     an earlier recovery point",
                ));
            }
        }

        buf.copy_from_slice(&sectors[skipped..][..buf.len()]);
        Ok(())
    }

    /// One for each sector. Files with `nodatacow` or `nodatasum` have none.
    fn checksums(&self, start: u64, len: usize) -> Result<Vec<Option<u32>>, GuestError> {
        let mut checksums = vec![None; len / self.sector_bytes];
        let Some(tree) = self.checksum_tree else { return Ok(checksums) };
        let to_sectors = |bytes: u64| (bytes / self.sector_bytes as u64) as usize;

        // An item that fills a whole node may begin this far before the first sector.
        let reach = (self.trees.node_bytes / CHECKSUM_BYTES * self.sector_bytes) as u64;
        let addresses = start.saturating_sub(reach)..=start.saturating_add(len as u64);
        self.trees.items_within(tree, CHECKSUM_ITEMS, addresses, &mut |address, item| {
            let found = item
                .as_chunks::<CHECKSUM_BYTES>()
                .0
                .iter()
                .skip(to_sectors(start.saturating_sub(address)));
            let slots = checksums.iter_mut().skip(to_sectors(address.saturating_sub(start)));
            for (slot, checksum) in slots.zip(found) {
                *slot = Some(u32_at(checksum, 0));
            }
            Ok(())
        })?;
        Ok(checksums)
    }
}
