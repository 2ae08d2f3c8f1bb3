//! What has to be known of a VHD before [`VhdWriter`](super::VhdWriter) changes it.

use super::layer::Blocks;
use super::locator::LocatorEntry;
use super::writer::ALIGNMENT;
use super::{SECTOR, VhdLayer, footer, header, table};
use crate::error::FormatError;
use crate::growth::{FileWrites, parts_within, touched_blocks};
use crate::occupied::OccupiedRanges;
use crate::{DiskError, DiskKind, RangeSet, ReadLayer};

impl VhdLayer {
    /// See [`Layer::check_for_writing`](crate::Layer::check_for_writing).
    pub(crate) fn check_for_writing(&self) -> Result<(), DiskError> {
        self.check()?;
        let Some(blocks) = &self.blocks else { return Ok(()) };

        let mut places = OccupiedRanges::new(SECTOR);
        let mut take = |structure, at: u64, len: u64| {
            // New blocks begin where the footer is.
            if at.saturating_add(len) <= self.footer_at.unwrap_or(u64::MAX) && places.take(at, len)
            {
                return Ok(());
            }
            let detail = format!("uses the place at {at}, which belongs to another structure");
            Err(FormatError::corrupt(structure, detail).in_file(&self.image.path))
        };

        let header_at = self.footer.header_offset.unwrap_or_default();
        let table_at = blocks.header.table_offset;
        take("footer", 0, footer::LEN as u64)?;
        take("dynamic header", header_at, header::LEN as u64)?;
        take(table::NAME, table_at, blocks.table.end() - table_at)?;
        for path in self.parent_path_ranges(blocks) {
            take("parent locator", path.start, path.len)?;
        }
        self.for_blocks(blocks, |block, at| {
            take(table::NAME, at, blocks.bitmap_len + blocks.visible(self.footer.size, block))
        })
    }

    /// The sectors that hold the parent's paths. Several paths may share one.
    fn parent_path_ranges(&self, blocks: &Blocks) -> RangeSet {
        let mut ranges = RangeSet::new();
        if self.footer.kind == DiskKind::Differencing {
            for (offset, len) in blocks.header.locators.iter().filter_map(LocatorEntry::text_range)
            {
                ranges.insert(offset, len as u64);
            }
        }
        ranges.align_out(SECTOR, u64::MAX)
    }

    /// See [`Layer::growth`](crate::Layer::growth).
    pub(crate) fn file_writes(
        &self,
        data: &RangeSet,
        zeros: &RangeSet,
    ) -> Result<FileWrites, DiskError> {
        let mut written = data.union(zeros);
        written.clamp(self.footer.size);

        let mut writes = FileWrites::default();
        let Some(blocks) = &self.blocks else {
            for range in &written {
                writes.overwrite(range.start, range.len);
            }
            return Ok(writes);
        };

        let new_block_bytes = blocks.bitmap_len + blocks.size + ALIGNMENT;
        if self.is_dirty() {
            // The footer goes behind the full length of the last block.
            writes.append(new_block_bytes);
        }

        for block in touched_blocks(&written, blocks.size) {
            let start = block * blocks.size;
            if let Some(at) = self.block_at(blocks, block)? {
                writes.overwrite(at, blocks.bitmap_len);
                for part in parts_within(&written, start, start + blocks.size) {
                    writes.overwrite(at + blocks.bitmap_len + part.start - start, part.len);
                }
            } else if self.footer.kind == DiskKind::Differencing
                || data.overlaps(start, blocks.size)
            {
                writes.overwrite(blocks.table.entry_offset(block), 4);
                writes.append(new_block_bytes);
            }
        }
        Ok(writes)
    }
}
