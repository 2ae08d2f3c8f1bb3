//! What a store knows of its disk space, and when it has to be opened again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use outrider_process::runtime::blocking;

use super::committer::Command;
use super::reserve::{Reserve, has_room};
use super::{FailureCause, Store, StoreConfig, StoreState};
use crate::error::StoreError;

/// Interval between two checks of the free space. Other programs may use the disk, too.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The part of `min_free` that compaction leaves, as a divisor.
pub(super) const COMPACTION_RESERVE_DIVISOR: u64 = 8;
/// A low `min_free` does not divide a disk into more segments than this.
const MAX_SMALL_SEGMENTS: u64 = 4096;

/// Why a store has to be opened again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReopenReason {
    /// It has run out of space, and there is some now.
    SpaceReturned,
    /// Its segment files were unmounted, or others were mounted in their place.
    FolderChanged,
}

impl Store {
    /// Whether the store accepts new data.
    ///
    /// # Errors
    /// The error that a write would return.
    pub fn check_writable(&self) -> Result<(), StoreError> {
        let node = self.shared.config.node.clone();
        self.shared.check_failed()?;
        if self.shared.config.read_only {
            Err(StoreError::ReadOnly { node })
        } else if self.shared.full.load(Ordering::Relaxed) {
            Err(StoreError::Full { node })
        } else {
            Ok(())
        }
    }

    /// Whether the store serves only reads because its disk ran out of space. It has to be opened
    /// again when there is some.
    #[must_use]
    pub fn awaits_space(&self) -> bool {
        self.has_failed(FailureCause::OutOfSpace)
    }

    /// Free space that compaction lacks for writing this much, by the last measurement. Both are bytes.
    pub(crate) fn compaction_shortfall(&self, bytes: u64) -> u64 {
        let needed = self.shared.left_by_compaction().saturating_add(bytes);
        needed.saturating_sub(self.shared.available_bytes.load(Ordering::Relaxed))
    }

    pub(crate) async fn measure_space(&self) {
        // An error means that the store is closing.
        self.ask(|done| Command::CheckSpace { done }).await.ok();
    }

    fn has_failed(&self, cause: FailureCause) -> bool {
        self.shared.failed.get().is_some_and(|failure| failure.cause == cause)
    }

    /// Keeps [`Store::status`] current. Returns when the store has to be opened again.
    pub async fn watch_disk(self: &Arc<Self>) -> ReopenReason {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.measure_space().await;
            if self.has_failed(FailureCause::Displaced) || self.has_lost_its_disk().await {
                return ReopenReason::FolderChanged;
            }
            if self.awaits_space() {
                let dir = self.dir.clone();
                let ready = move || has_room(&dir) || Reserve::open(&dir, 0).held() > 0;
                if blocking::spawn(ready).await.unwrap_or(false) {
                    return ReopenReason::SpaceReturned;
                }
            }
        }
    }
}

impl StoreState {
    /// The space that compaction has to leave free, bytes.
    pub(super) fn left_by_compaction(&self) -> u64 {
        self.config.min_free / COMPACTION_RESERVE_DIVISOR + self.index.working_space()
    }
}

/// The size at which segments are sealed on a disk of this size. A full node compacts them within
/// `min_free`, so they are no larger than that.
pub(super) fn segment_size(config: &StoreConfig, disk_bytes: u64) -> u64 {
    config.segment_size.min(config.min_free.max(disk_bytes / MAX_SMALL_SEGMENTS))
}
