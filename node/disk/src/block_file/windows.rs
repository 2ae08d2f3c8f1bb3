//! Positional access with overlapped offsets; std opens files with all sharing flags set.

use std::fs::File;
use std::io;
use std::os::windows::fs::FileExt;

use windows_sys::Win32::Storage::FileSystem::{FILE_FLAG_NO_BUFFERING, FILE_GENERIC_WRITE};

use crate::{RangeSet, windows_handles};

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

/// Opens the same file for writes that bypass the cache, and never another that has taken its name.
pub(super) fn reopen_uncached(file: &File) -> Option<File> {
    windows_handles::reopen(file, FILE_GENERIC_WRITE, FILE_FLAG_NO_BUFFERING).ok()
}

/// Always `None` on Windows: raw images and fixed VHDs are read in full.
pub(super) fn data_ranges(_file: &File, _len: u64) -> io::Result<Option<RangeSet>> {
    Ok(None)
}
