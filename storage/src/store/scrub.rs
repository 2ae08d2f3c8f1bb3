//! The store's operations for scrubs: verifying records in the tables, and removing those that
//! cannot be read.

use std::ops::Range;

use outrider_format::segment::{self, HEADER_LEN, SegmentNumber};
use outrider_process::runtime::blocking;
use outrider_proto::ids::ChunkId;

use crate::empty_folder::lacks_segments;
use crate::error::StoreError;
use crate::index::Location;
use crate::losses::Losses;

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

    /// Reads every record that the tables have in a part of a segment. Unreadable records are
    /// removed from the tables, so that good copies can replace them. Returns how many there were.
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
            // Damaged records have already been removed. If the disk returned an error, reading
            // another part of the segment shows whether only this record is affected or the whole
            // disk.
            if self.gives_others(at) {
                let why = "it cannot be read".to_owned();
                self.ask(|done| Command::Damaged { found_by, at, why, done }).await?;
            }
        }
        Ok(bad)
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

    /// Whether the disk can read other parts of the segment's file, or reports that the file does
    /// not exist.
    fn gives_others(&self, at: Location) -> bool {
        use outrider_format::ReadAt;
        let dir = self.segments_dir();
        let open = |sealed| std::fs::File::open(segment::path(&dir, at.segment, sealed));
        match open(true).or_else(|_| open(false)) {
            Ok(file) => file.read_exact_at(&mut [0; HEADER_LEN as usize], 0).is_ok(),
            Err(error) => error.kind() == std::io::ErrorKind::NotFound && dir.is_dir(),
        }
    }
}
