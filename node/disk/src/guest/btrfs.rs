//! Btrfs on one device, read-only. The root is the top level, and subvolumes are directories.
//!
//! Source: the structures of Linux's `btrfs_tree.h`. The log of `fsync` is not replayed.

mod data;
mod extent;
mod tree;

use std::sync::Arc;

use data::DataReader;
use extent::FileExtent;
use tree::{NodePointer, Trees};
use uuid::Uuid;

use super::bytes::{array, slice, u8_at, u16_at, u32_at, u64_at};
use super::file_cache::FileCache;
use super::window::Window;
use super::xattr::{ExtendedAttributes, field};
use super::{
    Description, Entry, Extent, FileId, FileKind, FileSystem, FileSystemFacts, FileSystemKind,
    GuestError, GuestTime, Layout, Name, Stat,
};
use crate::{ByteRange, RangeSet, ReadDisk};

const INODE_ITEM: u8 = 1;
const INODE_REF: u8 = 12;
const XATTR_ITEM: u8 = 24;
const DIR_ITEM: u8 = 84;
const DIR_INDEX: u8 = 96;
const EXTENT_DATA: u8 = 108;
const ROOT_ITEM: u8 = 132;
const ROOT_BACKREF: u8 = 144;

const TOP_LEVEL: u64 = 5;
/// Its only entry names the default subvolume.
const ROOT_TREE_DIRECTORY: u64 = 6;
const CHECKSUM_TREE: u64 = 7;
const ROOT_INODE: u64 = 256;
/// A flag of a subvolume's root item.
const SUBVOLUME_READ_ONLY: u64 = 1;
/// All up to RAID1C34, and simple quotas.
const KNOWN_FEATURES: u64 = 0x1_0fff;
const MAX_PATH_BYTES: u64 = 4096;

/// A [`FileId`] has the subvolume above this many bits of the inode.
const INODE_BITS: u32 = 39;
/// Marks the empty directory that a snapshot has in place of a nested subvolume.
const PLACEHOLDER: u64 = 1 << 63;

/// A Btrfs volume.
pub struct Btrfs {
    trees: Trees,
    roots: NodePointer,
    has_log: bool,
    facts: FileSystemFacts,
    recent: FileCache<Vec<FileExtent>>,
}

fn damaged(detail: impl Into<String>) -> GuestError {
    GuestError::damaged("Btrfs", detail)
}

fn file_id(subvolume: u64, inode: u64) -> Result<FileId, GuestError> {
    if inode >> INODE_BITS != 0 || subvolume >= PLACEHOLDER >> INODE_BITS {
        return Err(GuestError::unsupported("a file", "its number is too large"));
    }
    Ok(FileId(subvolume << INODE_BITS | inode))
}

/// The subvolume and the inode. A placeholder has the properties of its subvolume's root.
fn split(FileId(id): FileId) -> (u64, u64) {
    let inode = if id & PLACEHOLDER == 0 { id % (1 << INODE_BITS) } else { ROOT_INODE };
    ((id & !PLACEHOLDER) >> INODE_BITS, inode)
}

fn name_in(item: &[u8], len_at: usize, at: usize) -> Result<&[u8], GuestError> {
    let name = slice(item, at, u16_at(item, len_at).into());
    name.filter(|it| !matches!(*it, b"" | b"." | b"..") && !it.contains(&b'/'))
        .ok_or_else(|| damaged("a name is cut off or invalid"))
}

impl Btrfs {
    pub(crate) fn open(window: Window) -> Result<Self, GuestError> {
        let superblock = window.bytes(0x1_0000, 4096)?;
        let number = |at| u64_at(&superblock, at);
        if number(136) > 1 || number(188) & !KNOWN_FEATURES != 0 {
            let why = "it spans several devices, or has an unknown feature";
            return Err(GuestError::unsupported("Btrfs", why));
        }
        if !(512..=65536).contains(&u32_at(&superblock, 144)) {
            return Err(damaged("its superblock has a wrong sector size"));
        }
        let label = superblock[299..555].split(|it| *it == 0).next().unwrap_or_default();
        Ok(Self {
            trees: Trees::open(window, &superblock)?,
            roots: NodePointer(number(80), number(72)),
            has_log: number(96) != 0,
            facts: FileSystemFacts {
                kind: FileSystemKind::Btrfs,
                label: Name::from_bytes(label),
                size: number(112),
                cluster: u32_at(&superblock, 144),
                id: Uuid::from_bytes(array(&superblock, 32)).to_string(),
            },
            recent: FileCache::default(),
        })
    }

