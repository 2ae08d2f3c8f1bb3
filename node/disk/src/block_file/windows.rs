//! Positional access with overlapped offsets; std opens files with all sharing flags set.

use std::fs::File;
use std::io;
use std::os::windows::fs::FileExt;
use std::os::windows::io::{AsRawHandle, HandleOrInvalid, OwnedHandle};

use windows_sys::Win32::Storage::FileSystem::{
    FILE_FLAG_NO_BUFFERING, FILE_GENERIC_WRITE, FILE_SHARE_DELETE, FILE_SHARE_READ,
    FILE_SHARE_WRITE, ReOpenFile,
};

use crate::RangeSet;

pub(super) fn read_exact_at(file: &File, mut offset: u64, mut buf: &mut [u8]) -> io::Result<()> {
    while !buf.is_empty() {
        match file.seek_read(buf, offset) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(n) => {
                buf = &mut buf[n..];
                offset += n as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

pub(super) fn write_all_at(file: &File, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match file.seek_write(bytes, offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n) => {
                bytes = &bytes[n..];
                offset += n as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Opens the same file for writes that bypass the cache, whatever its path names by now.
#[expect(unsafe_code, reason = "a call of the Windows API")]
pub(super) fn reopen_uncached(file: &File) -> Option<File> {
    let share = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: `file` keeps its handle open during the call, and nothing else owns the new handle.
    let handle = unsafe {
        let new =
            ReOpenFile(file.as_raw_handle(), FILE_GENERIC_WRITE, share, FILE_FLAG_NO_BUFFERING);
        HandleOrInvalid::from_raw_handle(new)
    };
    OwnedHandle::try_from(handle).ok().map(File::from)
}

/// Always `None` on Windows: raw images and fixed VHDs are read in full.
pub(super) fn data_ranges(_file: &File, _len: u64) -> io::Result<Option<RangeSet>> {
    Ok(None)
}
