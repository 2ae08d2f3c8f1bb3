//! What has to be known of a VHDX before [`VhdxWriter`](super::VhdxWriter) changes it.

use std::collections::BTreeSet;

use super::bat::Payload;
use super::region::{TABLE_LEN, TABLE_OFFSETS};
use super::{MIB, Region, RegionTable, VhdxLayer};
use crate::error::FormatError;
use crate::growth::{FileWrites, parts_within, touched_blocks};
use crate::{DiskError, DiskKind, RangeSet, ReadLayer};

impl VhdxLayer {
    /// See [`Layer::check_for_writing`](crate::Layer::check_for_writing).
    pub(crate) fn check_for_writing(&self) -> Result<(), DiskError> {
        let damaged = |error: FormatError| error.in_file(&self.image.path);
        let log = Region { offset: self.header.log_offset, length: self.header.log_length };
        if log.length == 0 {
            return Err(damaged(FormatError::corrupt("log", "has no bytes")));
        }

        // New blocks begin at the end of the file, and would land in a region that lies beyond it.
        let RegionTable { bat, metadata } = self.regions;
        for (name, region) in
            [("log", log), ("block allocation table", bat), ("metadata", metadata)]
        {
            if region.end() > self.image.len.next_multiple_of(MIB) {
                return Err(self.image.truncated(name, region.end()));
            }
        }

        // Both copies change through the log, so no crash explains a difference. Other programs
        // read only the first.
        let first_copy = self.region_table(TABLE_OFFSETS[0])?.map_err(damaged)?;
        if self.region_table(TABLE_OFFSETS[1])?.is_ok_and(|copy| copy != first_copy) {
            return Err(damaged(FormatError::corrupt("region table", "differs from its copy")));
        }

        self.check()
    }

    fn region_table(&self, offset: u64) -> Result<Result<RegionTable, FormatError>, DiskError> {
        let mut bytes = vec![0; TABLE_LEN];
        self.image.read("region table", offset, &mut bytes)?;
        Ok(RegionTable::parse(&bytes))
    }

    /// See [`Layer::growth`](crate::Layer::growth).
    pub(crate) fn file_writes(
        &self,
        data: &RangeSet,
        zeros: &RangeSet,
    ) -> Result<FileWrites, DiskError> {
        let geometry = self.geometry;
        let kind = self.metadata.kind;
        let mut written = data.union(zeros);
        written.clamp(geometry.size);

        let mut writes = self.writes_of_opening();
        let mut chunks_with_new_bitmap = BTreeSet::new();
        for block in touched_blocks(&written, geometry.block_size) {
            let start = block * geometry.block_size;
            let end = start + geometry.visible(block);
            let has_data = data.overlaps(start, end - start);
            let is_released = kind != DiskKind::Fixed
                && parts_within(zeros, start, end).any(|part| part.len == end - start);
            let payload = self.payload(block)?;
            let shows_parent = kind == DiskKind::Differencing
                && matches!(payload, Payload::NotPresent | Payload::Partial(_));

            writes.overwrite(self.bat.entry_offset(geometry.payload_index(block)), 8);
            match payload {
                _ if is_released && !has_data => continue,
                Payload::Full(at) | Payload::Partial(at) => {
                    for part in parts_within(&written, start, end) {
                        writes.overwrite(at + part.start - start, part.len);
                    }
                    if is_released {
                        writes.append(geometry.block_size);
                    }
                }
                Payload::NotPresent | Payload::Zero if has_data || shows_parent => {
                    writes.append(geometry.block_size);
                }
                Payload::NotPresent | Payload::Zero => {}
            }

            // Even a whole block needs a sector bitmap if it is written in pieces.
            if shows_parent {
                if let Some(at) = self.bitmap_block(block)? {
                    writes.overwrite(at + geometry.bitmap_offset(block), geometry.bitmap_len());
                } else if chunks_with_new_bitmap.insert(block / geometry.ratio) {
                    writes.append(MIB);
                    writes.overwrite(self.bat.entry_offset(geometry.bitmap_index(block)), 8);
                }
            }
        }

        if writes.appended_bytes() > 0 {
            writes.append(self.image.len.next_multiple_of(MIB) - self.image.len);
        }
        Ok(writes)
    }

    /// Every writer replays the log, and then uses it.
    fn writes_of_opening(&self) -> FileWrites {
        let mut writes = FileWrites::default();
        writes.append(self.image.len - self.image.physical_len);
        for (start, end, _) in self.image.overlay.iter() {
            writes.overwrite(start, end - start);
        }

        for offset in super::header::HEADER_OFFSETS {
            writes.overwrite(offset, super::header::HEADER_LEN as u64);
        }
        writes.overwrite(self.header.log_offset, self.header.log_length.into());
        writes
    }
}
