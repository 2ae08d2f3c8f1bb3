//! Moves a file or folder that cannot be read out of the way.

use std::path::{Path, PathBuf};

use outrider_process::io::fs::{self, FsError};

/// Renames it to `NAME.unreadable-N`. It is kept, because the error may pass.
pub(crate) fn set_aside(path: &Path) -> Result<(), FsError> {
    for aside in aside_paths(path) {
        if !aside.try_exists().map_err(FsError::io("look for", &aside))? {
            return fs::rename(path, &aside);
        }
    }
    Err(FsError::io("set aside", path)(std::io::ErrorKind::AlreadyExists.into()))
}

/// The names that [`set_aside`] gives, in their order.
pub(crate) fn aside_paths(path: &Path) -> impl Iterator<Item = PathBuf> {
    (1..=u16::MAX).map(move |number| path.with_extension(format!("unreadable-{number}")))
}
