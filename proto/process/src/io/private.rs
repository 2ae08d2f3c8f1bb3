//! Files and folders that only their owner can open, whatever the umask or the parent folder
//! allows. On Windows, administrators and the system can open them, too.
//!
//! All that holds guests' data or keys is created here, or within such a folder.

#[cfg(unix)]
#[path = "private/unix.rs"]
mod system;
#[cfg(windows)]
#[path = "private/windows.rs"]
mod system;

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Creates a file for writing. No other user can open it at any moment.
///
/// # Errors
/// Also if the file exists.
pub fn create_file(path: &Path) -> io::Result<File> {
    system::create_file(path)
}

/// Creates a folder. On Windows, what is created in it inherits its ACL.
///
/// # Errors
/// Also if the folder exists, or its parent does not.
pub fn create_folder(path: &Path) -> io::Result<()> {
    system::create_folder(path)
}

/// Creates a folder with its missing parents, which are not private. An existing folder stays as it
/// is.
///
/// # Errors
/// That of the operating system.
pub fn ensure_folder(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;

    match create_folder(&path) {
        Err(_) if path.is_dir() => Ok(()),
        created => created,
    }
}

/// Creates a folder for the files of a VM, in which its hypervisor can still open them.
///
/// On Unix, others may pass through the folder, because QEMU has a user of its own; the files
/// themselves have to be private. On Windows, a folder on a share inherits its ACL, which admits the
/// other hosts of the cluster.
///
/// # Errors
/// As for [`create_folder`].
pub fn create_vm_folder(path: &Path) -> io::Result<()> {
    system::create_vm_folder(path)
}

/// Gives a folder of [`create_vm_folder`] its ACL back after that was reset.
///
/// # Errors
/// That of the operating system.
pub fn restrict_vm_folder(path: &Path) -> io::Result<()> {
    if cfg!(windows) && !is_on_share(path) { restrict(path) } else { Ok(()) }
}

/// Makes a file or folder private that a library or another program has just created. Succeeds on a
/// file system without permissions, such as FAT.
///
/// # Errors
/// That of the operating system.
pub fn restrict(path: &Path) -> io::Result<()> {
    const REFUSALS: [ErrorKind; 2] = [ErrorKind::PermissionDenied, ErrorKind::Unsupported];

    match system::restrict(path) {
        Err(error) if REFUSALS.contains(&error.kind()) => Ok(()),
        restricted => restricted,
    }
}

fn is_on_share(path: &Path) -> bool {
    use std::path::{Component, Prefix};

    let Some(Component::Prefix(prefix)) = path.components().next() else { return false };
    matches!(prefix.kind(), Prefix::UNC(..) | Prefix::VerbatimUNC(..))
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::*;

    fn mode(path: &Path) -> u32 {
        path.metadata().expect("there").mode() & 0o777
    }

    #[test]
    fn a_new_folder_is_private_and_an_existing_one_keeps_its_mode() {
        let dir = tempfile::tempdir().expect("a folder");
        let folder = dir.path().join("exports/web");

        ensure_folder(&folder).expect("made");
        assert_eq!(mode(&folder), 0o700);

        std::fs::set_permissions(&folder, PermissionsExt::from_mode(0o750)).expect("opened");
        ensure_folder(&folder).expect("there already");
        assert_eq!(mode(&folder), 0o750);
    }
}
