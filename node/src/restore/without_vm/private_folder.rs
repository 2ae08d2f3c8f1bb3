//! Folders for what a restore has read from a guest.

use std::fs::{DirBuilder, Metadata};
use std::io::{Error, ErrorKind};
use std::path::{Path, PathBuf};

/// Creates a folder that other users of a Linux host cannot enter. Windows passes the rights of the
/// parent on.
pub(crate) fn make_private(folder: &Path, may_exist: bool) -> std::io::Result<()> {
    if !folder.has_root() {
        return Err(ErrorKind::InvalidFilename.into());
    }
    if let Some(there) = folder.symlink_metadata().ok().filter(|entry| may_exist && entry.is_dir())
    {
        let foreign =
            || Error::new(ErrorKind::AlreadyExists, "it belongs to another user; remove it");
        return is_own(&there).then_some(()).ok_or_else(foreign);
    }
    let builder = &mut DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(builder, 0o700);
    builder.create(folder)
}

/// Creates a private folder and its parents, or takes the agent's own. Returns its absolute path.
pub(crate) fn in_scratch(folder: &Path) -> std::io::Result<PathBuf> {
    let folder = std::path::absolute(folder)?;
    folder.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    make_private(&folder, true).map(|()| folder)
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
