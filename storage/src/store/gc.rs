//! The store's operations for garbage collection: setting a boundary, condemning, removing and
//! moving records, and deleting files.
//!
//! Records are condemned if they were stored before the boundary and are not marked. The store
//! answers as if it did not have them. If one is sent again, it is stored as a new record, at a new
//! position beyond the boundary. The fsync that makes it durable therefore also protects it, and no
//! list of condemned ids is needed that a crash could make outdated.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::SystemTime;

use outrider_format::Medium;
use outrider_format::entry::{EntryHead, Name};
use outrider_format::segment::{self, SegmentNumber};
use outrider_process::runtime::blocking;
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, JobId};
use outrider_proto::layout::pg_of;
use outrider_proto::record::Record;
use parking_lot::RwLock;

use crate::error::StoreError;
use crate::gc::marks::MarkSet;
use crate::index::Location;
use crate::named::NamedEntry;

use super::committer::Command;
use super::{Append, Store, StoreState};

/// The end of the store at a given moment. Everything before it is durable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Boundary {
    /// The first segment number that was not in use yet.
    pub(crate) next: SegmentNumber,
    /// Lengths of the unsealed segments.
    pub(crate) open: BTreeMap<SegmentNumber, u64>,
}

impl Boundary {
    /// Whether a record was stored before the boundary.
    pub(crate) fn covers(&self, at: &Location) -> bool {
        at.segment < self.next && self.open.get(&at.segment).is_none_or(|len| at.offset < *len)
    }

    /// Bytes of a segment that were written after the boundary.
    pub(crate) fn beyond(&self, file: &SegmentFile) -> u64 {
        if file.number >= self.next {
            return file.len;
        }
        self.open.get(&file.number).map_or(0, |len| file.len.saturating_sub(*len))
    }
}

/// The relation of a node to a placement group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PgRole {
    /// The node holds a replica, so marked records are kept.
    Kept,
    /// Other nodes are the replicas. Marked records are kept until all of them confirm their copies.
    Elsewhere,
    /// The records on this node may still be needed for a layout change.
    Unsure,
}

/// The records that are condemned: those without a reference, according to the marks.
#[derive(Debug)]
pub(crate) struct CondemnedSet {
    pub(crate) boundary: Boundary,
    pub(crate) marks: Arc<MarkSet>,
    /// Indexed by placement group.
    pub(crate) groups: Vec<PgRole>,
    /// Surplus records whose replicas have confirmed their copies: the batch that is being removed.
    released: RwLock<HashSet<ChunkId>>,
}

impl CondemnedSet {
    pub(crate) fn new(boundary: Boundary, marks: Arc<MarkSet>, groups: Vec<PgRole>) -> Self {
        Self { boundary, marks, groups, released: RwLock::default() }
    }

    /// Whether a record is needed, but belongs on other nodes.
    pub(crate) fn is_surplus(&self, id: &ChunkId, at: &Location) -> bool {
        self.share(id) == Some(PgRole::Elsewhere)
            && self.marks.contains(id)
            && self.boundary.covers(at)
    }

    /// Condemns these surplus records in place of the previous batch.
    pub(crate) fn release(&self, ids: HashSet<ChunkId>) {
        *self.released.write() = ids;
    }

    pub(crate) fn holds(&self, id: &ChunkId, at: &Location) -> bool {
        self.is_unwanted(id) && self.boundary.covers(at)
    }

    /// Whether a record is condemned if it lies before the boundary.
    pub(super) fn is_unwanted(&self, id: &ChunkId) -> bool {
        match self.share(id) {
            Some(PgRole::Kept) => !self.marks.contains(id),
            Some(PgRole::Elsewhere) => {
                !self.marks.contains(id) || self.released.read().contains(id)
            }
            Some(PgRole::Unsure) | None => false,
        }
    }

    fn share(&self, id: &ChunkId) -> Option<PgRole> {
        pg_of(id, self.groups.len()).map(|pg| self.groups[usize::from(pg.0)])
    }
}

/// A record that is moved to another segment.
#[derive(Debug)]
pub(crate) struct RecordMove {
    pub(crate) from: Location,
    pub(crate) name: Option<Name>,
    pub(crate) append: Append,
}

impl RecordMove {
    pub(crate) fn new(from: Location, head: EntryHead, record: Record) -> Self {
        Self { from, name: head.name, append: Append { provenance: head.provenance, record } }
    }
}

/// A segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentFile {
    pub(crate) number: SegmentNumber,
    pub(crate) sealed: bool,
    pub(crate) len: u64,
}

/// The content of a segment, as far as the tables record it.
#[derive(Debug, Default)]
pub(crate) struct SegmentContents {
    pub(crate) ids: Vec<ChunkId>,
    pub(crate) names: Vec<Name>,
}

impl StoreState {
    /// Whether a record at this position is condemned.
    pub(super) fn is_condemned(&self, id: &ChunkId, at: &Location) -> bool {
        let condemned = self.condemned.read();
        condemned.as_ref().is_some_and(|condemned| condemned.holds(id, at))
    }
}

impl Store {
    /// Makes all accepted records durable and returns the boundary after them.
    pub(crate) async fn boundary(&self) -> Result<Boundary, StoreError> {
        self.ask(|done| Command::Boundary { done }).await
    }

    /// From now on, the store answers as if it did not have the condemned records.
    pub(crate) fn condemn(&self, condemned: Arc<CondemnedSet>) {
        *self.shared.condemned.write() = Some(condemned);
    }

    /// Ends the effect of [`Store::condemn`] for records that have not been removed.
    pub(crate) fn pardon(&self) {
        *self.shared.condemned.write() = None;
    }

