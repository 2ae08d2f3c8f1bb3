//! XFS, versions 4 and 5, read-only.
//!
//! | file | idea |
//! | --- | --- |
//! | `superblock` | sizes and features; locates inodes and blocks |
//! | `inode` | the properties of a file |
//! | `extents` | the blocks of a file, from a list in the inode or a tree |
//! | `attributes` | extended attributes and POSIX ACLs |
//! | `free_space` | the blocks that nothing uses |
//! | `directory` | names: in the inode, or in blocks of data entries |
//! | `log` | the records of the log, and whether it is empty |
//! | `transactions` | the items of the log's committed transactions |
//! | `replay` | the inodes and blocks that these items change |
//!
//! Source: "XFS Algorithms & Data Structures", 3rd edition. Numbers are big-endian. Checksums are
//! CRC-32C and are verified where version 5 has them. The log is replayed only on request, and in
//! memory. What it changes has no checksum but that of the log.

mod attributes;
mod directory;
mod extents;
mod free_space;
mod inode;
mod log;
mod replay;
mod superblock;
mod transactions;

use std::sync::Arc;

use extents::Run;
use inode::{Format, Inode};
use log::Log;
use replay::Replay;
use superblock::Superblock;

use super::bytes::{array, slice};
use super::file_cache::FileCache;
use super::file_system::{DeferBlock, FileSystemFacts, fill, not_replayed};
use super::window::Window;
use super::xattr::ExtendedAttributes;
use super::{
    Description, Entry, Extent, FileId, FileKind, FileSystem, FileSystemKind, GuestError, Layout,
    Name, Stat,
};
use crate::{ByteRange, RangeSet, ReadDisk};

/// Maximum length of a symbolic link's target in bytes.
const MAX_TARGET: u64 = 1024;
/// Size of the header of a link target's block in version 5, in bytes.
const TARGET_HEADER: usize = 56;

const IN_USE: &str = "its log may hold changes that are not in the file system yet: the guest has it in use, or did not unmount it in order";

fn be16(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes(array(bytes, at))
}

fn be32(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(array(bytes, at))
}

fn be64(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(array(bytes, at))
}

/// Verifies a structure's checksum, a little-endian number at `at`.
fn is_sound(bytes: &[u8], at: usize) -> bool {
    let (Some(head), Some(tail)) = (bytes.get(..at), bytes.get(at + 4..)) else { return false };
    let sum = crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(head), &[0; 4]), tail);
    sum == u32::from_le_bytes(array(bytes, at))
}

/// An XFS volume.
pub struct Xfs {
    window: Window,
    superblock: Superblock,
    facts: FileSystemFacts,
    recent: FileCache<Vec<Run>>,
    replay: Replay,
    /// Set after a replay. Its value is then the doubt to report about the log.
    replayed: Option<Option<String>>,
}

/// The newest bytes of a structure.
#[derive(Default)]
struct Block {
    bytes: Vec<u8>,
    /// Whether the log has changed them.
    replayed: bool,
}

impl Block {
    fn is_sound(&self, checksum_at: usize) -> bool {
        self.replayed || is_sound(&self.bytes, checksum_at)
    }
}

impl Xfs {
    pub(crate) fn open(window: Window) -> Result<Self, GuestError> {
        let superblock = Superblock::read(&window)?;
        let facts = FileSystemFacts {
            kind: FileSystemKind::Xfs,
            label: Name::from_bytes(superblock.label.clone()),
            size: superblock.blocks * superblock.block,
            cluster: superblock.block as u32,
            id: superblock.id.to_string(),
        };
        let (recent, replay) = Default::default();
        Ok(Self { window, superblock, facts, recent, replay, replayed: None })
    }

    /// Opens the file system as the guest would see it after its next start, with the log replayed if
    /// necessary.
    pub(crate) fn replayed(window: Window) -> Result<Self, GuestError> {
        let older = Self::open(window)?;
        let Some(log) = older.log() else { return Ok(older) };
        let replay = log.is_empty().and_then(|empty| match empty {
            true => Ok(Replay::default()),
            false => Replay::of(&log),
        });
        older.window.renew();
        Ok(match replay {
            Ok(replay) => {
                Self { replayed: Some(replay.doubt().map(str::to_owned)), replay, ..older }
            }
            Err(error) => Self { replayed: Some(Some(not_replayed("log", &error))), ..older },
        })
    }

