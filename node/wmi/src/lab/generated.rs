//! Content that is generated as it is read, so that a sparse file can stand for a full disk of any
//! size.
//!
//! Each 256 KiB repeat a sector of noise of their own. So all chunks of the default size differ, and
//! each compresses to little more than that sector.

use std::fs::File;

const SECTOR_BYTES: usize = 512;
const PATTERN_BYTES: u64 = 256 << 10;

/// Fills the empty sectors of `bytes`, which were read at `offset` of the content. What a guest has
/// written stays.
pub fn fill(mut offset: u64, mut bytes: &mut [u8]) {
    let mut pattern = noise(offset / PATTERN_BYTES);
    while !bytes.is_empty() {
        let start = (offset % SECTOR_BYTES as u64) as usize;
        let len = bytes.len().min(SECTOR_BYTES - start);
        let (sector, rest) = bytes.split_at_mut(len);
        if *sector == [0_u8; SECTOR_BYTES][..len] {
            sector.copy_from_slice(&pattern[start..start + len]);
        }

        bytes = rest;
        offset += len as u64;
        if offset.is_multiple_of(PATTERN_BYTES) {
            pattern = noise(offset / PATTERN_BYTES);
        }
    }
}

/// Whether a range of the file is known to hold only zeros. Reading it would fill the page cache
/// with them, which costs more than its backup.
#[cfg(unix)]
pub fn is_hole(file: &File, offset: u64, len: usize) -> bool {
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(offset)) {
        Ok(next_data) => next_data >= offset + len as u64,
        Err(error) => error == rustix::io::Errno::NXIO,
    }
}

/// This system is not asked for holes.
#[cfg(not(unix))]
pub fn is_hole(_file: &File, _offset: u64, _len: usize) -> bool {
    false
}

/// SplitMix64, which gives another word for each input.
fn noise(number: u64) -> [u8; SECTOR_BYTES] {
    let mut sector = [0_u8; SECTOR_BYTES];
    for (bytes, input) in
        sector.as_chunks_mut::<8>().0.iter_mut().zip(number * SECTOR_BYTES as u64..)
    {
        let mut word = input.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bytes.copy_from_slice(&(word ^ (word >> 31)).to_le_bytes());
    }
    sector
}
