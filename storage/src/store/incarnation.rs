//! Chooses the incarnation of a start.
//!
//! A data folder that was emptied or set back must not repeat the incarnation whose receipts cover
//! the lost data. Usually the wall clock ensures that. While the clock is behind an earlier
//! incarnation, a random step does.

use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use outrider_process::io::fs::{self, FsError};
use outrider_proto::ids::NodeIncarnation;

use super::StoreConfig;
use crate::error::OpenError;

/// File in the data folder.
const FILE: &str = "incarnation";
/// Number of different random steps.
const STEPS: u64 = 1 << 24;

/// Returns an incarnation above the folder's last one and above the registered one. It is durable before
/// it is used.
pub(super) fn next(
    dir: &Path,
    config: &StoreConfig,
    frozen: bool,
) -> Result<NodeIncarnation, OpenError> {
    let path = dir.join(FILE);
    let last = read(&path)?.max(config.registered_incarnation.0);
    let now = config.clock.unix_millis();
    let least = last.saturating_add(1).max(now);
    // A frozen store accepts no records, so there are none that a repeated number could cover.
    if frozen {
        return Ok(NodeIncarnation(least));
    }
    let step = if last > now { 1 + RandomState::new().hash_one(last) % STEPS } else { 0 };
    let next = least.saturating_add(step);
    fs::write_atomic(&path, format!("{next}\n").as_bytes())?;
    Ok(NodeIncarnation(next))
}

/// The incarnation of the folder's last start; 0 if there was none.
pub(super) fn last(dir: &Path) -> Result<NodeIncarnation, OpenError> {
    read(&dir.join(FILE)).map(NodeIncarnation)
}

fn read(path: &Path) -> Result<u64, OpenError> {
    match std::fs::read_to_string(path) {
        Ok(text) => text.trim().parse().map_err(|_| OpenError::State {
            path: path.to_owned(),
            found: text.clone(),
            expected: "a number",
            without: "the node then rebuilds its tables, and loses nothing",
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            Err(FsError::io("read", path)(error).into())
        }
        // The clock and the coordinators provide the next number, as for a folder that was set back.
        Err(error) => {
            tracing::warn!(
                %error,
                path = %path.display(),
                "the last incarnation cannot be read; the tables are rebuilt"
            );
            Ok(0)
        }
    }
}
