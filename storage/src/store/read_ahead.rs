//! Reads the records that a restore has announced in the order of the disk, and keeps them in memory
//! until it asks for them.
//!
//! A restore asks for a few chunks at a time, and they come from the backups of many days. On a hard
//! disk, each of them would cost a seek.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrider_process::runtime::blocking;
use outrider_proto::ids::ChunkId;
use parking_lot::Mutex;

use super::{DiskType, Store};
use crate::error::StoreError;
use crate::index::Location;

/// An announcement is dropped if the disk is busy with others for this long. With its own reading, it
/// has to end within the client's time limit for a request.
const TURN_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of records of one announcement that are read. With a seek for each, they take
/// about as long as [`TURN_TIMEOUT`].
const MAX_RECORDS: usize = 2048;
/// Entries count as abandoned if none of them is requested for this long.
const IDLE_TIME: Duration = Duration::from_millis(250);
/// A slow restore delays the others by at most this many of those intervals.
const MAX_WAITS: u32 = 12;

/// The read-ahead of a store.
pub(super) struct ReadAhead {
    /// Announcements are read one after the other, so that they do not cause seeks in each other.
    turn: tokio::sync::Mutex<()>,
    entries: Mutex<AnnouncedEntries>,
}

impl ReadAhead {
    /// It keeps at most `capacity` bytes.
    pub(super) fn new(capacity: u64) -> Self {
        let entries = AnnouncedEntries { capacity, ..AnnouncedEntries::default() };
        Self { turn: tokio::sync::Mutex::default(), entries: Mutex::new(entries) }
    }

    /// The bytes of an entry that was read ahead. They are not verified yet.
    pub(super) fn take(&self, at: &Location) -> Option<Bytes> {
        self.entries.lock().take(at)
    }

    /// Waits while the entries that `bytes` more would displace are being requested. They are the
    /// most urgent ones of another restore, which would need a seek for each.
    async fn wait_for_room(&self, bytes: u64) {
        for _ in 0..MAX_WAITS {
            let displaced = self.entries.lock().displaced_by(bytes);
            if displaced.is_empty() {
                return;
            }
            tokio::time::sleep(IDLE_TIME).await;
            if displaced.iter().all(|at| self.entries.lock().by_place.contains_key(at)) {
                return;
            }
        }
    }
}

impl Store {
    /// Prepares for [`Store::get_all`] of these ids, the most urgent first. It does nothing on SSDs.
    /// Failures are left to that call, which reads again and reports them.
    pub async fn read_ahead(&self, mut ids: Vec<ChunkId>) {
        if self.disk_type() == DiskType::Ssd {
            return;
        }
        ids.truncate(MAX_RECORDS);
        let mut places: Vec<_> = self.places(ids).await.into_iter().map(|(_, at)| at).collect();
        // The other half is for the records that the client is fetching meanwhile.
        let (room, mut bytes) = (self.shared.config.read_ahead_memory / 2, 0);
        places.retain(|at| {
            bytes += u64::from(at.len);
            bytes <= room
        });
        places.sort_unstable();
        let Ok(_turn) = tokio::time::timeout(TURN_TIMEOUT, self.ahead.turn.lock()).await else {
            return;
        };
        places.retain(|at| !self.ahead.entries.lock().announce_again(at));
        self.ahead.wait_for_room(places.iter().map(|at| u64::from(at.len)).sum()).await;
        let (reader, ahead) = (Arc::clone(&self.reader), Arc::clone(&self.ahead));
        let read = blocking::spawn(move || {
            reader.copy_all(&places, |at, bytes| ahead.entries.lock().insert(at, bytes));
        });
        if let Err(error) = read.await {
            tracing::debug!(%error, "records were not read ahead");
        }
    }

    /// The newest sealed segment below a number, with up to `limit` of its chunks in the order of
    /// the disk. `None` on SSDs.
    pub(crate) async fn list_segment(
        &self,
        below: u64,
        limit: usize,
    ) -> Result<Option<(u64, Vec<ChunkId>)>, StoreError> {
        if self.disk_type() == DiskType::Ssd {
            return Ok(None);
        }
        let (mut numbers, reader) = (self.indexed_segments()?, Arc::clone(&self.reader));
        numbers.sort_unstable();
        let mut older = numbers.into_iter().rev().filter(move |number| number.0 < below);
        let listed = blocking::spawn(move || older.find_map(|it| Some((it.0, reader.ids(it)?))));
        Ok(listed.await.ok().flatten().map(|(number, ids)| {
            let kept = ids.into_iter().filter(|id| self.contains(id).unwrap_or(false));
            (number, kept.take(limit).collect())
        }))
    }
}

