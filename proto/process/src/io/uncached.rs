//! Bulk transfers that bypass the system's cache of files.
//!
//! Data that a restore moves is not needed again soon. The cache would cost a copy and new memory for
//! each byte, and displace what is needed. Only Linux bypasses it.

use std::fs::File;

use bytes::Bytes;
use parking_lot::Mutex;

/// Addresses, offsets and lengths of such transfers are multiples of this, bytes.
pub const ALIGNMENT: usize = 4096;
/// Maximum size of the buffers that wait for another read, bytes.
const MAX_SPARE_BYTES: usize = 32 << 20;

/// Buffers of earlier reads, the latest last. New memory would have to be mapped and zeroed.
static SPARE_BUFFERS: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// Reads `len` bytes at `offset`. `None` after any failure: the file system may not support this, so
/// the caller reads in the usual way, which also gives the error.
#[must_use]
pub fn read(file: &File, offset: u64, len: usize) -> Option<Bytes> {
    let skipped = (offset % ALIGNMENT as u64) as usize;
    let blocks = (skipped + len).next_multiple_of(ALIGNMENT);
    let mut buffer = ReadBuffer::new(blocks + ALIGNMENT);
    let start = padding(&buffer.0);
    // The last block of a file is short.
    let read = read_blocks(file, offset - skipped as u64, &mut buffer.0[start..][..blocks])?;
    (read >= skipped + len).then(|| Bytes::from_owner(buffer).slice(start + skipped..).slice(..len))
}

/// Memory with the content of an earlier read. It is used again after it is dropped.
struct ReadBuffer(Vec<u8>);

impl ReadBuffer {
    fn new(min_len: usize) -> Self {
        let len = min_len.next_power_of_two();
        let reused = {
            let mut spare = SPARE_BUFFERS.lock();
            spare.iter().rposition(|buffer| buffer.len() == len).map(|at| spare.remove(at))
        };
        Self(reused.unwrap_or_else(|| vec![0; len]))
    }
}

impl AsRef<[u8]> for ReadBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        let mut spare = SPARE_BUFFERS.lock();
        spare.push(std::mem::take(&mut self.0));
        while spare.iter().map(Vec::len).sum::<usize>() > MAX_SPARE_BYTES {
            spare.remove(0);
        }
    }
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
    use std::io::Write;

    use super::*;

    #[test]
    fn a_read_gives_exactly_the_range_or_nothing() {
        let content: Vec<u8> = (0..3 * ALIGNMENT + 100).map(|n| (n % 251) as u8).collect();
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(&content).expect("written");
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
