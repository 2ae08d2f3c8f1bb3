//! Holds the space by which a disk's file is going to grow, in a file beside it. A committed write
//! cannot stop at the volume's reserve, and guests and other programs know nothing of the leader's
//! claims. Blocks.

use std::fs::File;
use std::path::{Path, PathBuf};

use outrider_disk::DiskError;
use outrider_hypervisor::NewDisk;
use outrider_process::io::fs::try_preallocate;
use outrider_process::io::private;

use crate::job::JobError;
use crate::restore::space::reserve;

/// What has to be free ahead of a write. One small write can allocate the largest block of a VHDX.
const HEADROOM_BYTES: u64 = 320 << 20;

/// Takes the space, unless that would use the volume's reserve.
pub(super) fn take(path: &Path, bytes: u64) -> Result<(), JobError> {
    reserve::check(path, bytes).map_err(|shortage| reserve::stopped(&shortage))?;

    let file = private::create_file(path).map_err(JobError::file("create", path))?;
    if !try_preallocate(&file, bytes) {
        tracing::debug!(file = %path.display(), "this file system sets no space aside");
    }
    Ok(())
}

/// Gives the space of the file `claim` back whenever a write into `disk` would use the reserve.
pub(super) fn spend(disk: Box<dyn NewDisk>, claim: &Path) -> Box<dyn NewDisk> {
    let Ok(file) = File::options().write(true).open(claim) else { return disk };
    let held_bytes = file.metadata().map_or(0, |metadata| metadata.len());

    Box::new(ClaimingDisk { disk, claim: claim.to_owned(), file, held_bytes })
}

struct ClaimingDisk {
    disk: Box<dyn NewDisk>,
    claim: PathBuf,
    file: File,
    held_bytes: u64,
}

impl ClaimingDisk {
    fn make_room(&mut self, write_bytes: u64) {
        let needed_bytes = write_bytes.saturating_add(HEADROOM_BYTES);
        if self.held_bytes == 0 || reserve::check(&self.claim, needed_bytes).is_ok() {
            return;
        }

        // After a failure, the write itself shows whether there is room.
        let kept_bytes = self.held_bytes.saturating_sub(needed_bytes);
        if self.file.set_len(kept_bytes).is_ok() {
            self.held_bytes = kept_bytes;
        }
    }
}

impl NewDisk for ClaimingDisk {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.make_room(bytes.len() as u64);
        self.disk.write_at(offset, bytes)
    }

    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), DiskError> {
        self.make_room(len);
        self.disk.write_zeroes(offset, len)
    }

    fn finish(self: Box<Self>) -> Result<(), DiskError> {
        self.disk.finish()
    }
}
