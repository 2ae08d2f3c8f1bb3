//! The content of files: inline, plain or compressed.

use std::io::Read;

use super::damaged;
use super::data::DataReader;
use super::tree::Trees;
use crate::ByteRange;
use crate::guest::GuestError;
use crate::guest::bytes::{slice, u8_at, u32_at, u64_at};

const INLINE: u8 = 0;
const REGULAR: u8 = 1;
const PREALLOCATED: u8 = 2;
const INLINE_START: usize = 21;
const ITEM_BYTES: usize = 53;
/// Before and after compression.
const MAX_COMPRESSED_BYTES: u64 = 128 << 10;

/// A range of a file that is no hole, and the item that describes it.
pub(super) struct FileExtent {
    pub(super) range: ByteRange,
    item: Vec<u8>,
}

impl FileExtent {
    pub(super) fn parse(start: u64, item: &[u8]) -> Result<Option<Self>, GuestError> {
        let len = match (u8_at(item, 20), item.len()) {
            (INLINE, INLINE_START..) => u64_at(item, 8),
            (REGULAR, ITEM_BYTES) if u64_at(item, 21) != 0 => u64_at(item, 45),
            (REGULAR | PREALLOCATED, ITEM_BYTES) => return Ok(None),
            _ => return Err(damaged("an extent has an unknown type or size")),
        };
        start.checked_add(len).ok_or_else(|| damaged("an extent is too long"))?;
        Ok(Some(Self { range: ByteRange::new(start, len), item: item.to_vec() }))
    }

    /// Appends to `recipe` how it is decoded, and returns its stored bytes unless they are inline.
    pub(super) fn describe(
        &self,
        trees: &Trees,
        recipe: &mut Vec<u8>,
    ) -> Result<Option<ByteRange>, GuestError> {
        let item = &self.item[..];
        let encoding = u32_at(item, 16);
        if !matches!(encoding, 0 | 1 | 3) {
            return Err(unknown_encoding());
        }

        recipe.extend(self.range.start.to_le_bytes());
        recipe.extend(item.len().to_le_bytes());
        recipe.extend(item);
        if u8_at(item, 20) == INLINE {
            return Ok(None);
        }

        let (address, len) = if encoding == 0 {
            (u64_at(item, 21).saturating_add(u64_at(item, 37)), self.range.len)
        } else {
            (u64_at(item, 21), u64_at(item, 29).min(MAX_COMPRESSED_BYTES))
        };
        let [place, _] = trees.places(address, len)?;
        trees.window.range_on_disk(place, len).map(Some)
    }

    /// `offset` counts from the start of the extent.
    pub(super) fn read(
        &self,
        data: &DataReader<'_>,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<(), GuestError> {
        let item = &self.item[..];
        // Compression, and beside it encryption, which no kernel writes.
        let encoding = u32_at(item, 16);
        let (stored, offset) = if u8_at(item, 20) == INLINE {
            (item[INLINE_START..].to_vec(), offset)
        } else {
            let (len, offset) = (u64_at(item, 29), offset.saturating_add(u64_at(item, 37)));
            let address = u64_at(item, 21);
            if encoding == 0 {
                if offset.saturating_add(buf.len() as u64) > len {
                    return Err(damaged("an extent is cut off"));
                }
                return data.read(address.saturating_add(offset), buf);
            }
            let mut stored = vec![0; len.min(MAX_COMPRESSED_BYTES) as usize];
            data.read(address, &mut stored)?;
            (stored, offset)
        };
        let corrupt = |error: std::io::Error| damaged(format!("an extent is corrupt: {error}"));
        let stored = &stored[..];
        let decoder: Box<dyn Read + '_> = match encoding {
            0 => Box::new(stored),
            1 => Box::new(flate2::bufread::ZlibDecoder::new(stored)),
            3 => Box::new(zstd::Decoder::with_buffer(stored).map_err(corrupt)?.single_frame()),
            _ => return Err(unknown_encoding()),
        };
        let (len, mut plain) = (u64_at(item, 8).min(MAX_COMPRESSED_BYTES), Vec::new());
        decoder.take(len).read_to_end(&mut plain).map_err(corrupt)?;
        // The stream may end with the file, before the last sector does.
        plain.resize(len as usize, 0);
        let part = slice(&plain, offset as usize, buf.len());
        buf.copy_from_slice(part.ok_or_else(|| damaged("an extent is cut off"))?);
        Ok(())
    }
}

fn unknown_encoding() -> GuestError {
    let why = "only zlib and zstd are decompressed; export the volume, and mount it";
    GuestError::unsupported("the content of this file", why)
}
