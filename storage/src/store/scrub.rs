//! The store's operations for scrubs: verifying records in the tables, and having those
//! replaced that cannot be read.

use std::ops::Range;

use outrider_format::scan::Damage;
use outrider_format::segment::{self, SegmentNumber};
use outrider_process::runtime::blocking;
use outrider_proto::frame::Space;
use outrider_proto::ids::ChunkId;

use crate::empty_folder::lacks_segments;
use crate::error::StoreError;
use crate::index::Location;
use crate::losses::{LossState, Losses};

use super::Store;
use super::committer::{Command, FoundBy};

impl Store {
    /// Records that this node cannot read.
    pub(crate) fn losses(&self) -> &Losses {
        &self.shared.losses
    }

    /// Whether the index lists chunks although there are no segment files: the disk was emptied or
    /// unmounted under the running process.
    pub(crate) async fn has_lost_its_disk(&self) -> bool {
        let dir = self.dir.clone();
        self.status().chunks > 0
            && blocking::spawn(move || lacks_segments(&dir)).await.unwrap_or(true)
    }

    /// Numbers of the segments in the tables.
    ///
    /// # Errors
    /// [`StoreError::Tables`].
    pub(crate) fn indexed_segments(&self) -> Result<Vec<SegmentNumber>, StoreError> {
        let through = self.shared.index.through().map_err(|e| self.shared.tables(&e))?;
        Ok(through.into_iter().map(|(number, _)| number).collect())
    }

    /// Offset of the first chunk after a position in a segment, according to the tables.
    ///
    /// # Errors
    /// [`StoreError::Tables`].
    pub(crate) fn first_after(
        &self,
        segment: SegmentNumber,
        offset: u64,
    ) -> Result<Option<u64>, StoreError> {
        let listed = self.listed(segment, offset..u64::MAX)?;
        Ok(listed.iter().map(|(_, _, at)| at.offset).min())
    }

    /// Reads every record that the tables have in a part of a segment. Returns how many were
    /// corrupt or unreadable; good copies can now replace them.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn examine(
        &self,
        segment: SegmentNumber,
        part: Range<u64>,
    ) -> Result<u64, StoreError> {
        let mut bad = 0;
        for (found_by, id, at) in self.listed(segment, part)? {
            if self.read(id, at, found_by.clone()).await.is_some() {
                continue;
            }
            if matches!(found_by, FoundBy::Id(_)) && self.place(&id)?.is_some_and(|now| now != at) {
                // A GC run has moved the record.
                continue;
            }
            bad += 1;
            // The read has removed or marked the record. Only a deleted file needs more.
            if self.is_deleted(segment) {
                let why = "its segment file is missing".to_owned();
                self.ask(|done| Command::Damaged { found_by, at, why, done }).await?;
            }
        }
        Ok(bad)
    }

    /// Marks what the recovery could not read, and what was lost when the node stopped. Otherwise a
    /// backup could rely on these records until something reads them.
    pub(super) fn mark_known_damage(
        &self,
        damage: &[(SegmentNumber, Damage)],
    ) -> Result<(), StoreError> {
        for (segment, damage) in damage.iter().filter(|(_, damage)| damage.is_unreadable) {
            let part = damage.offset..damage.offset + damage.len;
            for (found_by, id, at) in self.listed(*segment, part)? {
                if !matches!(found_by, FoundBy::Name { space, .. } if space != Space::Root as u8) {
                    self.mark_unreadable(id, found_by, at, &damage.why);
                }
            }
        }

        for id in self.losses().of(LossState::Lost) {
            if let Some(at) = self.place(&id)? {
                self.mark_unreadable(id, FoundBy::Id(id), at, "it was lost before this start");
            }
        }
        Ok(())
    }

    fn listed(
        &self,
        segment: SegmentNumber,
        part: Range<u64>,
    ) -> Result<Vec<(FoundBy, ChunkId, Location)>, StoreError> {
        let failed = |e| self.shared.tables(&e);
        let mut listed = Vec::new();
        for id in self.shared.index.within(segment, part.start, part.end).map_err(failed)? {
            let at = self.place(&id)?.filter(|at| at.segment == segment);
            listed.extend(at.map(|at| (FoundBy::Id(id), id, at)));
        }
        let names = self.shared.named.within(segment, part.start, part.end).map_err(failed)?;
        for (space, entry) in names {
            listed.push((FoundBy::Name { space, key: entry.key }, entry.id, entry.location));
        }
        Ok(listed)
    }

    /// Whether the disk reports that a segment has no file.
    fn is_deleted(&self, number: SegmentNumber) -> bool {
        let dir = self.segments_dir();
        let is_absent =
            |sealed| matches!(segment::path(&dir, number, sealed).try_exists(), Ok(false));
        // The file may get its sealed name between two lookups.
        [true, false, true].into_iter().all(is_absent) && dir.is_dir()
    }
}
