//! Chooses the folder of the chunk index, which may be on another disk than the segments.
//!
//! An index that missed a start of the store would answer for segments that have changed since. So
//! one in `index_dir` is stamped with the incarnation of each start, and is used only if the data
//! folder has the same.

use std::path::{Path, PathBuf};

use outrider_process::io::fs::{self, DirLock, FsError};
use outrider_proto::ids::NodeIncarnation;

use super::StoreConfig;
use super::tables::remove;

/// The index in the data folder.
const LOCAL: &str = "index";
/// The index in `index_dir`, and its stamp.
const SEPARATE: &str = "chunk-index";
const STAMP: &str = "chunk-index.incarnation";

/// Keeps other processes out of `index_dir`, if that is set.
pub(super) fn lock(dir: &Path, config: &StoreConfig) -> Result<Option<DirLock>, FsError> {
    let lock =
        |separate| fs::create_dir_durable(separate).and_then(|()| DirLock::acquire(separate));
    separate(dir, config).map(lock).transpose()
}

/// The folder for the start `now`, which follows the data folder's start `last`. Removes each index
/// that is outdated, or would become so.
pub(super) fn prepare(
    dir: &Path,
    config: &StoreConfig,
    last: NodeIncarnation,
    now: NodeIncarnation,
) -> Result<PathBuf, FsError> {
    let Some(separate) = separate(dir, config) else { return Ok(dir.join(LOCAL)) };
    remove(&dir.join(LOCAL))?;
    if current(dir, config, last).is_none() {
        tracing::info!(path = %separate.display(), "building the chunk index from the segments");
        remove(&separate.join(SEPARATE))?;
    }
    fs::write_atomic(&separate.join(STAMP), now.0.to_string().as_bytes())?;
    Ok(separate.join(SEPARATE))
}

/// The folder of the index that the start `last` has left, if there is one. Changes nothing.
pub(super) fn current(dir: &Path, config: &StoreConfig, last: NodeIncarnation) -> Option<PathBuf> {
    let path = match separate(dir, config) {
        Some(separate) => {
            let stamp = std::fs::read_to_string(separate.join(STAMP)).ok()?;
            (stamp == last.0.to_string()).then(|| separate.join(SEPARATE))?
        }
        None => dir.join(LOCAL),
    };
    path.is_dir().then_some(path)
}

/// Removes the index, so that the next start builds it.
pub(super) fn discard(dir: &Path, config: &StoreConfig) -> Result<(), FsError> {
    remove(&separate(dir, config).map_or_else(|| dir.join(LOCAL), |folder| folder.join(SEPARATE)))
}

fn separate<'a>(dir: &Path, config: &'a StoreConfig) -> Option<&'a Path> {
    config.index_dir.as_deref().filter(|separate| *separate != dir)
}
