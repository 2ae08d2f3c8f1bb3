//! The chunk index, which stores the position of each durable chunk.
//!
//! The index is a cache of the segments. An id is added only after its data has been synced, and
//! the whole index can be rebuilt by reading the segments once. The same atomic step also stores
//! how much of each segment is indexed.

mod lsm;
mod overlay;
mod rows;
mod summary;
mod table;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use outrider_format::segment::SegmentNumber;
use outrider_proto::digest::{Digest, IdRange};
use outrider_proto::ids::ChunkId;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

pub use self::lsm::LsmTable;
pub use self::overlay::OverlayTable;
use self::rows::{COUNT_KEY, chunk_key, list_key, read_key, read_number, read_place, through_key};
use self::summary::{BYTES_PER_ID, Summary};
pub(crate) use self::table::AFTER_ALL;
pub use self::table::{Batch, MemoryTable, Row, RowVisitor, SledTable, Table};
use crate::segment::binding::Binding;

/// The position of an entry. Positions are ordered as on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Location {
    /// Number of the segment.
    pub segment: SegmentNumber,
    /// Offset of the entry.
    pub offset: u64,
    /// Length of the entry without padding, bytes.
    pub len: u32,
}

/// The indexed length of a sealed segment whose chunks are all indexed.
pub const FULLY_INDEXED: u64 = u64::MAX;
/// The indexed length of a sealed segment of named records, which have a table of their own.
pub const NAMES_ONLY: u64 = u64::MAX - 1;
/// The indexed length of a sealed segment with unreadable ranges whose records the tables lack.
pub const PARTLY_INDEXED: u64 = u64::MAX - 2;
/// Number of entries that are read at once for a summary.
const SUMMARY_BATCH: usize = 4096;

/// An index operation failed. The store can only continue after a restart, which rebuilds the
/// index.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the chunk index failed: {0}")]
pub struct IndexError(pub String);

/// The chunk index. Any thread may call its operations, but only one thread writes.
pub struct ChunkIndex {
    table: Box<dyn Table>,
    count: AtomicU64,
    /// By the first byte of the ids. Each is made when its digests are first needed, and kept up to
    /// date from then on.
    summaries: Vec<RwLock<Option<Summary>>>,
    /// Memory for the ids in the summaries, bytes.
    memory: u64,
    /// Held while the table is changed or summarised.
    changing: Mutex<()>,
}

impl ChunkIndex {
    /// The index in a table.
    pub fn open(table: impl Table) -> Result<Self, IndexError> {
        Self::in_table(Box::new(table))
    }

    pub(crate) fn in_table(table: Box<dyn Table>) -> Result<Self, IndexError> {
        let count = table.get(COUNT_KEY)?.map_or(Ok(0), |value| read_number(&value))?;
        Ok(Self {
            table,
            count: count.into(),
            summaries: (0..256).map(|_| RwLock::default()).collect(),
            memory: u64::MAX,
            changing: Mutex::default(),
        })
    }

    /// Limits the memory for ids, bytes.
    #[must_use]
    pub fn with_memory(self, memory: u64) -> Self {
        Self { memory, ..self }
    }

    /// Whether a chunk is indexed. It reads the table only for ids that are not in memory.
    pub fn contains(&self, id: &ChunkId) -> Result<bool, IndexError> {
        self.in_memory(id).map_or_else(|| Ok(self.get(id)?.is_some()), Ok)
    }

    /// The position of a chunk; `None` if it is not indexed.
    pub fn get(&self, id: &ChunkId) -> Result<Option<Location>, IndexError> {
        if self.in_memory(id) == Some(false) {
            return Ok(None);
        }
        self.table.get(&chunk_key(id))?.map(|value| read_place(&value)).transpose()
    }

