//! Positional access with `pread` and `pwrite`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use crate::RangeSet;

pub(super) fn read_exact_at(file: &File, offset: u64, buf: &mut [u8]) -> io::Result<()> {
    file.read_exact_at(buf, offset)
}

pub(super) fn write_all_at(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

/// Opens the same file for writes that bypass the cache, whatever its path names by now.
#[cfg(target_os = "linux")]
pub(super) fn reopen_uncached(file: &File) -> Option<File> {
    use std::os::fd::AsRawFd;

    use rustix::fs::{Mode, OFlags};

    let flags = OFlags::WRONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    rustix::fs::open(path, flags, Mode::empty()).ok().map(File::from)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn reopen_uncached(_file: &File) -> Option<File> {
    None
}

/// Seeks to data and holes in turn. This moves the file's cursor, which nothing else uses.
pub(super) fn data_ranges(file: &File, len: u64) -> io::Result<Option<RangeSet>> {
    let mut set = RangeSet::new();
    let mut at = 0;
    while at < len {
        let start = match rustix::fs::seek(file, SeekFrom::Data(at)) {
            Ok(start) => start,
            Err(Errno::NXIO) => break,
            Err(Errno::INVAL | Errno::OPNOTSUPP) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let end = rustix::fs::seek(file, SeekFrom::Hole(start))?.max(start + 1);
        set.insert(start, end - start);
        at = end;
    }
    set.clamp(len);
    Ok(Some(set))
}
