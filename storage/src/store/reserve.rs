//! A file that holds a part of `min_free`, so that no other program can use that space up.
//!
//! It is released only when the store needs the space: for a start, for removing data, or because
//! backups have filled the rest of the disk. Released earlier, it would go to the program that is
//! filling the disk.

use std::fs::File;
use std::path::{Path, PathBuf};

use outrider_process::io::fs;

/// File in the data folder.
const FILE: &str = "reserve";
/// Space that opening a store and its tables takes, bytes.
pub(super) const WORKING_SPACE: u64 = 2 << 20;

/// The reserve of a data folder.
pub(super) struct Reserve {
    path: PathBuf,
    wanted: u64,
    held: u64,
}

impl Reserve {
    pub(super) fn open(dir: &Path, wanted: u64) -> Self {
        let path = dir.join(FILE);
        let held = std::fs::metadata(&path).map_or(0, |found| found.len());
        Self { path, wanted, held }
    }

    /// Bytes that [`Self::release`] would free.
    pub(super) fn held(&self) -> u64 {
        self.held
    }

    pub(super) fn release(&mut self) {
        if self.held > 0 && std::fs::remove_file(&self.path).is_ok() {
            tracing::info!(bytes = self.held, "the disk is nearly full: released the reserve file");
            self.held = 0;
        }
    }

    /// Creates the file if it leaves some of `spare`, the free bytes beyond `min_free`.
    pub(super) fn replenish(&mut self, spare: u64) {
        if self.held > 0 || self.wanted == 0 || spare < self.wanted + self.wanted / 4 {
            return;
        }
        match File::create(&self.path).and_then(|file| fs::allocate(&file, self.wanted)) {
            Ok(()) => self.held = self.wanted,
            Err(error) => {
                tracing::debug!(%error, "the reserve file was not created");
                // An incomplete reserve only takes space.
                std::fs::remove_file(&self.path).ok();
            }
        }
    }
}

/// Whether a folder can take [`WORKING_SPACE`]. This writes, because the free space of a file system
/// shows neither user quotas nor a lack of inodes. Blocks.
pub(crate) fn has_room(dir: &Path) -> bool {
    let probe = || fs::allocate(&tempfile::tempfile_in(dir)?, WORKING_SPACE);
    !fs::free_space(dir).is_ok_and(|free| free < WORKING_SPACE)
        && !probe().is_err_and(|error| fs::is_out_of_space(&error))
}
