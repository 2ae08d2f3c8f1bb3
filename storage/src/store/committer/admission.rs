//! Decides which writes the free space and the quota allow.

use std::sync::atomic::Ordering;

use super::Committer;
use crate::error::StoreError;
use crate::store::reserve::{Reserve, WORKING_SPACE, has_room};
use crate::store::space::{COMPACTION_RESERVE_DIVISOR, segment_size};

/// The part of the disk space that a write may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpaceAllowance {
    /// All space except for `min_free`.
    Usual,
    /// Also most of `min_free`, and beyond the quota: compaction frees more than it writes.
    Compaction,
    /// Nearly all space: removal records are tiny, and nothing is freed without them.
    Removal,
}

/// What the writing thread knows of its disk, besides the shared figures.
pub(super) struct DiskSpace {
    reserve: Reserve,
    /// Size of the largest record that was refused, bytes. The store is full until it would fit.
    refused: u64,
    /// The file system refused a write although it reported free space.
    denied: bool,
    /// The disk was completely full at some time since the store was opened.
    pub(super) ran_out: bool,
}

impl DiskSpace {
    pub(super) fn new(reserve: Reserve) -> Self {
        Self { reserve, refused: 0, denied: false, ran_out: false }
    }
}

impl Committer {
    /// Checks that a record fits, and releases the reserve if it needs that space.
    pub(super) fn admit(&mut self, bytes: u64, room: SpaceAllowance) -> Result<(), StoreError> {
        if !self.fits(bytes, room) {
            if room == SpaceAllowance::Usual {
                self.space.refused = self.space.refused.max(bytes);
            }
            return Err(self.full());
        }
        self.make_room(bytes);
        Ok(())
    }

    /// Releases the reserve if a write of this size would leave less than `min_free` without it.
    pub(super) fn make_room(&mut self, bytes: u64) {
        let needed = self.untouched(SpaceAllowance::Usual).saturating_add(bytes);
        if self.space.reserve.held() > 0 && self.free() < needed {
            self.space.reserve.release();
            self.measure();
        }
    }

    pub(super) fn note_written(&self, bytes: u64) {
        self.shared.stored_bytes.fetch_add(bytes, Ordering::Relaxed);
        // An estimate until the next measurement.
        self.shared.free_bytes.store(self.free().saturating_sub(bytes), Ordering::Relaxed);
    }

    /// Records that the file system refused a write.
    pub(super) fn note_denied(&mut self) -> StoreError {
        (self.space.denied, self.space.ran_out) = (true, true);
        self.full()
    }

    /// Reads the free space, which other programs change, too.
    pub(super) fn measure(&mut self) {
        match self.set.free_space() {
            Ok(free) => self.shared.free_bytes.store(free, Ordering::Relaxed),
            Err(error) => tracing::warn!(%error, "the free space of the disk cannot be read"),
        }
        self.space.ran_out |= self.free() < WORKING_SPACE;
        let available = self.free().saturating_add(self.space.reserve.held());
        self.shared.available_bytes.store(available, Ordering::Relaxed);
    }

    /// Finds out whether the store is full, and restores the reserve if there is room for it.
    pub(super) fn check_space(&mut self) {
        self.measure();
        let stored = self.shared.stored_bytes.load(Ordering::Relaxed);
        self.set.set_segment_size(segment_size(
            &self.shared.config,
            stored.saturating_add(self.free()),
        ));
        self.space.denied = self.space.denied && !has_room(&self.set.place().dir);
        let full =
            self.space.denied || !self.fits(self.space.refused.max(1), SpaceAllowance::Usual);
        self.shared.full.store(full, Ordering::Relaxed);
        if !full {
            self.space.refused = 0;
        }
        if !self.space.denied && self.shared.failed.get().is_none() {
            let spare = self.free().saturating_sub(self.untouched(SpaceAllowance::Usual));
            self.space.reserve.replenish(spare);
        }
    }

    fn fits(&self, bytes: u64, room: SpaceAllowance) -> bool {
        let stored = self.shared.stored_bytes.load(Ordering::Relaxed).saturating_add(bytes);
        let available = self.free().saturating_add(self.space.reserve.held());
        (room != SpaceAllowance::Usual || stored <= self.shared.config.quota)
            && available >= self.untouched(room).saturating_add(bytes)
    }

    /// The space that a write has to leave free, bytes.
    fn untouched(&self, room: SpaceAllowance) -> u64 {
        let (min_free, index) = (self.shared.config.min_free, self.shared.index.working_space());
        match room {
            SpaceAllowance::Usual => min_free.saturating_add(index),
            SpaceAllowance::Compaction => self.shared.left_by_compaction(),
            SpaceAllowance::Removal => {
                (min_free / COMPACTION_RESERVE_DIVISOR).min(WORKING_SPACE / 2)
            }
        }
    }

    fn free(&self) -> u64 {
        self.shared.free_bytes.load(Ordering::Relaxed)
    }

    fn full(&self) -> StoreError {
        self.shared.full.store(true, Ordering::Relaxed);
        StoreError::Full { node: self.shared.config.node.clone() }
    }
}
