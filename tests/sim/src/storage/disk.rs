//! The disk of a storage machine. A process works on real files in a folder of its own; between
//! processes, the content is an image.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_format::segment::{self, SegmentNumber};
use outrider_process::io::disk::{Disk, DiskFile, SystemDisk};
use parking_lot::Mutex;

use super::bad_sectors::{self, PATTERN};
use super::tables::TableRows;
use crate::oracle::Place;
use crate::story::MountPoint;

/// Space that a removal record needs, bytes.
const REMOVAL_BYTES: u64 = 1 << 10;
/// Space that a node keeps free for each row of its index, bytes.
const INDEX_BYTES_PER_RECORD: u64 = 128;
/// The node's `min_free`, bytes.
pub(super) const MIN_FREE: u64 = 4 << 20;
/// The same on a small disk.
pub(super) const SMALL_MIN_FREE: u64 = 3 << 10;
/// The node's reserve file holds no data. An image leaves it out, and gets one that takes no memory.
const RESERVE_FILE: &str = "reserve";

/// Position of the kind in the header of a segment.
const KIND_OFFSET: usize = 6;

/// What limits the segments, bytes.
#[derive(Clone, Copy)]
pub(super) enum DiskSpace {
    /// The segments and the free space together.
    Size(u64),
    /// The free space, whatever the node writes or removes.
    Free(u64),
}

impl DiskSpace {
    pub(super) const PLENTY: Self = Self::Free(1 << 40);

    /// A node never touches the last eighth of its `min_free`.
    pub(super) fn only_for_removals(min_free: u64) -> Self {
        Self::Free(min_free / 8 + REMOVAL_BYTES)
    }

    pub(super) fn left_by(self, used: u64) -> u64 {
        match self {
            Self::Size(size) => size.saturating_sub(used),
            Self::Free(free) => free,
        }
    }
}

/// Everything on a disk.
#[derive(Clone, Default)]
pub(super) struct DiskImage {
    /// By their paths within the data folder.
    files: BTreeMap<PathBuf, Vec<u8>>,
    pub(super) tables: TableRows,
}

impl DiskImage {
    pub(super) fn read(folder: &Path, tables: TableRows) -> Self {
        let (mut files, mut folders) = (BTreeMap::new(), vec![PathBuf::new()]);
        while let Some(below) = folders.pop() {
            for entry in std::fs::read_dir(folder.join(&below)).expect("a folder") {
                let entry = entry.expect("an entry");
                let name = below.join(entry.file_name());
                if entry.path().is_dir() {
                    folders.push(name);
                } else if name != Path::new(RESERVE_FILE) {
                    files.insert(name, std::fs::read(entry.path()).expect("a file"));
                }
            }
        }
        Self { files, tables }
    }

    pub(super) fn write(&self, folder: &Path) {
        std::fs::create_dir_all(folder).expect("a folder");
        let reserve = std::fs::File::create(folder.join(RESERVE_FILE));
        reserve.and_then(|file| file.set_len(1)).expect("a file");
        for (name, bytes) in &self.files {
            let path = folder.join(name);
            std::fs::create_dir_all(path.parent().expect("within it")).expect("a folder");
            std::fs::write(path, bytes).expect("a file");
        }
    }

    /// Exchanges a part with that of another image.
    pub(super) fn swap(&mut self, other: &mut Self, part: MountPoint) {
        match part {
            MountPoint::Folder => std::mem::swap(self, other),
            MountPoint::Index => std::mem::swap(&mut self.tables, &mut other.tables),
            MountPoint::Segments => {
                let take = |image: &mut Self| {
                    Vec::from_iter(
                        image.files.extract_if(.., |name, _| name.starts_with("segments")),
                    )
                };
                let (own, others) = (take(self), take(other));
                self.files.extend(others);
                other.files.extend(own);
            }
        }
    }

    /// The numbers and lengths of the sealed segments of chunks and pages. It leaves out those
    /// with bad sectors, which a node may have to keep.
    pub(super) fn sealed_segments(&self) -> BTreeMap<u64, u64> {
        let sealed = self.files.iter().filter_map(|(name, bytes)| {
            let (number, is_sealed) = segment::parse_name(name)?;
            (is_sealed && matches!(bytes[KIND_OFFSET], 1 | 2) && !bad_sectors::are_in(bytes))
                .then_some((number.0, bytes.len() as u64))
        });
        sealed.collect()
    }