    /// Up to `limit` entries that follow `after`, up to `last`, including condemned ones.
    pub(crate) fn entries(
        &self,
        after: ChunkId,
        last: ChunkId,
        limit: usize,
    ) -> Result<Vec<(ChunkId, Location)>, StoreError> {
        let entries = self.shared.index.entries(after, last, limit);
        entries.map_err(|e| self.shared.tables(&e))
    }

    /// The position of a chunk, even if it is condemned.
    pub(crate) fn place(&self, id: &ChunkId) -> Result<Option<Location>, StoreError> {
        self.shared.index.get(id).map_err(|e| self.shared.tables(&e))
    }

    /// Whether the store has a chunk, even if it is condemned. Unlike [`Store::place`], this rarely
    /// reads the disk.
    pub(crate) fn is_indexed(&self, id: &ChunkId) -> Result<bool, StoreError> {
        self.shared.index.contains(id).map_err(|e| self.shared.tables(&e))
    }

    /// The names that the table has in a segment. This reads the whole table.
    pub(crate) fn names_in(&self, segment: SegmentNumber) -> Result<Vec<Name>, StoreError> {
        let found = self.shared.named.within(segment, 0, u64::MAX);
        let name = |(space, NamedEntry { key, fence, .. })| Name { space, key, fence };
        Ok(found.map_err(|e| self.shared.tables(&e))?.into_iter().map(name).collect())
    }

    /// The chunks that the index has in a segment.
    pub(crate) fn ids_in(&self, segment: SegmentNumber) -> Result<Vec<ChunkId>, StoreError> {
        self.shared.index.within(segment, 0, u64::MAX).map_err(|e| self.shared.tables(&e))
    }

    /// Removes chunks that are still condemned at these positions. Returns how many were removed.
    pub(crate) async fn sweep(&self, entries: Vec<(ChunkId, Location)>) -> Result<u64, StoreError> {
        self.ask(|done| Command::Sweep { entries, done }).await
    }

    /// Removes names whose records are still at these positions.
    pub(crate) async fn forget_names(
        &self,
        space: Space,
        names: Vec<NamedEntry>,
    ) -> Result<(), StoreError> {
        self.ask(|done| Command::ForgetNames { space: space as u8, names, done }).await
    }

    /// Writes records again if they are still at their old positions. They are durable after
    /// [`Store::sync`]. This may use the space that is reserved from backups.
    pub(crate) async fn relocate(&self, moves: Vec<RecordMove>) -> Result<(), StoreError> {
        self.ask(|done| Command::Relocate { moves, done }).await
    }

    /// Seals an unsealed segment, so that it can be compacted.
    pub(crate) async fn seal(&self, segment: SegmentNumber) -> Result<(), StoreError> {
        self.ask(|done| Command::Seal { segment, done }).await
    }

    /// Removes the file of a sealed segment, unless any of its records is still in use. `contents`
    /// lists everything that the segment ever held.
    pub(crate) async fn remove_segment(
        &self,
        segment: SegmentNumber,
        contents: SegmentContents,
    ) -> Result<bool, StoreError> {
        let removed = self.ask(|done| Command::RemoveSegment { segment, contents, done }).await?;
        if removed {
            self.reader.forget(segment);
        }
        Ok(removed)
    }

    /// The segment files, by number.
    pub(crate) fn segment_files(&self) -> std::io::Result<Vec<SegmentFile>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(self.segments_dir())? {
            let entry = entry?;
            if let Some((number, sealed)) = segment::parse_name(&entry.path()) {
                // A segment that is being sealed right now is included in the next GC run.
                let Ok(metadata) = entry.metadata() else { continue };
                files.push(SegmentFile { number, sealed, len: metadata.len() });
            }
        }
        files.sort_unstable_by_key(|file| file.number);
        Ok(files)
    }

    /// The segments that may have been written to since this time.
    pub(crate) fn written_since(
        &self,
        since: SystemTime,
    ) -> std::io::Result<BTreeSet<SegmentNumber>> {
        let mut dates = Vec::new();
        for entry in std::fs::read_dir(self.segments_dir())? {
            let entry = entry?;
            let Some((number, _)) = segment::parse_name(&entry.path()) else { continue };
            // A segment that is being sealed right now has changed its name, and shows no date.
            dates.push((number, entry.metadata().and_then(|metadata| metadata.modified()).ok()));
        }

        // A file server has its own clock. That is behind by at most the age of the newest segment.
        let newest_date = dates.iter().filter_map(|(_, date)| *date).max();
        let max_lag = newest_date.and_then(|date| date.elapsed().ok()).unwrap_or_default();
        dates.retain(|(_, date)| date.is_none_or(|date| date + max_lag >= since));
        Ok(dates.into_iter().map(|(number, _)| number).collect())
    }

    /// The jobs that sent these records. Omits records that cannot be read.
    pub(crate) async fn senders(
        &self,
        mut records: Vec<(ChunkId, Location)>,
    ) -> Vec<(ChunkId, JobId)> {
        let reader = Arc::clone(&self.reader);
        let read = blocking::spawn(move || {
            // In the order of the disk.
            records.sort_unstable_by_key(|(_, at)| (at.segment, at.offset));
            let sender = |(id, at)| Some((id, reader.head(at).ok()?.provenance.job));
            records.into_iter().filter_map(sender).collect()
        });
        read.await.unwrap_or_default()
    }

    /// The disk from which the segments are read.
    pub(crate) fn medium(&self) -> Medium {
        self.shared.config.medium.clone()
    }

    /// The folder of the segments.
    pub(crate) fn segments_dir(&self) -> std::path::PathBuf {
        self.dir.join("segments")
    }
}
