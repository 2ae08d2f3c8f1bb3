//! The layout of a restored VM's folder, and the file operations that all phases use.

use std::io::ErrorKind;
use std::path::Path;

use crate::pipeline::PoolError;

// The subfolders have the names that Hyper-V gives them.
pub(super) const DISKS_FOLDER: &str = "Virtual Hard Disks";
pub(super) const DEFINITION_FOLDER: &str = "Virtual Machines";
pub(super) const CHECKPOINTS_FOLDER: &str = "Snapshots";

/// The file name, without any folder that the manifest might contain.
pub(super) fn safe_name(name: &str, otherwise: &str) -> String {
    let name = name.rsplit(['/', '\\']).next().unwrap_or_default();
    if name.is_empty() || name.starts_with('.') { otherwise.to_owned() } else { name.to_owned() }
}

/// Removes a file; returns whether it no longer exists. Blocks.
pub(super) fn remove_file(path: &Path) -> bool {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            tracing::warn!(
                path = %path.display(),
                %error,
                "cannot remove a file of a failed restore"
            );
            false
        }
        _ => true,
    }
}

/// Runs blocking file operations on another thread: a paused volume must not block the async
/// runtime.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, PoolError> {
    let span = tracing::Span::current();
    outrider_process::runtime::blocking::spawn(move || span.in_scope(work))
        .await
        .map_err(|_| PoolError)
}
