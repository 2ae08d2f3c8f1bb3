//! Removes folders. The agent removes a folder in no other way.
//!
//! `RemoveDirectoryW` refuses an ordinary folder that holds files. But it removes a junction or the
//! mount point of a volume whatever is behind it, and every file there then loses its path.

use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Removes a folder if it is empty. One that does not exist is not an error.
///
/// # Errors
/// The folder holds something, or is a link, a junction or a mount point.
pub fn remove_empty_folder(folder: &Path) -> io::Result<()> {
    if check_removable(folder)? { std::fs::remove_dir(folder) } else { Ok(()) }
}

/// Removes a folder whose whole content is the caller's. One that does not exist is not an error. On
/// Unix, the symbolic links in it are removed, and not followed.
///
/// # Errors
/// Also if the folder is a link, or is or holds a junction or a mount point. These stay.
pub fn remove_tree(folder: &Path) -> io::Result<()> {
    if !check_removable(folder)? {
        return Ok(());
    }

    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if has_folder_attribute(&entry.metadata()?) {
            remove_tree(&entry.path())?;
        } else {
            std::fs::remove_file(entry.path())?;
        }
    }
    remove_empty_folder(folder)
}

/// Whether a path is a folder, and neither a link, a junction nor a mount point.
#[must_use]
pub fn is_plain_folder(folder: &Path) -> bool {
    matches!(check_removable(folder), Ok(true))
}

/// Returns whether the folder exists.
fn check_removable(folder: &Path) -> io::Result<bool> {
    // With a separator at its end, the path of a link would name the link's target.
    let folder = folder.components().as_path();
    let metadata = match folder.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        metadata => metadata?,
    };

    if metadata.is_dir() && !leads_elsewhere(folder, &metadata) {
        return Ok(true);
    }
    let reason = format!("{} is a file, a link, a junction or a mount point", folder.display());
    Err(io::Error::new(ErrorKind::NotADirectory, reason))
}

#[cfg(unix)]
fn has_folder_attribute(metadata: &Metadata) -> bool {
    metadata.is_dir()
}

/// A junction has this attribute, too.
#[cfg(windows)]
fn has_folder_attribute(metadata: &Metadata) -> bool {
    const FILE_ATTRIBUTE_DIRECTORY: u32 = 0x10;

    std::os::windows::fs::MetadataExt::file_attributes(metadata) & FILE_ATTRIBUTE_DIRECTORY != 0
}

#[cfg(unix)]
fn leads_elsewhere(folder: &Path, metadata: &Metadata) -> bool {
    use std::os::unix::fs::MetadataExt;

    folder.join("..").metadata().is_ok_and(|parent| parent.dev() != metadata.dev())
}

#[cfg(windows)]
fn leads_elsewhere(_folder: &Path, metadata: &Metadata) -> bool {
    const FILE_ATTRIBUTE_REPARSE_POINT: u32 = 0x400;

    std::os::windows::fs::MetadataExt::file_attributes(metadata) & FILE_ATTRIBUTE_REPARSE_POINT != 0
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_link_to_a_folder_stays_and_so_does_what_is_behind_it() {
        let dir = tempfile::tempdir().expect("a folder");
        let [volume, tree] = ["volume", "tree"].map(|name| dir.path().join(name));
        let disk = volume.join("data.vhdx");
        std::fs::create_dir(&volume).expect("made");
        std::fs::write(&disk, b"data").expect("written");

        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&volume, &link).expect("linked");
        for path in [link.clone(), link.join("")] {
            remove_empty_folder(&path).expect_err("a link");
            remove_tree(&path).expect_err("a link");
        }
        assert!(link.join("data.vhdx").exists());

        std::fs::create_dir_all(tree.join("inner")).expect("made");
        std::os::unix::fs::symlink(&volume, tree.join("inner/link")).expect("linked");
        remove_empty_folder(&tree).expect_err("it is not empty");
        remove_tree(&tree).expect("removed");
        remove_tree(&tree).expect("a missing folder is no error");
        assert!(!tree.exists() && disk.exists());
    }

    #[test]
    fn a_mount_point_is_not_a_plain_folder() {
        assert!(!is_plain_folder(Path::new("/proc")));
    }
}