    fn required(&self, tree: NodePointer, of: (u64, u8)) -> Result<(u64, Vec<u8>), GuestError> {
        self.trees.item(tree, of)?.ok_or_else(|| damaged(format!("object {} is missing", of.0)))
    }

    fn tree_of(&self, subvolume: u64) -> Result<NodePointer, GuestError> {
        let (_, item) = self.required(self.roots, (subvolume, ROOT_ITEM))?;
        Ok(NodePointer(u64_at(&item, 176), u64_at(&item, 160)))
    }

    fn content(&self, file: FileId) -> Result<Arc<Vec<FileExtent>>, GuestError> {
        self.recent.get(file, || {
            let ((subvolume, inode), mut all) = (split(file), Vec::<FileExtent>::new());
            self.trees.items(self.tree_of(subvolume)?, (inode, EXTENT_DATA), &mut |at, item| {
                if all.last().is_some_and(|last| last.range.end() > at) {
                    return Err(damaged("the extents of a file overlap"));
                }
                all.extend(FileExtent::parse(at, item)?);
                Ok(())
            })?;
            Ok(all)
        })
    }

    fn fill(&self, file: FileId, offset: u64, buf: &mut [u8]) -> Result<(), GuestError> {
        let (all, end) = (self.content(file)?, offset + buf.len() as u64);
        let data = DataReader {
            trees: &self.trees,
            checksum_tree: self
                .trees
                .has_crc32c
                .then(|| self.tree_of(CHECKSUM_TREE))
                .transpose()?,
            sector_bytes: self.facts.cluster as usize,
        };

        buf.fill(0);
        let first = all.partition_point(|it| it.range.end() <= offset);
        for extent in all[first..].iter().take_while(|it| it.range.start < end) {
            let (from, to) = (extent.range.start.max(offset), extent.range.end().min(end));
            let part = &mut buf[(from - offset) as usize..(to - offset) as usize];
            extent.read(&data, from - extent.range.start, part)?;
        }
        Ok(())
    }

    fn stat_of(&self, file: FileId, item: &[u8]) -> Result<Stat, GuestError> {
        let (size, mode) = (u64_at(item, 16), u16_at(item, 52));
        let time = |at| Some(GuestTime::utc(u64_at(item, at) as i64, u32_at(item, at + 8)));
        let (kind, target) = match mode >> 12 {
            0o10 => (FileKind::File, None),
            0o04 => (FileKind::Directory, None),
            0o12 => {
                let mut target = vec![0; size.min(MAX_PATH_BYTES) as usize];
                self.fill(file, 0, &mut target)?;
                (FileKind::Symlink, Some(Name::from_bytes(target)))
            }
            _ => (FileKind::Other, None),
        };
        Ok(Stat {
            kind,
            size: if kind == FileKind::File { size } else { 0 },
            modified: time(136),
            created: time(148),
            accessed: time(112),
            mode: Some(mode & 0o7777),
            owner: Some((u32_at(item, 44), u32_at(item, 48))),
            attributes: None,
            links: u32_at(item, 40),
            target,
            streams: Vec::new(),
            unreadable: None,
        })
    }
}

impl FileSystem for Btrfs {
    fn facts(&self) -> &FileSystemFacts {
        &self.facts
    }

    fn disk(&self) -> &dyn ReadDisk {
        &**self.trees.window.disk()
    }

    fn root(&self) -> FileId {
        FileId(TOP_LEVEL << INODE_BITS | ROOT_INODE)
    }

    fn subvolume(&self, id: Option<u64>) -> Result<Vec<u8>, GuestError> {
        let default = self.trees.item(self.roots, (ROOT_TREE_DIRECTORY, DIR_ITEM))?;
        let mut subvolume = id.or(default.map(|it| u64_at(&it.1, 0))).unwrap_or(TOP_LEVEL);
        let (mut inode, mut path) = (ROOT_INODE, Vec::new());
        while (subvolume, inode) != (TOP_LEVEL, ROOT_INODE) {
            let item;
            let name = if inode == ROOT_INODE {
                (subvolume, item) = self.required(self.roots, (subvolume, ROOT_BACKREF))?;
                inode = u64_at(&item, 0);
                name_in(&item, 16, 18)?
            } else {
                (inode, item) = self.required(self.tree_of(subvolume)?, (inode, INODE_REF))?;
                name_in(&item, 8, 10)?
            };
            path = [&b"/"[..], name, &path[..]].concat();
            if path.len() as u64 > MAX_PATH_BYTES {
                return Err(damaged("the path of a subvolume has no end"));
            }
        }
        Ok(path)
    }

