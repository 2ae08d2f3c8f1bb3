//! Records which volumes may be frozen, in case the agent and its watchdogs are killed together. The
//! kernel ties no freeze to a process, so only the next agent can end it then. Blocks.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{freeze, lvm};

/// It is in memory, so no freeze blocks it, and it is empty after a reboot.
const FOLDER: &str = "/run/outrider-frozen";
/// A thaw goes on after this time, but no longer delays the agent.
const THAW_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum FreezeTarget {
    MountPoint(PathBuf),
    /// Its path in `/dev/mapper`.
    LogicalVolume(PathBuf),
}

/// A file that is locked while its process lives, and removed on drop.
pub(super) struct FreezeRecord {
    path: PathBuf,
    file: File,
}

impl FreezeRecord {
    /// Call it before the first freeze, because it logs a failure.
    pub(super) fn write(targets: &[FreezeTarget]) -> Option<Self> {
        if targets.is_empty() {
            return None;
        }
        Self::write_to(Path::new(FOLDER), targets)
            .inspect_err(|error| tracing::warn!(%error, "cannot record a freeze in {FOLDER}"))
            .ok()
    }

    fn write_to(folder: &Path, targets: &[FreezeTarget]) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        let path = folder.join(Uuid::new_v4().to_string());
        let mut record = Self { file: File::create_new(&path)?, path };

        record.file.lock()?;
        record.file.write_all(&serde_json::to_vec(targets)?)?;
        Ok(record)
    }

    /// `None` unless its process has died without removing it.
    fn take_over(path: PathBuf) -> Option<(Self, Vec<FreezeTarget>)> {
        let file = File::open(&path).ok()?;
        file.try_lock().ok()?;
        if file.metadata().ok()?.nlink() == 0 {
            return None;
        }

        let targets = serde_json::from_reader(BufReader::new(&file)).ok()?;
        Some((Self { path, file }, targets))
    }
}

impl Drop for FreezeRecord {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Thaws the volumes that a killed agent has left frozen. It must run before the process writes any
/// file, such as its log, which may be on one of them. Blocks.
pub fn thaw_abandoned_volumes() {
    let files = fs::read_dir(FOLDER).into_iter().flatten().flatten();
    let abandoned = files.filter_map(|file| FreezeRecord::take_over(file.path()));
    let (_records, targets): (Vec<_>, Vec<_>) = abandoned.unzip();

    // One thaw may hang, or wait for another one. The channel closes when all have ended.
    let (running, all_ended) = sync_channel::<()>(0);
    for target in targets.into_iter().flatten() {
        let running = running.clone();
        let _ = std::thread::Builder::new().name("thaw".into()).spawn(move || {
            match target {
                FreezeTarget::MountPoint(path) => freeze::thaw_if_frozen(&path),
                FreezeTarget::LogicalVolume(path) => lvm::resume(&path),
            }
            drop(running);
        });
    }
    drop(running);
    let _ = all_ended.recv_timeout(THAW_WAIT);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_taken_over_only_when_its_lock_is_gone() {
        let folder = tempfile::tempdir().expect("a folder");
        let targets = vec![FreezeTarget::MountPoint("/srv".into())];
        let record = FreezeRecord::write_to(folder.path(), &targets).expect("written");
        let take_over = || FreezeRecord::take_over(record.path.clone()).map(|(_, found)| found);

        assert_eq!(take_over(), None);
        record.file.unlock().expect("unlocked");
        assert_eq!(take_over(), Some(targets));
        assert_eq!(take_over(), None);
    }
}
