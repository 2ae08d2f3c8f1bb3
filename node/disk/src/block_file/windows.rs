//! Positional access with overlapped offsets; std opens files with all sharing flags set.

use std::fs::File;
use std::io;
use std::os::windows::fs::FileExt;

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

pub(super) fn reopen_uncached(_file: &File) -> Option<File> {
    None
}

/// Always `None` on Windows: raw images and fixed VHDs are read in full.
pub(super) fn data_ranges(_file: &File, _len: u64) -> io::Result<Option<RangeSet>> {
    Ok(None)
}
