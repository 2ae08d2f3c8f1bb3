//! ext2, ext3 and ext4, read-only.
//!
//! | file | idea |
//! | --- | --- |
//! | `superblock` | sizes, features, state |
//! | `inode` | the properties of a file, verified by the inode's checksum |
//! | `blocks` | the blocks of a file, from extents or the older block lists |
//! | `inline` | small content stored in the inode |
//! | `attributes` | extended attributes and POSIX ACLs |
//! | `free_space` | the blocks that nothing uses |
//! | `directory` | names |
//! | `journal` | blocks that have a newer version in the journal |
//!
//! Source: "ext4 Data Structures and Algorithms" of the Linux kernel's documentation. The journal
//! is replayed only on request, and in memory.

mod attributes;
mod blocks;
mod directory;
mod free_space;
mod inline;
mod inode;
mod journal;
mod superblock;

use std::sync::Arc;

use inode::Inode;
use superblock::Superblock;
pub(super) use superblock::checksum;

use super::file_cache::FileCache;
use super::file_system::{DeferBlock, FileSystemFacts, fill, not_replayed};
use super::patched::PatchedDisk;
use super::window::Window;
use super::xattr::ExtendedAttributes;
use super::{
    Description, Entry, Extent, FileId, FileKind, FileSystem, GuestError, Layout, Name, Stat,
};
use crate::{ByteRange, RangeSet, ReadDisk};

/// Maximum length of a symbolic link's target: PATH_MAX.
const MAX_TARGET: u64 = 4096;

/// An ext2, ext3 or ext4 volume.
pub struct Ext {
    window: Window,
    superblock: Superblock,
    facts: FileSystemFacts,
    recent: FileCache<Vec<Run>>,
    /// Set after a replay. Its value is then the doubt to report instead of the superblock's.
    replayed: Option<Option<String>>,
}

/// A run of blocks of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Run {
    /// First block in the file.
    logical: u64,
    count: u64,
    /// First block on the volume.
    physical: u64,
    /// Allocated, but never written: reads as zeros.
    unwritten: bool,
}

impl Ext {
    pub(crate) fn open(window: Window) -> Result<Self, GuestError> {
        let superblock = Superblock::read(&window)?;
        let facts = FileSystemFacts {
            kind: superblock.kind(),
            label: Name::from_bytes(superblock.label.clone()),
            size: superblock.blocks * superblock.block,
            cluster: superblock.block as u32,
            id: superblock.id.to_string(),
        };
        Ok(Self { window, superblock, facts, recent: FileCache::default(), replayed: None })
    }

    /// Opens the file system as the guest would see it after its next start, with the journal
    /// replayed if necessary.
    pub(crate) fn replayed(window: Window) -> Result<Self, GuestError> {
        let older = Self::open(window)?;
        if !older.superblock.needs_replay() {
            return Ok(older);
        }
        let newer = older.journal().and_then(|replay| {
            let (disk, block) = (older.window.disk().clone(), older.superblock.block);
            let patched = PatchedDisk::new(disk, block, replay.patches);
            let newer = Self::open(older.window.of(Arc::new(patched)))?;
            let doubt = newer.superblock.errors().or(replay.doubt);
            Ok(Self { replayed: Some(doubt.map(str::to_owned)), ..newer })
        });
        newer.or_else(|error| {
            let doubt = not_replayed("journal", &error);
            Ok(Self { replayed: Some(Some(doubt)), ..older })
        })
    }

    fn block(&self, number: u64) -> Result<Vec<u8>, GuestError> {
        if number >= self.superblock.blocks {
            return Err(GuestError::damaged(
                "the ext file system",
                format!("it refers to block {number} of {}", self.superblock.blocks),
            ));
        }
        let size = self.superblock.block;
        self.window.bytes(number * size, size as usize)
    }

    /// Reads the content of an inode. Set `structure` for the file system's own metadata, which
    /// counts toward the limits.
    fn content(
        &self,
        inode: &Inode,
        offset: u64,
        buf: &mut [u8],
        structure: bool,
    ) -> Result<(), GuestError> {
        if inode.is_inline() {
            let all = inline::content(inode)?;
            let from = (offset as usize).min(all.len());
            let len = buf.len().min(all.len() - from);
            buf[..len].copy_from_slice(&all[from..from + len]);
            buf[len..].fill(0);
            return Ok(());
        }
        let runs = self.recent.get(FileId(inode.number), || self.runs(inode))?;
        fill(offset, buf, &self.pieces(&runs), |place, part| {
            if structure { self.window.read(place, part) } else { self.window.content(place, part) }
        })
    }

    /// Offset, length and volume offset of each run. Unwritten runs are holes.
    fn pieces(&self, runs: &[Run]) -> Vec<(u64, u64, Option<u64>)> {
        let size = self.superblock.block;
        let piece = |run: &Run| {
            (run.logical * size, run.count * size, (!run.unwritten).then_some(run.physical * size))
        };
        runs.iter().map(piece).collect()
    }

