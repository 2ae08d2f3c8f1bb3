//! What a store knows of its disk space, and when it can resume after the disk was full.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use outrider_process::runtime::blocking;

use super::Store;
use super::committer::Command;
use super::reserve::{Reserve, has_room};
use crate::error::StoreError;

/// Interval between two checks of the free space. Other programs may use the disk, too.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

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
        self.shared.failed.get().is_some_and(|failure| failure.out_of_space)
    }

    /// Keeps [`Store::status`] current. Returns when the store awaits space and there is some.
    pub async fn watch_space(self: &Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // An error means that the store is closing.
            self.ask(|done| Command::CheckSpace { done }).await.ok();
            if self.awaits_space() {
                let dir = self.dir.clone();
                let ready = move || has_room(&dir) || Reserve::open(&dir, 0).held() > 0;
                if blocking::spawn(ready).await.unwrap_or(false) {
                    return;
                }
            }
        }
    }
}
