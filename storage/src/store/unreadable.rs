//! Marks on the records whose last read has failed.
//!
//! A corrupt record leaves the tables, because its bytes are known to be wrong. After a read error
//! they are unknown, and the error may pass. So the record stays in the tables, where compaction
//! respects it, and gets a mark. The store answers as if it lacked a marked record, and therefore
//! accepts another copy. That copy, or a read that succeeds, ends the mark.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;

use outrider_format::ReadAt;
use outrider_format::segment::{self, SegmentNumber};
use outrider_format::watermark;
use outrider_process::io::fs::forget_cached;
use outrider_process::runtime::blocking;
use outrider_proto::frame::Space;
use outrider_proto::ids::ChunkId;
use outrider_proto::removal::REMOVAL_FENCE;
use parking_lot::RwLock;

use super::committer::FoundBy;
use super::{NamedEntry, Store, StoreState};
use crate::error::StoreError;
use crate::index::Location;

/// Beyond this number, the oldest mark goes. The next read of its record sets it again.
const MAX_MARKS: usize = 1 << 18;

#[derive(Debug, Clone)]
struct Mark {
    found_by: FoundBy,
    at: Location,
}

/// The marks of a store. A mark counts only while the tables have its record at that position.
#[derive(Debug, Default)]
pub(super) struct UnreadableRecords(RwLock<MarkTable>);

#[derive(Debug, Default)]
struct MarkTable {
    by_id: BTreeMap<ChunkId, Mark>,
    /// Oldest first. It may list ids whose marks have ended.
    order: VecDeque<ChunkId>,
}

impl UnreadableRecords {
    /// The position at which a record could not be read.
    pub(super) fn place(&self, id: &ChunkId) -> Option<Location> {
        self.0.read().by_id.get(id).map(|mark| mark.at)
    }

    pub(super) fn holds(&self, id: &ChunkId, at: &Location) -> bool {
        self.place(id) == Some(*at)
    }

    /// Ends the mark of a record that was read or stored again.
    pub(super) fn clear(&self, id: &ChunkId) {
        if self.place(id).is_some() {
            self.0.write().by_id.remove(id);
        }
    }

    /// Returns whether the mark is new.
    fn set(&self, id: ChunkId, mark: Mark) -> bool {
        let mut table = self.0.write();
        if table.by_id.get(&id).is_some_and(|known| known.at == mark.at) {
            return false;
        }

        if table.order.len() >= MAX_MARKS
            && let Some(oldest) = table.order.pop_front()
        {
            table.by_id.remove(&oldest);
        }
        table.order.push_back(id);
        table.by_id.insert(id, mark);
        true
    }

    fn select(&self, is_wanted: impl Fn(&Mark) -> bool) -> Vec<(ChunkId, Mark)> {
        let table = self.0.read();
        let wanted = table.by_id.iter().filter(|(_, mark)| is_wanted(mark));
        wanted.map(|(id, mark)| (*id, mark.clone())).collect()
    }
}

impl StoreState {
    /// Whether the tables have a record at this position.
    fn is_current(&self, found_by: &FoundBy, at: Location) -> Result<bool, StoreError> {
        let place = match found_by {
            FoundBy::Id(id) => self.index.get(id),
            FoundBy::Name { space, key } => {
                self.named.get(*space, key).map(|entry| entry.map(|entry| entry.location))
            }
        };
        Ok(place.map_err(|error| self.tables(&error))? == Some(at))
    }

    /// Counts a damaged record, and has it repaired.
    pub(super) fn note_damage(&self, found_by: &FoundBy) {
        self.damaged.fetch_add(1, Ordering::Relaxed);
        match found_by {
            FoundBy::Id(id) => self.losses.note(*id),
            FoundBy::Name { space, .. } if *space == Space::Root as u8 => {
                self.losses.note_lost_root();
            }
            FoundBy::Name { .. } => {}
        }
    }
}

