//! The number by which a Windows file system knows a file, whatever its name is.

use std::fs::OpenOptions;
use std::os::windows::fs::OpenOptionsExt;
use std::os::windows::io::AsRawHandle;
use std::path::Path;

use windows::Win32::Foundation::HANDLE;
use windows::Win32::Storage::FileSystem::{BY_HANDLE_FILE_INFORMATION, GetFileInformationByHandle};

/// The file's index, if its file system has one. Blocks.
#[expect(unsafe_code, reason = "the standard library's accessor is unstable")]
pub(super) fn file_index(path: &Path) -> Option<u64> {
    // A handle without access rights does not conflict with that of a running VM.
    let file = OpenOptions::new().access_mode(0).open(path).ok()?;
    let mut info = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the handle is open, and the call writes only to `info`.
    unsafe { GetFileInformationByHandle(HANDLE(file.as_raw_handle()), &raw mut info) }.ok()?;
    let index = u64::from(info.nFileIndexHigh) << 32 | u64::from(info.nFileIndexLow);
    // ReFS reports this for an id that does not fit into 64 bits.
    (index != u64::MAX).then_some(index)
}
