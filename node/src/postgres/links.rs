//! Finds data behind symbolic links. `pg_basebackup` skips such a link with a warning, and succeeds.
//! The recovered server then opens without those rows.

use std::path::{Path, PathBuf};

/// The folders whose content a recovery needs. Others, such as `pg_wal` and `log`, may be links.
const DATA_FOLDERS: [&str; 7] =
    ["base", "global", "pg_commit_ts", "pg_logical", "pg_multixact", "pg_twophase", "pg_xact"];
const TEMPORARY_FOLDER: &str = "base/pgsql_tmp";
const WARNING: &str = "skipping special file \"./";

/// A link to data in a data folder, relative to that folder.
pub(super) fn find_in_folder(folder: &Path) -> Option<PathBuf> {
    let mut pending_folders = vec![PathBuf::new()];
    while let Some(parent) = pending_folders.pop() {
        for entry in std::fs::read_dir(folder.join(&parent)).into_iter().flatten().flatten() {
            let path = parent.join(entry.file_name());
            match entry.file_type() {
                Ok(kind) if kind.is_symlink() && holds_data(&path) => return Some(path),
                Ok(kind) if kind.is_dir() && holds_data(&path) => pending_folders.push(path),
                _ => {}
            }
        }
    }
    None
}

/// A link to data that `pg_basebackup` has reported in English. This also covers a server whose
/// folder the agent does not see, such as a replica.
pub(crate) fn find_in_warnings(error_output: &str) -> Option<PathBuf> {
    let names = error_output.split(WARNING).skip(1).filter_map(|rest| rest.split('"').next());
    names.map(PathBuf::from).find(|path| holds_data(path))
}

fn holds_data(path: &Path) -> bool {
    DATA_FOLDERS.iter().any(|folder| path.starts_with(folder))
        && !path.starts_with(TEMPORARY_FOLDER)
}