    /// `None` if the log is on another device.
    fn log(&self) -> Option<Log> {
        let (start, len) = self.superblock.log?;
        Some(Log::new(self.window.part(ByteRange::new(start, len))))
    }

    /// Appends the block at a place of the volume to a structure.
    fn append_block(&self, place: u64, structure: &mut Block) -> Result<(), GuestError> {
        let mut bytes = self.window.bytes(place, self.superblock.block as usize)?;
        structure.replayed |= self.replay.patch(place, &mut bytes);
        structure.bytes.append(&mut bytes);
        Ok(())
    }

    fn runs(&self, inode: &Inode) -> Result<Arc<Vec<Run>>, GuestError> {
        self.recent.get(FileId(inode.number), || self.extents(inode))
    }

    fn target(&self, inode: &Inode) -> Result<Option<Name>, GuestError> {
        if inode.kind() != FileKind::Symlink {
            return Ok(None);
        }
        let bad = |detail: &str| GuestError::damaged("a symbolic link", detail);
        if inode.size > MAX_TARGET {
            return Err(bad("its target is longer than XFS allows"));
        }
        let len = inode.size as usize;
        if inode.format == Format::Local {
            let target = slice(inode.fork(), 0, len).ok_or_else(|| bad("its target is cut off"))?;
            return Ok(Some(Name::from_bytes(target)));
        }
        let (mut target, block) = (Vec::with_capacity(len), self.superblock.block);
        for run in self.runs(inode)?.iter() {
            // One header and one checksum cover all blocks of a run.
            let mut part = Block::default();
            for number in 0..run.count.min(MAX_TARGET.div_ceil(block) + 1) {
                self.append_block(run.place + number * block, &mut part)?;
            }
            let skipped = match self.superblock.version5 {
                true if part.bytes.starts_with(b"XSLM") && part.is_sound(12) => TARGET_HEADER,
                true => return Err(bad("the block of its target has a wrong checksum")),
                false => 0,
            };
            target.extend_from_slice(part.bytes.get(skipped..).unwrap_or_default());
            if target.len() >= len {
                target.truncate(len);
                return Ok(Some(Name::from_bytes(target)));
            }
        }
        Err(bad("its target is cut off"))
    }

    /// Offset, length and volume offset of each run. Unwritten runs are holes.
    fn pieces(&self, runs: &[Run]) -> Vec<(u64, u64, Option<u64>)> {
        let block = self.superblock.block;
        let piece = |run: &Run| {
            (run.offset * block, run.count * block, (!run.unwritten).then_some(run.place))
        };
        runs.iter().map(piece).collect()
    }

    fn stat_of(&self, inode: &Inode) -> Result<Stat, GuestError> {
        let kind = inode.kind();
        Ok(Stat {
            kind,
            size: if kind == FileKind::File { inode.size } else { 0 },
            modified: inode.time(40),
            created: inode.created(),
            accessed: inode.time(32),
            mode: Some(inode.mode & 0o7777),
            owner: Some(inode.owner),
            attributes: None,
            links: inode.links,
            target: self.target(inode)?,
            streams: Vec::new(),
            unreadable: inode
                .is_realtime()
                .then(|| "it is on the volume's realtime device, which is not read".to_owned()),
        })
    }
}

impl FileSystem for Xfs {
    fn facts(&self) -> &FileSystemFacts {
        &self.facts
    }

    fn disk(&self) -> &dyn ReadDisk {
        &**self.window.disk()
    }

    fn root(&self) -> FileId {
        FileId(self.superblock.root)
    }

    fn case_sensitive(&self) -> bool {
        true
    }

