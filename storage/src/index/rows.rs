//! Keys and values of the chunk index. Numbers in keys are big-endian, so that they sort.
//!
//! | key | value |
//! | --- | --- |
//! | `a`, `t` | see `segment::binding` |
//! | `i`, id | position |
//! | `l`, segment, lowest and highest offset | the ids that one insert put there; they may have moved since |
//! | `n` | number of ids |
//! | `s`, segment | indexed length |

use outrider_format::segment::SegmentNumber;
use outrider_proto::ids::ChunkId;
use outrider_proto::wire::{DecodeError, Put, Reader};

use super::{IndexError, Location};

pub(super) const COUNT_KEY: &[u8] = b"n";

pub(super) fn chunk_key(id: &ChunkId) -> [u8; 33] {
    let mut key = [b'i'; 33];
    key[1..].copy_from_slice(&id.0);
    key
}

pub(super) fn list_key(segment: SegmentNumber, lowest: u64, highest: u64) -> Vec<u8> {
    [&b"l"[..], &segment.0.to_be_bytes(), &lowest.to_be_bytes(), &highest.to_be_bytes()].concat()
}

pub(super) fn through_key(segment: SegmentNumber) -> Vec<u8> {
    [&b"s"[..], &segment.0.to_be_bytes()].concat()
}

/// What follows the first byte of a key.
pub(super) fn read_key<const N: usize>(key: &[u8]) -> Result<[u8; N], IndexError> {
    Ok(Reader::new("index key", key.get(1..).unwrap_or_default()).array()?)
}

pub(super) fn place(location: &Location) -> Vec<u8> {
    let mut value = Vec::with_capacity(20);
    value.put_u64(location.segment.0);
    value.put_u64(location.offset);
    value.put_u32(location.len);
    value
}

pub(super) fn read_place(value: &[u8]) -> Result<Location, IndexError> {
    let mut r = Reader::new("index entry", value);
    Ok(Location { segment: SegmentNumber(r.u64()?), offset: r.u64()?, len: r.u32()? })
}

pub(super) fn read_number(value: &[u8]) -> Result<u64, IndexError> {
    Ok(Reader::new("index entry", value).u64()?)
}

impl From<DecodeError> for IndexError {
    fn from(error: DecodeError) -> Self {
        Self(error.to_string())
    }
}