    /// Adds entries and updates the indexed lengths of segments, in one atomic step.
    pub fn insert(
        &self,
        entries: &[(ChunkId, Location)],
        through: &[(SegmentNumber, u64)],
    ) -> Result<(), IndexError> {
        let (mut batch, mut added) = (Batch::new(), Vec::new());
        let mut lists = BTreeMap::new();
        for (id, at) in entries {
            let repeated = batch.insert(chunk_key(id).into(), Some(rows::place(at))).is_some();
            if !repeated && self.get(id)?.is_none() {
                added.push(*id);
            }
            let (lowest, highest, ids) = lists.entry(at.segment).or_insert((u64::MAX, 0, vec![]));
            (*lowest, *highest) = (at.offset.min(*lowest), at.offset.max(*highest));
            ids.extend_from_slice(&id.0);
        }
        for (segment, (lowest, highest, ids)) in lists {
            batch.insert(list_key(segment, lowest, highest), Some(ids));
        }
        for (segment, through) in through {
            batch.insert(through_key(*segment), Some(through.to_le_bytes().into()));
        }
        self.change(batch, &added, &[])
    }

    /// Removes an id if it is indexed at this position. Returns whether it was.
    pub fn remove(&self, id: &ChunkId, at: &Location) -> Result<bool, IndexError> {
        Ok(self.remove_all([&(*id, *at)])? > 0)
    }

