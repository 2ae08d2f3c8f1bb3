//! exFAT, read-only.
//!
//! Source: Microsoft's exFAT file system specification, revision 1.00. exFAT has no file numbers: a
//! [`FileId`] is the volume offset of the first entry of the file's set.

mod entry;

use std::sync::Arc;

use entry::EntrySet;

use super::bytes::{u8_at, u16_at, u32_at, u64_at};
use super::fat::table::Table;
use super::file_cache::FileCache;
use super::file_system::{FileSystemFacts, fill};
use super::window::Window;
use super::{
    Description, Entry, Extent, FileId, FileKind, FileSystem, FileSystemKind, GuestError, Layout,
    Name, Stat,
};
use crate::{ByteRange, RangeSet, ReadDisk};

/// The root directory.
const ROOT: FileId = FileId(0);
/// Maximum size of a directory in bytes, from the specification.
const MAX_DIRECTORY: u64 = 256 << 20;
/// Maximum number of pieces of a file that are kept in memory.
const MAX_PIECES: usize = 4 << 20;

const DIRECTORY: u16 = 0x10;

/// An exFAT volume.
pub struct ExFat {
    window: Window,
    table: Table,
    /// Volume offset of the first cluster, which has number 2.
    heap: u64,
    cluster: u64,
    clusters: u64,
    root: u32,
    flags: u16,
    facts: FileSystemFacts,
    recent: FileCache<Pieces>,
}

/// Runs of a file's content: (offset in the content, length, offset on the volume).
type Pieces = Vec<(u64, u64, Option<u64>)>;

impl ExFat {
    pub(crate) fn open(window: Window) -> Result<Self, GuestError> {
        let bad = |detail: &str| GuestError::damaged("the boot sector of the exFAT volume", detail);
        let boot = window.bytes(0, 512)?;
        let (sector_shift, cluster_shift) = (u8_at(&boot, 108), u8_at(&boot, 109));
        if !(9..=12).contains(&sector_shift) || cluster_shift > 25 - sector_shift {
            return Err(bad("its sizes are impossible"));
        }
        let sectors = |at: usize| u64::from(u32_at(&boot, at)) << sector_shift;
        let cluster = 1_u64 << (sector_shift + cluster_shift);
        let clusters = u64::from(u32_at(&boot, 92));
        let size = u64_at(&boot, 72).checked_mul(1 << sector_shift);
        let size = size.ok_or_else(|| bad("it claims an impossible length"))?;
        let (tables, table_size, heap) = (sectors(80), sectors(84), sectors(88));
        let end = clusters.checked_mul(cluster).and_then(|len| len.checked_add(heap));
        if size > window.len() || tables == 0 || end.is_none_or(|end| end > size) {
            return Err(bad("its areas do not fit the volume"));
        }
        let flags = u16_at(&boot, 106);
        // Only volumes with transactions have two tables. Bit 0 selects the active one.
        let second = u64::from(flags & 1 != 0 && u8_at(&boot, 110) == 2);
        let range = ByteRange::new(tables + second * table_size, table_size);
        let table = Table::new(window.part(range), FileSystemKind::ExFat, clusters)?;
        let serial = u32_at(&boot, 100);
        let facts = FileSystemFacts {
            kind: FileSystemKind::ExFat,
            label: Name::from(""),
            size,
            cluster: cluster as u32,
            id: format!("{:04X}-{:04X}", serial >> 16, serial & 0xffff),
        };
        let (root, recent) = (u32_at(&boot, 96), FileCache::default());
        let mut exfat = Self { window, table, heap, cluster, clusters, root, flags, facts, recent };
        exfat.facts.label = exfat.label()?;
        Ok(exfat)
    }

    fn place(&self, cluster: u32) -> u64 {
        self.heap + u64::from(cluster.saturating_sub(2)) * self.cluster
    }

    /// The clusters of a content of `len` bytes. With `None`, follows the cluster chain to its end.
    fn follow(&self, first: u32, len: Option<u64>, contiguous: bool) -> Result<Pieces, GuestError> {
        let mut out = Pieces::new();
        if let (true, Some(len)) = (contiguous, len) {
            let count = len.div_ceil(self.cluster);
            let end = u64::from(first).checked_add(count);
            if first < 2 || end.is_none_or(|end| end > self.clusters + 2) {
                return Err(GuestError::damaged(
                    "a file of the exFAT volume",
                    format!("{count} clusters at {first} are not on the volume"),
                ));
            }
            out.push((0, count * self.cluster, Some(self.place(first))));
            return Ok(out);
        }
        let most = len.unwrap_or(MAX_DIRECTORY).div_ceil(self.cluster);
        let mut offset = 0;
        self.table.chain(first, most, len.is_some(), &mut |cluster| {
            let place = self.place(cluster);
            match out.last_mut() {
                Some((_, len, Some(start))) if *start + *len == place => *len += self.cluster,
                _ => out.push((offset, self.cluster, Some(place))),
            }
            offset += self.cluster;
        })?;
        if out.len() > MAX_PIECES {
            let detail = format!("it is in {} pieces", out.len());
            return Err(GuestError::unsupported("the file", detail));
        }
        Ok(out)
    }

    /// The pieces of a file or directory.
    fn pieces(&self, file: FileId, set: &EntrySet) -> Result<Arc<Pieces>, GuestError> {
        if set.len == 0 {
            return Ok(Arc::default());
        }
        self.recent.get(file, || self.follow(set.first, Some(set.len), set.contiguous))
    }

