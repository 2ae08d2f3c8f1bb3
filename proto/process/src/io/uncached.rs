//! Bulk transfers that bypass the system's cache of files.
//!
//! Data that a restore moves is not needed again soon. The cache would cost a copy and new memory for
//! each byte, and displace what is needed. Only Linux bypasses it.

use std::fs::File;
use std::sync::Arc;

use bytes::Bytes;

use super::buffers::BufferPool;

/// Addresses, offsets and lengths of such transfers are multiples of this, bytes.
pub const ALIGNMENT: usize = 4096;

/// Reads `len` bytes at `offset`. `None` after any failure: the file system may not support this, so
/// the caller reads in the usual way, which also gives the error.
#[must_use]
pub fn read(file: &File, offset: u64, len: usize, buffers: &Arc<BufferPool>) -> Option<Bytes> {
    let skipped = (offset % ALIGNMENT as u64) as usize;
    let blocks = (skipped + len).next_multiple_of(ALIGNMENT);
    let read = buffers.filled(blocks, |buffer| {
        // The last block of a file is short.
        let read = read_blocks(file, offset - skipped as u64, buffer);
        read.filter(|read| *read >= skipped + len).map(drop).ok_or(())
    });
    Some(read.ok()?.slice(skipped..skipped + len))
}

#[cfg(target_os = "linux")]
fn read_blocks(file: &File, offset: u64, blocks: &mut [u8]) -> Option<usize> {
    use std::os::fd::AsRawFd;

    use rustix::fs::{Mode, OFlags};

    // The flag would also apply to other users of `file`. Its path may have changed meanwhile.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    rustix::io::pread(rustix::fs::open(path, flags, Mode::empty()).ok()?, blocks, offset).ok()
}

#[cfg(not(target_os = "linux"))]
fn read_blocks(_file: &File, _offset: u64, _blocks: &mut [u8]) -> Option<usize> {
    None
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn a_read_gives_exactly_the_range_or_nothing() {
        use std::io::Write;

        let content: Vec<u8> = (0..3 * ALIGNMENT + 100).map(|n| (n % 251) as u8).collect();
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(&content).expect("written");
        let buffers = Arc::default();
        let read = |file, offset, len| read(file, offset, len, &buffers);
        if read(&file, 0, ALIGNMENT).is_none() {
            return outrider_prerequisites::unsupported("a file system with direct I/O");
        }
        for range in
            [1..2, ALIGNMENT - 1..ALIGNMENT + 1, 7..content.len(), 3 * ALIGNMENT..content.len()]
        {
            let found = read(&file, range.start as u64, range.len());
            assert_eq!(found.as_deref(), Some(&content[range]));
        }
        assert_eq!(read(&file, 7, content.len()), None, "the file ends before the range");
    }
}
