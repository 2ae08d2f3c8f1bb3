//! Removes what a failed `fabric init` or first `outrider up` has made, and nothing that was there
//! before.

use std::path::{Path, PathBuf};

/// The root folder of a new file system has it, and still counts as empty.
const LOST_AND_FOUND: &str = "lost+found";

/// The folders that an operation is about to make or fill.
#[derive(Debug, Default)]
pub(crate) struct Rollback {
    /// Folders that were missing or empty, so that all their content is new.
    filled: Vec<PathBuf>,
    /// Folders that were missing.
    created: Vec<PathBuf>,
}

impl Rollback {
    /// Call this before `folder` is made. A rollback removes it only if it is empty by then.
    pub(crate) fn creates(&mut self, folder: &Path) {
        let is_missing = |path: &&Path| {
            let found = path.symlink_metadata();
            found.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
        };
        self.created.extend(folder.ancestors().take_while(is_missing).map(Path::to_owned));
    }

    /// Call this before anything is written into `folder`. A rollback leaves it alone unless it is
    /// missing or empty now.
    pub(crate) fn fills(&mut self, folder: &Path) {
        if is_vacant(folder) {
            self.creates(folder);
            self.filled.push(folder.to_owned());
        }
    }

    /// Removes what was made. What cannot be removed stays: the caller has a failure to report.
    pub(crate) fn run(self) {
        self.empty_folders();
        self.remove_empty_folders();
    }

    pub(crate) fn empty_folders(&self) {
        let folders = self.filled.iter().filter_map(|folder| std::fs::read_dir(folder).ok());
        for entry in folders.flatten().flatten().filter(|e| e.file_name() != LOST_AND_FOUND) {
            let _ = match entry.file_type() {
                Ok(kind) if kind.is_dir() => std::fs::remove_dir_all(entry.path()),
                _ => std::fs::remove_file(entry.path()),
            };
        }
    }

    pub(crate) fn remove_empty_folders(mut self) {
        self.created.sort_by_key(|folder| std::cmp::Reverse(folder.components().count()));
        for folder in self.created {
            let _ = std::fs::remove_dir(folder);
        }
    }
}

/// Whether a folder is known to be missing or empty.
pub(crate) fn is_vacant(folder: &Path) -> bool {
    match std::fs::read_dir(folder) {
        Ok(mut entries) => entries.all(|e| e.is_ok_and(|e| e.file_name() == LOST_AND_FOUND)),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_not_there_before_is_removed() {
        let dir = tempfile::tempdir().expect("a folder");
        let at = |path: &str| dir.path().join(path);
        let write = |path: &str| {
            std::fs::create_dir_all(at(path).parent().expect("a parent")).expect("made");
            std::fs::write(at(path), "x").expect("written");
        };
        write("mounted/lost+found/1");
        write("used/segment");

        let mut rollback = Rollback::default();
        rollback.creates(&at("logs"));
        for folder in ["mounted", "used", "a/b/new"] {
            rollback.fills(&at(folder));
        }
        for file in ["logs/up.log", "mounted/index/1", "mounted/id", "used/more", "a/b/new/ca/key"]
        {
            write(file);
        }
        rollback.run();

        for kept in ["logs/up.log", "mounted/lost+found/1", "used/segment", "used/more"] {
            assert!(at(kept).exists(), "{kept}");
        }
        assert!(is_vacant(&at("mounted")) && !at("a").exists());
    }
}