    fn doubt(&self) -> Result<Option<String>, GuestError> {
        if self.superblock.needs_repair {
            return Ok(Some("the guest found errors in it, and would have it repaired".into()));
        }
        Ok(match (&self.replayed, self.log()) {
            (Some(doubt), _) => doubt.clone(),
            (None, Some(log)) => (!log.is_empty()?).then(|| IN_USE.into()),
            (None, None) => Some("its log is on another device, and may hold newer changes".into()),
        })
    }

    fn free_space(&self) -> Result<RangeSet, GuestError> {
        self.free_ranges()
    }

    fn list(
        &self,
        directory: FileId,
        each: &mut dyn FnMut(Entry) -> Result<(), GuestError>,
    ) -> Result<(), GuestError> {
        let inode = self.inode(directory.0)?;
        self.entries(&inode, each, None)
    }

    fn list_deferring(
        &self,
        directory: FileId,
        each: &mut dyn FnMut(Entry) -> Result<(), GuestError>,
        defer: &mut DeferBlock<'_>,
    ) -> Result<(), GuestError> {
        // Without types in the entries, their inodes have to be read with them.
        let defer = self.superblock.file_types.then_some(defer);
        self.entries(&self.inode(directory.0)?, each, defer)
    }

    fn list_block(
        &self,
        directory: FileId,
        block: Vec<u8>,
        each: &mut dyn FnMut(Entry) -> Result<(), GuestError>,
    ) -> Result<(), GuestError> {
        self.block(directory.0, &Block { bytes: block, replayed: false }, each)
    }

    fn extended_attributes(&self, file: FileId) -> Result<ExtendedAttributes, GuestError> {
        self.attributes(&self.inode(file.0)?)
    }

    fn stat(&self, file: FileId) -> Result<Stat, GuestError> {
        self.stat_of(&self.inode(file.0)?)
    }

    fn describe(&self, file: FileId) -> Result<Description, GuestError> {
        let inode = self.inode(file.0)?;
        Ok(Description::new(self.stat_of(&inode)?, inode.generation().into(), || {
            Layout::plain(&self.window, self.pieces(&self.extents(&inode)?), inode.size)
        }))
    }

    fn read(&self, file: FileId, offset: u64, buf: &mut [u8]) -> Result<usize, GuestError> {
        let inode = self.inode(file.0)?;
        if inode.is_realtime() {
            let detail = "it is on the volume's realtime device, which is not read";
            return Err(GuestError::unsupported("the content of this file", detail));
        }
        let len = inode.size.saturating_sub(offset).min(buf.len() as u64) as usize;
        if inode.kind() != FileKind::File || len == 0 {
            return Ok(0);
        }
        let pieces = self.pieces(&self.runs(&inode)?);
        fill(offset, &mut buf[..len], &pieces, |at, part| self.window.content(at, part))?;
        Ok(len)
    }

    fn data(&self, file: FileId) -> Result<RangeSet, GuestError> {
        let inode = self.inode(file.0)?;
        if inode.is_realtime() {
            return Ok(RangeSet::single(0, inode.size));
        }
        let pieces = self.pieces(&self.runs(&inode)?);
        let written = pieces.into_iter().filter(|(.., place)| place.is_some());
        let mut data: RangeSet = written.map(|(at, len, _)| ByteRange::new(at, len)).collect();
        data.clamp(inode.size);
        Ok(data)
    }

    fn extents(&self, file: FileId) -> Result<Vec<Extent>, GuestError> {
        let no = |reason| Err(GuestError::NoExtents { reason });
        let inode = self.inode(file.0)?;
        if inode.kind() != FileKind::File || inode.is_realtime() {
            return no("is not a regular file's");
        }
        if inode.size == 0 {
            return no("is empty");
        }
        let (runs, block) = (self.runs(&inode)?, self.superblock.block);
        let mut next = 0;
        for run in runs.iter() {
            if run.offset != next {
                return no("is sparse");
            }
            next = run.offset + run.count;
        }
        if next * block < inode.size {
            return no("is sparse");
        }
        let extent = |run: &Run| Extent {
            file_offset: run.offset * block,
            disk: ByteRange::new(self.window.on_disk(run.place), run.count * block),
        };
        Ok(runs.iter().map(extent).collect())
    }
}
