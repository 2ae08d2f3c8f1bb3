//! An output file that gets its name only when it is complete.
//!
//! It is written in a new folder beside its target, so no existing file is touched. The writer holds
//! a lock there, by which a later run tells the remains of a killed run from work in progress.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// Prefix of the temporary folder's name.
const PREFIX: &str = ".outrider-unfinished-";
const DATA: &str = "data";
const LOCK: &str = "lock";

/// The place of an incomplete file. Dropping it removes the file.
#[derive(Debug)]
pub struct PartialFile {
    // Declared first, so that it is closed before its folder is removed.
    _lock: File,
    folder: TempDir,
    target: PathBuf,
}

impl PartialFile {
    /// Also removes what killed runs have left in the target's folder.
    pub fn beside(target: &Path) -> io::Result<Self> {
        let parent = target.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(PREFIX)
                && entry.file_type().is_ok_and(|kind| kind.is_dir())
                && let Err(error) = remove_abandoned(&entry.path())
            {
                tracing::debug!(%error, path = %entry.path().display(), "a temporary folder stays");
            }
        }
        let folder = tempfile::Builder::new().prefix(PREFIX).tempdir_in(parent)?;
        let lock = File::create_new(folder.path().join(LOCK))?;
        // Where the file system has no locks, other runs get none either, and leave the folder alone.
        lock.try_lock().ok();
        Ok(Self { _lock: lock, folder, target: target.to_owned() })
    }

    /// Where to create the file.
    pub fn path(&self) -> PathBuf {
        self.folder.path().join(DATA)
    }

    /// Gives the file its name. Without `replace`, a file that has appeared there meanwhile stays.
    pub fn finish(self, replace: bool) -> io::Result<()> {
        if !replace && self.target.symlink_metadata().is_ok() {
            let why = "another file of that name has appeared meanwhile, and is kept";
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, why));
        }
        fs::rename(self.path(), &self.target)
    }
}

/// Fails if the folder is in use. Never removes more than the two files of a [`PartialFile`].
fn remove_abandoned(folder: &Path) -> io::Result<()> {
    // A run takes its lock before it creates the data; without data it may be just starting.
    folder.join(DATA).symlink_metadata()?;
    let lock = File::options().write(true).open(folder.join(LOCK))?;
    lock.try_lock().map_err(io::Error::other)?;
    fs::remove_file(folder.join(DATA))?;
    drop(lock);
    fs::remove_file(folder.join(LOCK))?;
    fs::remove_dir(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).expect("a folder").flatten();
        let mut names: Vec<_> = entries.map(|e| e.file_name().display().to_string()).collect();
        names.sort();
        names
    }

    fn written(target: &Path, text: &str) -> PartialFile {
        let file = PartialFile::beside(target).expect("begun");
        fs::write(file.path(), text).expect("written");
        file
    }

    #[test]
    fn the_remains_of_a_killed_run_go_and_the_files_of_others_stay() {
        let dir = tempfile::tempdir().expect("a folder");
        let (killed, foreign) = (format!("{PREFIX}killed"), format!("{PREFIX}mine"));
        for (folder, files) in [(&killed, [DATA, LOCK]), (&foreign, [DATA, "notes"])] {
            fs::create_dir(dir.path().join(folder)).expect("made");
            for file in files {
                fs::write(dir.path().join(folder).join(file), "x").expect("written");
            }
        }
        fs::write(dir.path().join("out.part"), "mine").expect("written");
        written(&dir.path().join("out"), "new").finish(false).expect("named");
        drop(written(&dir.path().join("failed"), "half"));
        assert_eq!(names(dir.path()), [&*foreign, "out", "out.part"]);
        assert_eq!(names(&dir.path().join(foreign)), [DATA, "notes"]);
    }

    #[test]
    fn runs_at_the_same_time_keep_their_files_and_replace_only_on_request() {
        let dir = tempfile::tempdir().expect("a folder");
        let target = dir.path().join("out");
        let [first, second, third] = ["1", "2", "3"].map(|text| written(&target, text));
        let content = || fs::read_to_string(&target).expect("there");
        first.finish(false).expect("named");
        second.finish(false).expect_err("it exists");
        assert_eq!(content(), "1");
        third.finish(true).expect("replaced");
        assert_eq!(content(), "3");
        assert_eq!(names(dir.path()), ["out"]);
    }
}