impl Store {
    /// Marks a record after a failed read, unless it has moved meanwhile.
    pub(super) fn mark_unreadable(&self, id: ChunkId, found_by: FoundBy, at: Location, why: &str) {
        // A needless mark costs nothing, so tables that fail do not prevent it.
        if matches!(self.shared.is_current(&found_by, at), Ok(false)) {
            return;
        }

        if self.shared.unreadable.set(id, Mark { found_by: found_by.clone(), at }) {
            tracing::error!(
                segment = %at.segment,
                offset = at.offset,
                why,
                ?found_by,
                "a durable record cannot be read: another replica or the next backup replaces it; \
                 check the disk"
            );
            self.shared.note_damage(&found_by);
        }
    }

    /// Whether the last read of a chunk has failed, and no other copy has been stored since.
    pub(crate) fn is_unreadable(&self, id: &ChunkId) -> Result<bool, StoreError> {
        let marked_place = self.shared.unreadable.place(id);
        marked_place.map_or(Ok(false), |at| self.shared.is_current(&FoundBy::Id(*id), at))
    }

    /// Whether a segment may hold needed records that cannot be moved out of it: marked ones, or
    /// some that the start could not read and the tables therefore lack.
    pub(crate) fn must_keep(&self, segment: SegmentNumber) -> Result<bool, StoreError> {
        for (_, mark) in self.shared.unreadable.select(|mark| mark.at.segment == segment) {
            if self.shared.is_current(&mark.found_by, mark.at)? {
                return Ok(true);
            }
        }
        Ok(self.shared.partly_indexed.contains(&segment))
    }

    /// Reads the marked root records whose keys have this prefix again. No lookup leads to them.
    pub(crate) async fn retry_roots(&self, prefix: &[u8]) -> Result<(), StoreError> {
        let is_wanted = |mark: &Mark| matches!(&mark.found_by, FoundBy::Name { key, .. } if key.starts_with(prefix));
        for (id, Mark { found_by, at }) in self.shared.unreadable.select(is_wanted) {
            if self.shared.is_current(&found_by, at)? {
                self.read(id, at, found_by).await;
            }
        }
        Ok(())
    }

    /// The keys of the marked root records. Removal records, which refer to no data, are left out.
    pub(crate) fn unreadable_roots(&self) -> Result<Vec<Vec<u8>>, StoreError> {
        let mut roots = Vec::new();
        let is_named = |mark: &Mark| matches!(mark.found_by, FoundBy::Name { .. });
        for (_, mark) in self.shared.unreadable.select(is_named) {
            let FoundBy::Name { space, key } = mark.found_by else { continue };
            let entry = self.shared.named.get(space, &key).map_err(|e| self.shared.tables(&e))?;
            if entry.is_some_and(|entry| entry.location == mark.at && entry.fence != REMOVAL_FENCE)
            {
                roots.push(key);
            }
        }
        Ok(roots)
    }

    /// Like [`Self::list_names`], but with the marked records.
    pub(crate) fn list_all_names(
        &self,
        space: Space,
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<NamedEntry>, StoreError> {
        let listed = self.shared.named.list_after(space as u8, after, limit);
        listed.map_err(|error| self.shared.tables(&error))
    }

    /// Whether a chunk is unreadable because the whole disk is. That says nothing about the chunk.
    pub(crate) async fn is_behind_disk_outage(&self, id: &ChunkId) -> bool {
        let Some(at) = self.shared.unreadable.place(id) else { return false };
        let dir = self.segments_dir();
        let medium = self.shared.config.medium.clone();

        let probe = move || {
            let paths = [
                dir.join(watermark::FILE_NAME),
                segment::path(&dir, at.segment, true),
                segment::path(&dir, at.segment, false),
            ];
            paths.iter().filter_map(|path| medium.open(path).ok()).any(|file| {
                forget_cached(file.handle(), 0, watermark::FILE_LEN as u64);
                file.read_exact_at(&mut [0], 0).is_ok()
            })
        };
        !blocking::spawn(probe).await.unwrap_or(false)
    }
}

#[cfg(test)]
mod tests;