    fn target(&self, inode: &Inode) -> Result<Option<Name>, GuestError> {
        if inode.file_kind() != FileKind::Symlink || inode.is_encrypted() {
            return Ok(None);
        }
        if inode.size > MAX_TARGET {
            return Err(GuestError::damaged(
                "a symbolic link",
                "its target is longer than a path may be",
            ));
        }
        let len = inode.size as usize;
        // Short targets are stored in place of the block list.
        if inode.is_fast_symlink() {
            return Ok(Some(Name::from_bytes(&inode.block_area()[..len.min(60)])));
        }
        let mut target = vec![0; len];
        self.content(inode, 0, &mut target, true)?;
        Ok(Some(Name::from_bytes(target)))
    }

    fn stat_of(&self, inode: &Inode) -> Result<Stat, GuestError> {
        Ok(Stat {
            kind: inode.file_kind(),
            size: if inode.file_kind() == FileKind::File { inode.size } else { 0 },
            modified: inode.time(0x10, 0x88),
            created: inode.created(),
            accessed: inode.time(0x08, 0x8c),
            mode: Some(inode.mode & 0o7777),
            owner: Some(inode.owner()),
            attributes: None,
            links: inode.links.into(),
            target: self.target(inode)?,
            streams: Vec::new(),
            unreadable: inode
                .is_encrypted()
                .then(|| "it is encrypted (fscrypt) and the key is in the guest".to_owned()),
        })
    }
}

impl FileSystem for Ext {
    fn facts(&self) -> &FileSystemFacts {
        &self.facts
    }

    fn disk(&self) -> &dyn ReadDisk {
        &**self.window.disk()
    }

    fn root(&self) -> FileId {
        FileId(2)
    }

    fn last_mounted(&self) -> Option<&[u8]> {
        Some(&self.superblock.last_mounted[..]).filter(|path| !path.is_empty())
    }

    fn case_sensitive(&self) -> bool {
        true
    }

    fn doubt(&self) -> Result<Option<String>, GuestError> {
        Ok(self.replayed.clone().unwrap_or_else(|| self.superblock.doubt().map(str::to_owned)))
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
        let defer = self.superblock.has_file_types().then_some(defer);
        self.entries(&self.inode(directory.0)?, each, defer)
    }

    fn list_block(
        &self,
        _directory: FileId,
        block: Vec<u8>,
        each: &mut dyn FnMut(Entry) -> Result<(), GuestError>,
    ) -> Result<(), GuestError> {
        self.parse(&block, each)
    }

    fn extended_attributes(&self, file: FileId) -> Result<ExtendedAttributes, GuestError> {
        self.attributes(&self.inode(file.0)?)
    }

    fn stat(&self, file: FileId) -> Result<Stat, GuestError> {
        self.stat_of(&self.inode(file.0)?)
    }

    fn describe(&self, file: FileId) -> Result<Description, GuestError> {
        let inode = self.inode(file.0)?;
        Ok(Description::new(self.stat_of(&inode)?, inode.generation.into(), || {
            if inode.is_inline() {
                return inline::content(&inode).map(Layout::Inline);
            }
            Layout::plain(&self.window, self.pieces(&self.runs(&inode)?), inode.size)
        }))
    }

    fn read(&self, file: FileId, offset: u64, buf: &mut [u8]) -> Result<usize, GuestError> {
        let inode = self.inode(file.0)?;
        if inode.is_encrypted() {
            return Err(GuestError::unsupported(
                "the content of this file",
                "it is encrypted (fscrypt) and the key is in the guest",
            ));
        }
        let len = inode.size.saturating_sub(offset).min(buf.len() as u64) as usize;
        if inode.file_kind() != FileKind::File || len == 0 {
            return Ok(0);
        }
        self.content(&inode, offset, &mut buf[..len], false)?;
        Ok(len)
    }

    fn data(&self, file: FileId) -> Result<RangeSet, GuestError> {
        let inode = self.inode(file.0)?;
        if inode.is_inline() || inode.is_encrypted() {
            return Ok(RangeSet::single(0, inode.size));
        }
        let size = self.superblock.block;
        let runs = self.runs(&inode)?;
        let written = runs.iter().filter(|run| !run.unwritten);
        let mut data: RangeSet =
            written.map(|run| ByteRange::new(run.logical * size, run.count * size)).collect();
        data.clamp(inode.size);
        Ok(data)
    }

    fn extents(&self, file: FileId) -> Result<Vec<Extent>, GuestError> {
        let no = |reason| Err(GuestError::NoExtents { reason });
        let inode = self.inode(file.0)?;
        if inode.file_kind() != FileKind::File {
            return no("is not a regular file's");
        }
        if inode.is_encrypted() {
            return no("is encrypted (fscrypt)");
        }
        if inode.is_inline() {
            return no("is kept in the inode");
        }
        if inode.size == 0 {
            return no("is empty");
        }
        let size = self.superblock.block;
        let runs = self.runs(&inode)?;
        let mut next = 0;
        for run in &runs {
            if run.logical != next {
                return no("is sparse");
            }
            next = run.logical + run.count;
        }
        if next * size < inode.size {
            return no("is sparse");
        }
        Ok(runs
            .iter()
            .map(|r| Extent {
                file_offset: r.logical * size,
                disk: ByteRange::new(self.window.on_disk(r.physical * size), r.count * size),
            })
            .collect())
    }
}
