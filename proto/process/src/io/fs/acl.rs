//! Private files on Windows.

#![expect(unsafe_code, reason = "calls of the Windows API")]

use std::fs::File;
use std::io;
use std::os::windows::ffi::OsStrExt;
use std::os::windows::io::FromRawHandle;
use std::path::Path;
use std::ptr::null_mut;

use windows_sys::Win32::Foundation::{GENERIC_WRITE, INVALID_HANDLE_VALUE, LocalFree};
use windows_sys::Win32::Security::Authorization::{
    ConvertStringSecurityDescriptorToSecurityDescriptorW, SDDL_REVISION_1,
};
use windows_sys::Win32::Security::SECURITY_ATTRIBUTES;
use windows_sys::Win32::Storage::FileSystem::{CREATE_NEW, CreateFileW, FILE_ATTRIBUTE_NORMAL};
use windows_sys::core::{PCWSTR, w};

/// Inherits nothing; full access for the system, administrators and the file's owner.
const PRIVATE: PCWSTR = w!("D:P(A;;FA;;;SY)(A;;FA;;;BA)(A;;FA;;;S-1-3-4)");

/// The file has its ACL from the start, so no other user can open it in between.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    // Only the canonical form may be longer than 260 characters.
    let canonical = super::parent_of(path).canonicalize().ok().zip(path.file_name());
    let path = canonical.map_or_else(|| path.to_owned(), |(folder, name)| folder.join(name));
    let path: Vec<u16> = path.as_os_str().encode_wide().chain([0]).collect();
    let mut security = SECURITY_ATTRIBUTES {
        nLength: size_of::<SECURITY_ATTRIBUTES>() as u32,
        lpSecurityDescriptor: null_mut(),
        bInheritHandle: 0,
    };
    // SAFETY: both strings end with a null. The descriptor is freed after its last use, and the
    // new handle has no other owner.
    unsafe {
        let parsed = ConvertStringSecurityDescriptorToSecurityDescriptorW(
            PRIVATE,
            SDDL_REVISION_1,
            &raw mut security.lpSecurityDescriptor,
            null_mut(),
        );
        if parsed == 0 {
            return Err(io::Error::last_os_error());
        }
        let handle = CreateFileW(
            path.as_ptr(),
            GENERIC_WRITE,
            0,
            &raw const security,
            CREATE_NEW,
            FILE_ATTRIBUTE_NORMAL,
            null_mut(),
        );
        let error = io::Error::last_os_error();
        LocalFree(security.lpSecurityDescriptor);
        if handle == INVALID_HANDLE_VALUE { Err(error) } else { Ok(File::from_raw_handle(handle)) }
    }
}
