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

/// Copies the parts into `buffer`, one after the other, at an address that suits such a transfer.
pub fn join<'a, 'b>(
    buffer: &'a mut Vec<u8>,
    parts: impl Iterator<Item = &'b [u8]> + Clone,
) -> &'a [u8] {
    buffer.clear();
    buffer.reserve_exact(parts.clone().map(<[u8]>::len).sum::<usize>() + ALIGNMENT);
    let start = padding(buffer);
    buffer.resize(start, 0);
    parts.for_each(|part| buffer.extend_from_slice(part));
    &buffer[start..]
}

/// Bytes before the first block boundary in this memory.
#[must_use]
pub fn padding(memory: &[u8]) -> usize {
    memory.as_ptr().addr().wrapping_neg() % ALIGNMENT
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
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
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

    #[test]
    fn joined_parts_begin_at_a_block_whatever_the_buffer_held() {
        let mut buffer = Vec::new();
        for len in [1, 5 * ALIGNMENT, 3] {
            let long = vec![7; len];
            let joined = join(&mut buffer, [&b"ab"[..], &long].into_iter());
            assert_eq!((padding(joined), joined), (0, &[&b"ab"[..], &long].concat()[..]));
        }
    }
}
