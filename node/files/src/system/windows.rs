//! Paths, permissions and links on Windows.

use std::fs::File;
use std::io;
use std::os::windows::io::AsRawHandle;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::time::SystemTime;

use cap_std::fs::{Dir, Metadata, OpenOptions, OpenOptionsExt};
use outrider_disk::guest::SecurityDescriptor;
use outrider_disk::guest::xattr::ExtendedAttributes;
use windows_sys::Win32::Security::{DACL_SECURITY_INFORMATION, SetKernelObjectSecurity};
use windows_sys::Win32::Storage::FileSystem::{
    FILE_FLAG_BACKUP_SEMANTICS, GetVolumeInformationByHandleW, READ_CONTROL, WRITE_DAC,
};

use crate::folder::Inode;

/// Flag of a volume whose file system stores and enforces ACLs.
const FILE_PERSISTENT_ACLS: u32 = 8;

/// Converts text that `Rules::Windows` returned to a path.
pub(crate) fn path(bytes: &[u8]) -> PathBuf {
    PathBuf::from(String::from_utf8_lossy(bytes).replace('/', "\\"))
}

/// Windows has no permission bits.
pub(crate) fn mode(_metadata: &Metadata) -> u16 {
    0o777
}

/// Any folder may pass an open ACL on.
pub(crate) fn admits_others(_dir: &Dir) -> bool {
    true
}

/// Whether the directory's file system stores who may read a file.
pub(crate) fn holds_permissions(dir: &Dir) -> bool {
    holds_acls(dir)
}

/// The file inherits the ACL of its folder.
pub(crate) fn create_file(dir: &Dir, path: &Path, _is_private: bool) -> io::Result<File> {
    Ok(dir.open_with(path, OpenOptions::new().write(true).create_new(true))?.into_std())
}

/// The folder inherits the ACL of its parent.
pub(crate) fn create_folder(dir: &Dir, path: &Path, _is_private: bool) -> io::Result<()> {
    dir.create_dir(path)
}

/// Creates a symbolic link. Windows may require a privilege for it.
pub(crate) fn symbolic_link(dir: &Dir, to: &[u8], at: &Path, directory: bool) -> io::Result<()> {
    let to = String::from_utf8_lossy(to).into_owned();
    if directory { dir.symlink_dir(to, at) } else { dir.symlink_file(to, at) }
}

/// Does nothing: Windows has no user ids.
pub(crate) fn set_link_owner(_dir: &Dir, _at: &Path, _owner: (u32, u32)) -> io::Result<()> {
    Ok(())
}

/// Does nothing: Windows has no permission bits.
pub(crate) fn set_rights(
    _file: &File,
    _mode: Option<u16>,
    _owner: Option<(u32, u32)>,
) -> io::Result<()> {
    Ok(())
}

/// Windows has no POSIX ACLs.
pub(crate) fn set_attributes(_file: &File, _all: &ExtendedAttributes) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing: directories keep the time of the restore.
pub(crate) fn set_directory(
    _dir: &Dir,
    _path: &Path,
    _mode: Option<u16>,
    _owner: Option<(u32, u32)>,
    _modified: Option<SystemTime>,
) -> io::Result<()> {
    Ok(())
}

/// Whether the directory's file system stores ACLs, as NTFS and ReFS do.
#[expect(unsafe_code, reason = "a call of Windows")]
pub(crate) fn holds_acls(dir: &Dir) -> bool {
    let (volume, mut flags) = (dir.as_raw_handle(), 0);
    // SAFETY: the handle is open, `flags` outlives the call, and the other results are not asked for.
    let asked = unsafe {
        GetVolumeInformationByHandleW(
            volume,
            null_mut(),
            0,
            null_mut(),
            null_mut(),
            &raw mut flags,
            null_mut(),
            0,
        )
    };
    asked != 0 && flags & FILE_PERSISTENT_ACLS != 0
}

/// Sets the access list of a file or directory as it is, with the entries that it had inherited. The
/// owner stays the restoring account, and so can always change the list.
#[expect(unsafe_code, reason = "a call of Windows")]
pub(crate) fn set_acl(dir: &Dir, path: &Path, acl: &SecurityDescriptor) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.access_mode(READ_CONTROL | WRITE_DAC).custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
    let file = dir.open_with(path, &options)?;
    let descriptor = acl.as_bytes().as_ptr().cast_mut().cast();
    // SAFETY: the handle is open. The call only reads the descriptor, whose parts lie within its bytes.
    match unsafe {
        SetKernelObjectSecurity(file.as_raw_handle(), DACL_SECURITY_INFORMATION, descriptor)
    } {
        0 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// The standard library does not offer these numbers on Windows.
pub(crate) fn inode(_metadata: &Metadata) -> Option<Inode> {
    None
}

/// Windows has no such call, so no file is compared there.
pub(crate) fn forget_cached(_file: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Syncs a file to stable storage.
pub(crate) fn settle_file(file: &File) -> io::Result<()> {
    file.sync_all()
}

/// Does nothing: [`settle_file`] has already synced each file.
pub(crate) fn settle(_dir: &Dir) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A descriptor whose list grants these rights to everyone.
    fn granting(rights: u32) -> SecurityDescriptor {
        let header = [1, 0, 4, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 20, 0, 0, 0];
        let (list, entry) = ([2, 0, 28, 0, 1, 0, 0, 0], [0, 0, 20, 0]);
        let everyone = [1, 1, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0];
        let bytes = [&header[..], &list, &entry, &rights.to_le_bytes(), &everyone].concat();
        SecurityDescriptor::parse(bytes).expect("a descriptor")
    }

    #[test]
    fn files_and_folders_take_an_access_list() {
        const READ: u32 = 0x0012_0089;
        const ALL: u32 = 0x001f_01ff;
        let folder = tempfile::tempdir().expect("a folder");
        let dir = Dir::open_ambient_dir(folder.path(), cap_std::ambient_authority()).expect("open");
        dir.write("file", b"content").expect("written");
        dir.create_dir("folder").expect("created");
        assert!(holds_acls(&dir));
        for rights in [READ, ALL] {
            for name in ["file", "folder"] {
                set_acl(&dir, Path::new(name), &granting(rights)).expect(name);
            }
        }
        assert_eq!(dir.read("file").expect("readable"), b"content");
    }
}