    /// The space of the segments, and what the node keeps free for its index.
    pub(super) fn used_bytes(&self) -> u64 {
        let segments = self.files.iter().filter(|(name, _)| name.starts_with("segments"));
        let used: usize = segments.map(|(_, bytes)| bytes.len()).sum();
        let rows = self.tables.get("chunks").into_iter().flat_map(BTreeMap::keys);
        let records = rows.filter(|key| key.starts_with(b"i")).count() as u64;
        used as u64 + records * INDEX_BYTES_PER_RECORD
    }

    pub(super) fn corrupt(&mut self, place: Place) {
        for name in segment_paths(Path::new(""), place) {
            if let Some(bytes) = self.files.get_mut(&name) {
                bytes[place.last_byte() as usize] ^= 0xff;
            }
        }
    }

    pub(super) fn add_bad_sector(&mut self, place: Place, offset: u64) {
        for name in segment_paths(Path::new(""), place) {
            if let Some(bytes) = self.files.get_mut(&name) {
                bytes[offset as usize..][..PATTERN.len()].copy_from_slice(&PATTERN);
            }
        }
    }
}

/// Changes the last byte of a record in the folder of a running node.
pub(super) fn corrupt(folder: &Path, place: Place) {
    let file = open_segment(folder, place);
    let mut byte = [0];
    file.read_exact_at(&mut byte, place.last_byte()).expect("within the segment");
    file.write_all_at(&[!byte[0]], place.last_byte()).expect("written");
}

/// Makes a sector of a record unreadable in the folder of a running node.
pub(super) fn add_bad_sector(folder: &Path, place: Place, offset: u64) {
    open_segment(folder, place).write_all_at(&PATTERN, offset).expect("written");
}

fn open_segment(folder: &Path, place: Place) -> std::fs::File {
    let open = |path| std::fs::File::options().read(true).write(true).open(path).ok();
    segment_paths(folder, place).into_iter().find_map(open).expect("its segment")
}

fn segment_paths(folder: &Path, place: Place) -> [PathBuf; 2] {
    let (segments, number) = (folder.join("segments"), SegmentNumber(place.segment));
    [true, false].map(|is_sealed| segment::path(&segments, number, is_sealed))
}

/// Remembers which part of each segment is synced.
#[derive(Clone)]
pub(super) struct VolatileDisk {
    space: Arc<Mutex<DiskSpace>>,
    /// Offset of the first write since the last sync. Segments only grow.
    unsynced: Arc<Mutex<BTreeMap<PathBuf, u64>>>,
}

impl VolatileDisk {
    pub(super) fn new(space: Arc<Mutex<DiskSpace>>) -> Self {
        Self { space, unsynced: Arc::default() }
    }

    /// Cuts each file somewhere within its unsynced bytes. Returns whether there were any.
    pub(super) fn lose_unsynced(&self, folder: &Path, image: &mut DiskImage) -> bool {
        let unsynced = self.unsynced.lock();
        for (path, from) in &*unsynced {
            let name = path.strip_prefix(folder).expect("in the data folder");
            if let Some(bytes) = image.files.get_mut(name) {
                let from = bytes.len().min(*from as usize);
                bytes.truncate(rand::random_range(from..=bytes.len()));
            }
        }
        !unsynced.is_empty()
    }
}

impl Disk for VolatileDisk {
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = SystemDisk.open(path)?;
        Ok(Box::new(VolatileFile { disk: self.clone(), path: path.to_owned(), file }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut unsynced = self.unsynced.lock();
        if let Some(offset) = unsynced.remove(from) {
            unsynced.insert(to.to_owned(), offset);
        }
        std::fs::rename(from, to)
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        let space = *self.space.lock();
        if let DiskSpace::Free(free) = space {
            return Ok(free);
        }
        let segments = if dir.ends_with("segments") { dir } else { &dir.join("segments") };
        let sizes = std::fs::read_dir(segments)?.map(|file| Ok(file?.metadata()?.len()));
        Ok(space.left_by(sizes.sum::<io::Result<u64>>()?))
    }
}

struct VolatileFile {
    disk: VolatileDisk,
    path: PathBuf,
    file: Box<dyn DiskFile>,
}

impl DiskFile for VolatileFile {
    fn write_at(&mut self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let end = offset + parts.iter().map(|part| part.len() as u64).sum::<u64>();
        let free = self.disk.free_space(self.path.parent().expect("in a folder"))?;
        if end > free && end - free > std::fs::metadata(&self.path)?.len() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.disk.unsynced.lock().entry(self.path.clone()).or_insert(offset);
        self.file.write_at(offset, parts)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.disk.unsynced.lock().remove(&self.path);
        Ok(())
    }

    fn set_len(&mut self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
}