    /// Passes the location of each entry of a directory, up to its end.
    fn entries(
        &self,
        directory: FileId,
        each: &mut dyn FnMut(u64, u8) -> Result<(), GuestError>,
    ) -> Result<(), GuestError> {
        let pieces = if directory == ROOT {
            Arc::new(self.follow(self.root, None, false)?)
        } else {
            let set = self.set(directory.0)?;
            if set.attributes & DIRECTORY == 0 {
                return Err(GuestError::damaged(
                    "a directory",
                    "its entry is not one of a directory",
                ));
            }
            if set.len > MAX_DIRECTORY {
                return Err(GuestError::damaged("a directory", "it is longer than exFAT allows"));
            }
            self.pieces(directory, &set)?
        };
        for &(_, len, place) in pieces.iter() {
            let Some(place) = place else { continue };
            for at in (place..place + len).step_by(32) {
                let mut kind = [0];
                self.window.read(at, &mut kind)?;
                if kind[0] == entry::END {
                    return Ok(());
                }
                each(at, kind[0])?;
            }
        }
        Ok(())
    }

    fn label(&self) -> Result<Name, GuestError> {
        let mut label = Name::from("");
        self.entries(ROOT, &mut |at, kind| {
            if kind == entry::LABEL {
                let bytes = self.window.bytes(at, 32)?;
                let len = usize::from(u8_at(&bytes, 1).min(11)) * 2;
                label = Name::from_utf16le(&bytes[2..2 + len]);
            }
            Ok(())
        })?;
        Ok(label)
    }
}

impl FileSystem for ExFat {
    fn facts(&self) -> &FileSystemFacts {
        &self.facts
    }

    fn disk(&self) -> &dyn ReadDisk {
        &**self.window.disk()
    }

    fn root(&self) -> FileId {
        ROOT
    }

    fn case_sensitive(&self) -> bool {
        false
    }

    fn doubt(&self) -> Result<Option<String>, GuestError> {
        const DIRTY: u16 = 2;
        const FAILED: u16 = 4;
        Ok(if self.flags & FAILED != 0 {
            Some("the guest met errors of its medium".into())
        } else if self.flags & DIRTY != 0 {
            Some("the guest has it in use, or did not take it off in order".into())
        } else {
            None
        })
    }

    fn list(
        &self,
        directory: FileId,
        each: &mut dyn FnMut(Entry) -> Result<(), GuestError>,
    ) -> Result<(), GuestError> {
        self.entries(directory, &mut |at, kind| {
            if kind != entry::FILE {
                return Ok(());
            }
            let set = self.set(at)?;
            each(Entry { name: set.name.clone(), id: FileId(at), kind: set.kind() })
        })
    }

    fn stat(&self, file: FileId) -> Result<Stat, GuestError> {
        let mut stat = Stat {
            kind: FileKind::Directory,
            size: 0,
            modified: None,
            created: None,
            accessed: None,
            mode: None,
            owner: None,
            attributes: Some(DIRECTORY.into()),
            links: 1,
            target: None,
            streams: Vec::new(),
            unreadable: None,
        };
        if file == ROOT {
            return Ok(stat);
        }
        let set = self.set(file.0)?;
        stat.kind = set.kind();
        stat.size = if stat.kind == FileKind::File { set.len } else { 0 };
        stat.attributes = Some(set.attributes.into());
        [stat.created, stat.modified, stat.accessed] = set.times;
        Ok(stat)
    }

    fn describe(&self, file: FileId) -> Result<Description, GuestError> {
        Ok(Description::new(self.stat(file)?, 0, || {
            let set = self.set(file.0)?;
            let pieces = self.pieces(file, &set)?;
            Layout::plain(&self.window, pieces.iter().copied(), set.valid.min(set.len))
        }))
    }

    /// The id is the place of the name, so it is the first cluster that stays.
    fn identity(&self, file: FileId) -> Option<u64> {
        let cluster = self.set(file.0).ok()?.first;
        (cluster != 0).then_some(cluster.into())
    }

    fn read(&self, file: FileId, offset: u64, buf: &mut [u8]) -> Result<usize, GuestError> {
        let set = self.set(file.0)?;
        if set.kind() != FileKind::File {
            return Ok(0);
        }
        let len = set.len.saturating_sub(offset).min(buf.len() as u64) as usize;
        // Bytes that were never written read as zeros, whatever their clusters contain.
        let written = set.valid.saturating_sub(offset).min(len as u64) as usize;
        buf[written..len].fill(0);
        if written > 0 {
            let pieces = self.pieces(file, &set)?;
            fill(offset, &mut buf[..written], &pieces, |at, part| self.window.content(at, part))?;
        }
        Ok(len)
    }

    fn data(&self, file: FileId) -> Result<RangeSet, GuestError> {
        let set = self.set(file.0)?;
        Ok(RangeSet::single(0, set.valid.min(set.len)))
    }

    fn extents(&self, file: FileId) -> Result<Vec<Extent>, GuestError> {
        let set = self.set(file.0)?;
        if set.kind() != FileKind::File {
            return Err(GuestError::NoExtents { reason: "is a directory's" });
        }
        if set.len == 0 {
            return Err(GuestError::NoExtents { reason: "is empty" });
        }
        let pieces = self.pieces(file, &set)?;
        let extent = |&(file_offset, len, place): &(u64, u64, Option<u64>)| {
            let disk = ByteRange::new(self.window.on_disk(place?), len);
            Some(Extent { file_offset, disk })
        };
        Ok(pieces.iter().filter_map(extent).collect())
    }
}