/// Entries by position. When there is no room, the oldest one goes: its restore may have ended.
#[derive(Default)]
struct AnnouncedEntries {
    capacity: u64,
    bytes: u64,
    by_place: HashMap<Location, AnnouncedEntry>,
    by_number: BTreeMap<u64, Location>,
}

struct AnnouncedEntry {
    bytes: Bytes,
    /// Later entries have higher numbers.
    number: u64,
    /// Requests that are expected: a disk may have a chunk twice, and clones share chunks.
    requests: u32,
}

impl AnnouncedEntries {
    /// Expects one more request for an entry, if it is here.
    fn announce_again(&mut self, at: &Location) -> bool {
        self.by_place.get_mut(at).map(|entry| entry.requests += 1).is_some()
    }

    fn displaced_by(&self, bytes: u64) -> Vec<Location> {
        let mut total = self.bytes + bytes;
        let is_displaced = |at: &Location| {
            let is_over = total > self.capacity;
            total -= u64::from(at.len);
            is_over
        };
        self.by_number.values().copied().take_while(is_displaced).collect()
    }

    fn insert(&mut self, at: Location, bytes: Bytes) {
        if self.announce_again(&at) {
            return;
        }
        let number = self.by_number.last_key_value().map_or(0, |(last, _)| last + 1);
        self.bytes += u64::from(at.len);
        self.by_number.insert(number, at);
        self.by_place.insert(at, AnnouncedEntry { bytes, number, requests: 1 });
        while self.bytes > self.capacity
            && let Some((_, &oldest)) = self.by_number.first_key_value()
        {
            self.remove(&oldest);
        }
    }

    fn take(&mut self, at: &Location) -> Option<Bytes> {
        let entry = self.by_place.get_mut(at)?;
        entry.requests -= 1;
        if entry.requests == 0 { self.remove(at) } else { Some(entry.bytes.clone()) }
    }

    fn remove(&mut self, at: &Location) -> Option<Bytes> {
        let entry = self.by_place.remove(at)?;
        self.by_number.remove(&entry.number);
        self.bytes -= u64::from(at.len);
        Some(entry.bytes)
    }
}

#[cfg(test)]
mod tests {
    use outrider_format::segment::SegmentNumber;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_announcement_waits_for_a_running_restore_but_not_for_an_ended_one() {
        let at = |offset| Location { segment: SegmentNumber(1), offset, len: 10 };
        for (requests, intervals) in [(4, 3), (0, 1)] {
            let (ahead, began) = (ReadAhead::new(40), tokio::time::Instant::now());
            (0..4).for_each(|offset| ahead.entries.lock().insert(at(offset), Bytes::new()));
            let running = async {
                for offset in 0..requests {
                    tokio::time::sleep(IDLE_TIME * 9 / 10).await;
                    assert!(ahead.take(&at(offset)).is_some());
                }
            };
            let second = async {
                ahead.wait_for_room(30).await;
                (4..7).for_each(|offset| ahead.entries.lock().insert(at(offset), Bytes::new()));
                assert_eq!(began.elapsed(), IDLE_TIME * intervals);
            };
            tokio::join!(running, second);
        }
    }

    #[test]
    fn an_entry_stays_for_each_announcement_and_the_oldest_makes_room() {
        let at = |offset| Location { segment: SegmentNumber(1), offset, len: 10 };
        let mut entries = AnnouncedEntries { capacity: 30, ..AnnouncedEntries::default() };
        for offset in [5, 1, 1, 2, 3] {
            entries.insert(at(offset), Bytes::new());
        }
        let taken = [5, 1, 1, 1, 2, 3].map(|offset| entries.take(&at(offset)).is_some());
        assert_eq!(taken, [false, true, true, false, true, true]);
        assert_eq!((entries.bytes, entries.by_number.len()), (0, 0));
    }
}
