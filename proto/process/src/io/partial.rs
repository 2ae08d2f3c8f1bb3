//! An output file that gets its name only when it is complete, and is private to its owner.
//!
//! It is written in a new folder beside its target, so no existing file is touched. The writer holds
//! a lock there, by which a later run tells the remains of a killed run from work in progress.

use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::fs::{FsError, parent_of, sync_dir};
use super::private;

/// Prefix of the temporary folder's name.
const PREFIX: &str = ".outrider-unfinished-";
const DATA: &str = "data";
const LOCK: &str = "lock";
/// The answers of a folder that may only be written, and of file systems that cannot sync folders.
const CANNOT_SYNC: [ErrorKind; 3] =
    [ErrorKind::PermissionDenied, ErrorKind::InvalidInput, ErrorKind::Unsupported];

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
        let parent = parent_of(target);
        if !parent.try_exists()? {
            let why = format!("folder {} does not exist; create it first", parent.display());
            return Err(io::Error::new(ErrorKind::NotFound, why));
        }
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
        private::create_folder(&folder.path().join(DATA))?;
        Ok(Self { _lock: lock, folder, target: target.to_owned() })
    }

    /// Where to create the file. It has the target's name, which some formats record.
    pub fn path(&self) -> PathBuf {
        self.folder.path().join(DATA).join(self.target.file_name().unwrap_or(DATA.as_ref()))
    }

    /// Gives the synced file its name, durably. Without `replace`, a file that has appeared there meanwhile stays.
    pub fn finish(self, replace: bool) -> io::Result<()> {
        private::restrict(&self.path())?;

        // A link never replaces a file. Where there are no links, only a check comes before the rename.
        if replace || fs::hard_link(self.path(), &self.target).is_err() {
            if !replace && self.target.symlink_metadata().is_ok() {
                let why = "another file of that name has appeared meanwhile, and is kept";
                return Err(io::Error::new(ErrorKind::AlreadyExists, why));
            }
            fs::rename(self.path(), &self.target)?;
        }
        match sync_dir(parent_of(&self.target)) {
            Err(FsError::Io { source, .. }) if !CANNOT_SYNC.contains(&source.kind()) => Err(source),
            _ => Ok(()),
        }
    }
}

/// Writes a [`PartialFile`] from its start, and finishes it.
pub fn write_complete<T, E: From<FsError>>(
    target: &Path,
    replace: bool,
    write: impl FnOnce(&mut dyn Write) -> Result<T, E>,
) -> Result<T, E> {
    let failed = |doing| FsError::io(doing, target);
    if !replace && target.symlink_metadata().is_ok() {
        return Err(failed("create")(io::Error::new(
            ErrorKind::AlreadyExists,
            "it exists; name another file",
        ))
        .into());
    }
    let partial = PartialFile::beside(target).map_err(failed("create"))?;
    let mut out = BufWriter::new(File::create_new(partial.path()).map_err(failed("create"))?);
    let result = write(&mut out)?;
    out.flush().and_then(|()| out.get_ref().sync_all()).map_err(failed("write"))?;
    drop(out);
    partial.finish(replace).map_err(failed("create"))?;
    Ok(result)
}

/// Fails if the folder is in use. Never removes more than the data and the lock of a [`PartialFile`].
fn remove_abandoned(folder: &Path) -> io::Result<()> {
    // A run takes its lock before it creates the data; without data it may be just starting.
    let data = folder.join(DATA);
    let is_folder = data.symlink_metadata()?.is_dir();
    let lock = File::options().write(true).open(folder.join(LOCK))?;
    lock.try_lock().map_err(io::Error::other)?;
    if is_folder { fs::remove_dir_all(data) } else { fs::remove_file(data) }?;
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
    fn a_file_has_no_name_while_it_is_written_and_an_existing_one_is_refused_at_once() {
        let dir = tempfile::tempdir().expect("a folder");
        let target = dir.path().join("out");
        let was_named = write_complete(&target, false, |out| {
            out.write_all(b"new").and_then(|()| out.flush()).expect("written");
            Ok::<_, FsError>(target.exists())
        });
        assert!(!was_named.expect("finished"));
        write_complete::<(), FsError>(&target, false, |_| unreachable!()).expect_err("it exists");
        assert_eq!(fs::read(&target).expect("there"), b"new");
    }

    #[cfg(unix)]
    #[test]
    fn others_can_read_a_file_neither_while_it_is_written_nor_afterwards() {
        use std::os::unix::fs::MetadataExt;

        let dir = tempfile::tempdir().expect("a folder");
        let target = dir.path().join("out");
        let mode = |path: &Path| path.metadata().expect("there").mode() & 0o777;

        let file = written(&target, "secret");
        assert_eq!(mode(parent_of(&file.path())), 0o700);
        file.finish(false).expect("named");
        assert_eq!(mode(&target), 0o600);
    }

    #[test]
    fn a_missing_folder_is_named() {
        let dir = tempfile::tempdir().expect("a folder");
        let error = PartialFile::beside(&dir.path().join("typo/out")).expect_err("no folder");
        assert!(error.to_string().contains("typo does not exist"), "{error}");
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
