//! Private files by their mode.

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

const FILE_MODE: u32 = 0o600;
const FOLDER_MODE: u32 = 0o700;
const VM_FOLDER_MODE: u32 = 0o711;

pub(super) fn create_file(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(FILE_MODE).open(path)
}

pub(super) fn create_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(FOLDER_MODE).create(path)
}

pub(super) fn create_vm_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(VM_FOLDER_MODE).create(path)
}

pub(super) fn restrict(path: &Path) -> io::Result<()> {
    let mode = if path.is_dir() { FOLDER_MODE } else { FILE_MODE };
    std::fs::set_permissions(path, Permissions::from_mode(mode))
}
