//! Moves a file or folder that cannot be read out of the way.

use std::path::Path;

use outrider_process::io::fs::{self, FsError};

/// Renames it to `NAME.unreadable-N`. It is kept, because the error may pass.
pub(crate) fn set_aside(path: &Path) -> Result<(), FsError> {
    let mut number = 1;
    loop {
        let aside = path.with_extension(format!("unreadable-{number}"));
        if !aside.try_exists().map_err(FsError::io("look for", &aside))? {
            return fs::rename(path, &aside);
        }
        number += 1;
    }
}
