//! Inodes.

use std::ops::Range;

use super::super::bytes::u8_at;
use super::super::{FileKind, GuestError, GuestTime};
use super::{Xfs, be16, be32, be64, is_sound};

/// Flags of version 3: times are one number of nanoseconds; the number of extents has 64 bits.
pub(super) const BIG_TIMES: u64 = 1 << 3;
const MANY_EXTENTS: u64 = 1 << 4;

/// The part of an inode that holds or locates the content. An inode has at least 256 bytes.
pub(super) fn fork_range(inode: &[u8]) -> Range<usize> {
    let start = if u8_at(inode, 4) >= 3 { 176 } else { 100 };
    match usize::from(u8_at(inode, 82)) * 8 {
        0 => start..inode.len(),
        len => start..(start + len).min(inode.len()),
    }
}

/// How an inode stores a file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// A device number, or nothing.
    None,
    /// The content itself, in the inode.
    Local,
    /// A list of extents.
    List,
    /// A tree of extents.
    Tree,
}

/// A file's inode.
#[derive(Debug, Clone)]
pub(super) struct Inode {
    pub(super) number: u64,
    pub(super) mode: u16,
    pub(super) format: Format,
    pub(super) size: u64,
    pub(super) links: u32,
    pub(super) owner: (u32, u32),
    /// Number of extents.
    pub(super) extents: u64,
    version: u8,
    big_times: bool,
    fork: Range<usize>,
    bytes: Vec<u8>,
}

impl Xfs {
    pub(super) fn inode(&self, number: u64) -> Result<Inode, GuestError> {
        let bad =
            |detail: &str| GuestError::damaged("an inode", format!("inode {number} {detail}"));
        let place = self.superblock.place_of_inode(number)?;
        let mut bytes = self.window.bytes(place, self.superblock.inode as usize)?;
        let replayed = self.replay.patch_inode(number, &mut bytes)?;
        let (version, mode) = (u8_at(&bytes, 4), be16(&bytes, 2));
        if be16(&bytes, 0) != 0x494e {
            return Err(bad("does not begin with IN"));
        }
        if version >= 3 && (!(replayed || is_sound(&bytes, 100)) || be64(&bytes, 152) != number) {
            return Err(bad("has a wrong checksum or is another one"));
        }
        if mode == 0 {
            return Err(bad("is not in use"));
        }
        let format = match u8_at(&bytes, 5) {
            0 => Format::None,
            1 => Format::Local,
            2 => Format::List,
            3 => Format::Tree,
            _ => return Err(bad("has a content of an unknown format")),
        };
        let more = if version >= 3 { be64(&bytes, 120) } else { 0 };
        Ok(Inode {
            number,
            mode,
            format,
            size: be64(&bytes, 56),
            links: if version == 1 { be16(&bytes, 6).into() } else { be32(&bytes, 16) },
            owner: (be32(&bytes, 8), be32(&bytes, 12)),
            extents: match more & MANY_EXTENTS != 0 {
                true => be64(&bytes, 24),
                false => be32(&bytes, 76).into(),
            },
            version,
            big_times: more & BIG_TIMES != 0,
            fork: fork_range(&bytes),
            bytes,
        })
    }
}

impl Inode {
    pub(super) fn kind(&self) -> FileKind {
        match self.mode & 0xf000 {
            0x8000 => FileKind::File,
            0x4000 => FileKind::Directory,
            0xa000 => FileKind::Symlink,
            _ => FileKind::Other,
        }
    }

    pub(super) fn generation(&self) -> u32 {
        be32(&self.bytes, 92)
    }

    pub(super) fn is_realtime(&self) -> bool {
        be16(&self.bytes, 90) & 1 != 0 && self.kind() == FileKind::File
    }

    pub(super) fn fork(&self) -> &[u8] {
        &self.bytes[self.fork.clone()]
    }

    /// The inode with its extended attributes in the place of its content.
    pub(super) fn attribute_fork(&self) -> Option<Self> {
        let bytes = &self.bytes;
        let format = match u8_at(bytes, 83) {
            1 => Format::Local,
            2 => Format::List,
            3 => Format::Tree,
            _ => Format::None,
        };
        let extents = match self.version >= 3 && be64(bytes, 120) & MANY_EXTENTS != 0 {
            true => be32(bytes, 76).into(),
            false => be16(bytes, 80).into(),
        };
        let fork = self.fork.end..bytes.len();
        (!fork.is_empty()).then(|| Self { format, extents, fork, ..self.clone() })
    }

    pub(super) fn time(&self, at: usize) -> Option<GuestTime> {
        if !self.big_times {
            let seconds = i64::from(be32(&self.bytes, at) as i32);
            return Some(GuestTime::utc(seconds, be32(&self.bytes, at + 4)));
        }
        // Nanoseconds since the earliest time that the older format can represent.
        let nanos = be64(&self.bytes, at);
        let seconds = (nanos / 1_000_000_000) as i64 - (1 << 31);
        Some(GuestTime::utc(seconds, (nanos % 1_000_000_000) as u32))
    }

    pub(super) fn created(&self) -> Option<GuestTime> {
        if self.version >= 3 { self.time(144) } else { None }
    }
}