    /// The same for distinct ids, in one atomic step. Returns how many were removed.
    pub fn remove_all<'a>(
        &self,
        entries: impl IntoIterator<Item = &'a (ChunkId, Location)>,
    ) -> Result<u64, IndexError> {
        let mut here = Vec::new();
        for (id, at) in entries {
            if self.get(id)? == Some(*at) {
                here.push(*id);
            }
        }
        self.change(Batch::new(), &[], &here)?;
        Ok(here.len() as u64)
    }

    /// Removes all ids that are indexed in `from..to` of a segment.
    pub fn cut(&self, segment: SegmentNumber, from: u64, to: u64) -> Result<(), IndexError> {
        self.change(Batch::new(), &[], &self.within(segment, from, to)?)
    }

    /// The ids that are indexed in `from..to` of a segment, in the order of their positions.
    pub fn within(
        &self,
        segment: SegmentNumber,
        from: u64,
        to: u64,
    ) -> Result<Vec<ChunkId>, IndexError> {
        let mut found = Vec::new();
        for (_, list) in self.lists(segment)? {
            for id in list.as_chunks().0.iter().copied().map(ChunkId) {
                let here = |at: &Location| at.segment == segment && (from..to).contains(&at.offset);
                found.extend(self.get(&id)?.filter(here).map(|at| (at.offset, id)));
            }
        }
        found.sort_unstable();
        found.dedup();
        Ok(found.into_iter().map(|(_, id)| id).collect())
    }

    /// Removes a segment and all ids that are indexed in it.
    pub fn forget(&self, segment: SegmentNumber) -> Result<(), IndexError> {
        let lists = self.lists(segment)?.into_iter().map(|(key, _)| key);
        let batch = lists.chain([through_key(segment)]).map(|key| (key, None)).collect();
        self.change(batch, &[], &self.within(segment, 0, u64::MAX)?)
    }

    /// The indexed length of each segment; [`FULLY_INDEXED`] or [`NAMES_ONLY`] for sealed ones.
    pub fn through(&self) -> Result<Vec<(SegmentNumber, u64)>, IndexError> {
        let [first, last] = [0, u64::MAX].map(SegmentNumber).map(through_key);
        let mark = |(key, value): Row| {
            Ok((SegmentNumber(u64::from_be_bytes(read_key(&key)?)), read_number(&value)?))
        };
        self.table.range(&first, &last, usize::MAX)?.into_iter().map(mark).collect()
    }

    /// Up to `limit` entries that follow `after` and are not greater than `last`, in order of their
    /// ids.
    pub fn entries(
        &self,
        after: ChunkId,
        last: ChunkId,
        limit: usize,
    ) -> Result<Vec<(ChunkId, Location)>, IndexError> {
        if after >= last {
            return Ok(Vec::new());
        }
        let first = [&chunk_key(&after)[..], &[0]].concat();
        let mut entries = Vec::new();
        self.table.visit(&first, &chunk_key(&last), limit, &mut |key, value| {
            entries.push((ChunkId(read_key(key)?), read_place(value)?));
            Ok(())
        })?;
        Ok(entries)
    }

    /// The digest of the ids in a range. Only the first call for a range reads the table.
    pub fn digest(&self, range: IdRange) -> Result<Digest, IndexError> {
        let ([first, from], [last, to]) = (range.first.to_be_bytes(), range.last.to_be_bytes());
        let mut sum = Digest::default();
        for byte in first..=last {
            self.summarise(byte)?;
            let from = if byte == first { from.into() } else { 0 };
            let to = if byte == last { to.into() } else { 255 };
            if let Some(summary) = &*self.summary(byte) {
                sum = sum.union(&summary.digest(from, to));
            }
        }
        Ok(sum)
    }

    /// Number of chunks.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Free disk space that the index needs to rewrite a part of its files, bytes.
    pub fn working_space(&self) -> u64 {
        self.count().saturating_mul(128).min(1 << 30)
    }

    /// Makes the index durable.
    pub fn flush(&self) -> Result<(), IndexError> {
        self.table.flush()
    }

    pub(crate) fn binding(&self) -> Binding<'_> {
        Binding(&*self.table)
    }

    /// Removes everything.
    pub(crate) fn clear(&self) -> Result<(), IndexError> {
        let _changing = self.changing.lock();
        self.summaries.iter().for_each(|summary| *summary.write() = None);
        self.count.store(0, Ordering::Relaxed);
        self.table.clear()
    }

    /// Applies a batch that contains the `added` ids, and removes the others.
    fn change(
        &self,
        mut batch: Batch,
        added: &[ChunkId],
        removed: &[ChunkId],
    ) -> Result<(), IndexError> {
        let _changing = self.changing.lock();
        let count = self.count() + added.len() as u64 - removed.len() as u64;
        batch.extend(removed.iter().map(|id| (chunk_key(id).into(), None)));
        batch.insert(COUNT_KEY.into(), Some(count.to_le_bytes().into()));
        self.table.apply(batch)?;
        self.count.store(count, Ordering::Relaxed);
        let update = |ids: &[ChunkId], how: fn(&mut Summary, &ChunkId)| {
            for id in ids {
                if let Some(summary) = self.summary_mut(id.0[0]).as_mut() {
                    if !self.has_room(id.0[0]) {
                        summary.drop_ids();
                    }
                    how(summary, id);
                }
            }
        };
        update(added, Summary::add);
        update(removed, Summary::remove);
        Ok(())
    }

    fn summarise(&self, byte: u8) -> Result<(), IndexError> {
        let _changing = self.changing.lock();
        if self.summary(byte).is_some() {
            return Ok(());
        }
        let first = u16::from(byte) << 8;
        let (mut after, last) = IdRange { first, last: first + 255 }.bounds();
        let mut summary = Summary::new(self.has_room(byte));
        loop {
            let entries = self.entries(after, last, SUMMARY_BATCH)?;
            for (id, _) in &entries {
                summary.add(id);
                after = *id;
            }
            if entries.len() < SUMMARY_BATCH {
                *self.summary_mut(byte) = Some(summary);
                return Ok(());
            }
        }
    }

    /// Whether the memory suffices for the ids up to this first byte. Ids are spread evenly.
    fn has_room(&self, byte: u8) -> bool {
        self.count() * BYTES_PER_ID * (u64::from(byte) + 1) / 256 <= self.memory
    }

    fn in_memory(&self, id: &ChunkId) -> Option<bool> {
        self.summary(id.0[0]).as_ref()?.contains(id)
    }

    fn lists(&self, segment: SegmentNumber) -> Result<Vec<Row>, IndexError> {
        let [first, last] = [0, u64::MAX].map(|offset| list_key(segment, offset, offset));
        self.table.range(&first, &last, usize::MAX)
    }

    fn summary(&self, byte: u8) -> RwLockReadGuard<'_, Option<Summary>> {
        self.summaries[usize::from(byte)].read()
    }

    fn summary_mut(&self, byte: u8) -> RwLockWriteGuard<'_, Option<Summary>> {
        self.summaries[usize::from(byte)].write()
    }
}

#[cfg(test)]
mod tests;
