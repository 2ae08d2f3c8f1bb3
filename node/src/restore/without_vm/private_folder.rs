//! Folders for what a restore has read from a guest.

use std::fs::Metadata;
use std::io::{Error, ErrorKind};
use std::path::{Path, PathBuf};

use outrider_process::io::private;

/// Creates a folder for one job with `create`. With `may_exist`, takes that of an earlier attempt.
pub(crate) fn claim_folder(
    folder: &Path,
    may_exist: bool,
    create: fn(&Path) -> std::io::Result<()>,
) -> std::io::Result<()> {
    if !folder.has_root() {
        return Err(ErrorKind::InvalidFilename.into());
    }
    if let Some(there) = folder.symlink_metadata().ok().filter(|entry| may_exist && entry.is_dir())
    {
        let foreign =
            || Error::new(ErrorKind::AlreadyExists, "it belongs to another user; remove it");
        return is_own(&there).then_some(()).ok_or_else(foreign);
    }
    create(folder)
}

/// Creates a private folder and its parents, or takes the agent's own. Returns its absolute path.
pub(crate) fn in_scratch(folder: &Path) -> std::io::Result<PathBuf> {
    let folder = std::path::absolute(folder)?;
    folder.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    claim_folder(&folder, true, private::create_folder).map(|()| folder)
}

#[cfg(unix)]
fn is_own(folder: &Metadata) -> bool {
    std::os::unix::fs::MetadataExt::uid(folder) == rustix::process::geteuid().as_raw()
}

#[cfg(windows)]
fn is_own(_folder: &Metadata) -> bool {
    true
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn only_a_folder_of_the_agent_itself_is_used_again() {
        let parent = tempfile::tempdir().expect("a folder");
        let folder = parent.path().join("job");
        let link = parent.path().join("link");
        let make_private =
            |path: &Path, may_exist| claim_folder(path, may_exist, private::create_folder);
        make_private(&folder, false).expect("new");
        make_private(&folder, false).expect_err("a first attempt needs a new folder");
        make_private(&folder, true).expect("a later attempt continues");
        std::os::unix::fs::symlink(&folder, &link).expect("linked");
        make_private(&link, true).expect_err("a link may lead anywhere");
        // Only root can give a folder away. For other users, the root folder is foreign.
        let given = std::os::unix::fs::chown(&folder, Some(65_000), None);
        let foreign = if given.is_ok() { &folder } else { Path::new("/") };
        make_private(foreign, true).expect_err("another user could read the files");
    }
}
