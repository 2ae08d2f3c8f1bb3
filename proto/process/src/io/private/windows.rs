//! Private files by their ACL.

#![expect(unsafe_code, reason = "calls of the Windows API")]

use std::fs::File;
use std::io;
use std::os::windows::ffi::OsStrExt;
use std::os::windows::io::FromRawHandle;
use std::path::Path;
use std::ptr::null_mut;

use windows_sys::Win32::Foundation::{GENERIC_WRITE, INVALID_HANDLE_VALUE, LocalFree};
use windows_sys::Win32::Security::Authorization::{
    ConvertStringSecurityDescriptorToSecurityDescriptorW, SDDL_REVISION_1, SE_FILE_OBJECT,
    SetNamedSecurityInfoW,
};
use windows_sys::Win32::Security::{
    DACL_SECURITY_INFORMATION, GetSecurityDescriptorDacl, PROTECTED_DACL_SECURITY_INFORMATION,
    SECURITY_ATTRIBUTES,
};
use windows_sys::Win32::Storage::FileSystem::{
    CREATE_NEW, CreateDirectoryW, CreateFileW, FILE_ATTRIBUTE_NORMAL,
};
use windows_sys::core::{PCWSTR, w};

use crate::io::fs::parent_of;

/// Inherits nothing; full access for the system, administrators and the file's owner.
const FILE_ACL: PCWSTR = w!("D:P(A;;FA;;;SY)(A;;FA;;;BA)(A;;FA;;;S-1-3-4)");
/// The same, and passed on to all files and folders below.
const FOLDER_ACL: PCWSTR = w!("D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)(A;OICI;FA;;;S-1-3-4)");

/// Owns the security descriptor that it points to.
struct SecurityAttributes(SECURITY_ATTRIBUTES);

impl SecurityAttributes {
    fn of(is_folder: bool) -> io::Result<Self> {
        let mut attributes = SECURITY_ATTRIBUTES {
            nLength: size_of::<SECURITY_ATTRIBUTES>() as u32,
            lpSecurityDescriptor: null_mut(),
            bInheritHandle: 0,
        };

        // SAFETY: the string ends with a null, and the descriptor is freed when this is dropped.
        check(unsafe {
            ConvertStringSecurityDescriptorToSecurityDescriptorW(
                if is_folder { FOLDER_ACL } else { FILE_ACL },
                SDDL_REVISION_1,
                &raw mut attributes.lpSecurityDescriptor,
                null_mut(),
            )
        })?;
        Ok(Self(attributes))
    }
}

impl Drop for SecurityAttributes {
    fn drop(&mut self) {
        // SAFETY: the system has allocated the descriptor, and nothing uses it any more.
        unsafe { LocalFree(self.0.lpSecurityDescriptor) };
    }
}

pub(super) fn create_file(path: &Path) -> io::Result<File> {
    let path = wide(path);
    let security = SecurityAttributes::of(false)?;

    // SAFETY: the path ends with a null, and the new handle has no other owner.
    unsafe {
        let handle = CreateFileW(
            path.as_ptr(),
            GENERIC_WRITE,
            0,
            &raw const security.0,
            CREATE_NEW,
            FILE_ATTRIBUTE_NORMAL,
            null_mut(),
        );
        if handle == INVALID_HANDLE_VALUE {
            return Err(io::Error::last_os_error());
        }
        Ok(File::from_raw_handle(handle))
    }
}

pub(super) fn create_folder(path: &Path) -> io::Result<()> {
    let path = wide(path);
    let security = SecurityAttributes::of(true)?;

    // SAFETY: the path ends with a null.
    check(unsafe { CreateDirectoryW(path.as_ptr(), &raw const security.0) })
}

pub(super) fn create_vm_folder(path: &Path) -> io::Result<()> {
    if super::is_on_share(path) { std::fs::create_dir(path) } else { create_folder(path) }
}

pub(super) fn restrict(path: &Path) -> io::Result<()> {
    let security = SecurityAttributes::of(path.is_dir())?;
    let path = wide(path);
    let mut acl = null_mut();
    let mut is_present = 0;
    let mut is_default = 0;

    // SAFETY: the path ends with a null, and `acl` points into the descriptor, which outlives both
    // calls.
    let code = unsafe {
        check(GetSecurityDescriptorDacl(
            security.0.lpSecurityDescriptor,
            &raw mut is_present,
            &raw mut acl,
            &raw mut is_default,
        ))?;
        SetNamedSecurityInfoW(
            path.as_ptr(),
            SE_FILE_OBJECT,
            DACL_SECURITY_INFORMATION | PROTECTED_DACL_SECURITY_INFORMATION,
            null_mut(),
            null_mut(),
            acl,
            null_mut(),
        )
    };
    if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(code.cast_signed())) }
}

/// Only the canonical form may be longer than 260 characters.
fn wide(path: &Path) -> Vec<u16> {
    let canonical = parent_of(path).canonicalize().ok().zip(path.file_name());
    let path = canonical.map_or_else(|| path.to_owned(), |(folder, name)| folder.join(name));
    path.as_os_str().encode_wide().chain([0]).collect()
}

fn check(result: i32) -> io::Result<()> {
    if result == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