    fn is_snapshot(&self, directory: FileId) -> Result<bool, GuestError> {
        let (subvolume, inode) = split(directory);
        if inode != ROOT_INODE || directory.0 & PLACEHOLDER != 0 {
            return Ok(false);
        }
        let (_, item) = self.required(self.roots, (subvolume, ROOT_ITEM))?;
        Ok(u64_at(&item, 208) & SUBVOLUME_READ_ONLY != 0)
    }

    fn case_sensitive(&self) -> bool {
        true
    }

    fn doubt(&self) -> Result<Option<String>, GuestError> {
        Ok(self.has_log.then(|| "its log is not replayed, and holds newer changes".to_owned()))
    }

    fn list(
        &self,
        directory: FileId,
        each: &mut dyn FnMut(Entry) -> Result<(), GuestError>,
    ) -> Result<(), GuestError> {
        if directory.0 & PLACEHOLDER != 0 {
            return Ok(());
        }
        let (subvolume, inode) = split(directory);
        self.trees.items(self.tree_of(subvolume)?, (inode, DIR_INDEX), &mut |_, item| {
            let (target, name) = (u64_at(item, 0), name_in(item, 27, 30)?);
            let mut id = file_id(subvolume, target)?;
            if u8_at(item, 8) == ROOT_ITEM {
                id = match self.trees.item(self.roots, (target, ROOT_BACKREF))? {
                    Some((parent, link))
                        if (parent, u64_at(&link, 0)) == (subvolume, inode)
                            && name_in(&link, 16, 18)? == name =>
                    {
                        file_id(target, ROOT_INODE)?
                    }
                    _ => FileId(id.0 | PLACEHOLDER),
                };
            }
            let kind = match u8_at(item, 29) {
                1 => FileKind::File,
                2 => FileKind::Directory,
                7 => FileKind::Symlink,
                _ => FileKind::Other,
            };
            each(Entry { name: Name::from_bytes(name), id, kind })
        })
    }

    fn extended_attributes(&self, file: FileId) -> Result<ExtendedAttributes, GuestError> {
        let ((subvolume, inode), mut all) = (split(file), ExtendedAttributes::default());
        self.trees.items(self.tree_of(subvolume)?, (inode, XATTR_ITEM), &mut |_, mut item| {
            while !item.is_empty() {
                let name = field(item, 30, u16_at(item, 27).into())?;
                let value = field(item, 30 + name.len(), u16_at(item, 25).into())?;
                // These say how the file is stored.
                if !name.starts_with(b"btrfs.") {
                    all.add([name, &[]], value)?;
                }
                item = &item[30 + name.len() + value.len()..];
            }
            Ok(())
        })?;
        Ok(all)
    }

    fn stat(&self, file: FileId) -> Result<Stat, GuestError> {
        let (subvolume, inode) = split(file);
        let (_, item) = self.required(self.tree_of(subvolume)?, (inode, INODE_ITEM))?;
        self.stat_of(file, &item)
    }

    fn describe(&self, file: FileId) -> Result<Description, GuestError> {
        let (subvolume, inode) = split(file);
        let (_, item) = self.required(self.tree_of(subvolume)?, (inode, INODE_ITEM))?;
        let stat = self.stat_of(file, &item)?;
        let size = stat.size;

        Ok(Description::new(stat, u64_at(&item, 0), || {
            let (mut recipe, mut stored, mut data) = (Vec::new(), Vec::new(), Vec::new());
            for extent in self.content(file)?.iter().filter(|extent| extent.range.start < size) {
                let ByteRange { start, len } = extent.range;
                stored.extend(extent.describe(&self.trees, &mut recipe)?);
                data.push(ByteRange::new(start, len.min(size - start)));
            }
            Ok(Layout::Encoded { recipe, stored, data })
        }))
    }

    fn read(&self, file: FileId, offset: u64, buf: &mut [u8]) -> Result<usize, GuestError> {
        let len = self.stat(file)?.size.saturating_sub(offset).min(buf.len() as u64) as usize;
        self.fill(file, offset, &mut buf[..len]).map(|()| len)
    }

    fn data(&self, file: FileId) -> Result<RangeSet, GuestError> {
        let mut data: RangeSet = self.content(file)?.iter().map(|it| it.range).collect();
        data.clamp(self.stat(file)?.size);
        Ok(data)
    }

    fn extents(&self, _: FileId) -> Result<Vec<Extent>, GuestError> {
        Err(GuestError::NoExtents { reason: "is on Btrfs, where other files may share it" })
    }
}
