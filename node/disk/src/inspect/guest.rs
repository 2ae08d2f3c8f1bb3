//! Exercises every reader of guest file systems on a disk.

use std::sync::Arc;

use crate::block_file::ByteSource;
use crate::guest::{FileId, FileKind, FileSystem, GuestDisk, GuestError, Limits, page_files};
use crate::{ByteRange, RangeSet, RawDisk};

/// How many names of a directory are followed, and how deep.
const NAMES: usize = 60;
const DEPTH: u32 = 3;

/// Bytes read at each position of a file. One of the positions is past the end of any file.
const PART: usize = 40_000;
const PLACES: [u64; 3] = [0, 39_999, u64::MAX / 2];

/// Looks for page files on a disk, then lists and reads the content of its file systems. Returns
/// every range of the disk that they reported; the caller checks that the ranges are within the
/// disk.
pub fn inspect_guest(source: Arc<dyn ByteSource>, limits: Limits) -> RangeSet {
    let Ok(disk) = RawDisk::from_source("memory.raw".into(), source) else {
        return RangeSet::new();
    };
    let disk = Arc::new(disk);
    let mut named = page_files::search(disk.clone(), limits).ranges();
    let Ok(disk) = GuestDisk::open(disk, limits) else { return named };
    for volume in &disk.volumes {
        named.insert(volume.range.start, volume.range.len);
        if let Ok(fs) = disk.file_system(volume) {
            fs.doubt().ok();
            descend(&*fs, fs.root(), 0, &mut named).ok();
        }
        // With a replayed journal, extents may contain data that was never on the disk.
        if let Ok(fs) = disk.replayed(volume) {
            descend(&*fs, fs.root(), 0, &mut RangeSet::new()).ok();
        }
    }
    named
}

fn descend(
    fs: &dyn FileSystem,
    directory: FileId,
    depth: u32,
    named: &mut RangeSet,
) -> Result<(), GuestError> {
    let mut entries = Vec::new();
    let listed = fs.list(directory, &mut |entry| {
        entries.push(entry);
        Ok(())
    });
    let mut list_block = |block: ByteRange| {
        let mut bytes = vec![0; block.len as usize];
        fs.disk().read_at(block.start, &mut bytes)?;
        fs.list_block(directory, bytes, &mut |_| Ok(()))?;
        // One block reaches all code, and damaged runs may name any number of them.
        Err(GuestError::Limit { what: "one block".to_owned() })
    };
    fs.list_deferring(directory, &mut |_| Ok(()), &mut list_block).ok();

    for entry in entries.iter().take(NAMES) {
        let _shown = entry.name.to_string();
        fs.stat(entry.id).ok();
        fs.identity(entry.id);
        if let Ok(description) = fs.describe(entry.id) {
            _ = description.content.data();
            description.content.stored().for_each(|range| named.insert(range.start, range.len));
        }
        let mut part = vec![0; PART];
        for offset in PLACES {
            fs.read(entry.id, offset, &mut part).ok();
        }
        for extent in fs.extents(entry.id).unwrap_or_default() {
            named.insert(extent.disk.start, extent.disk.len);
        }
        if entry.kind == FileKind::Directory && depth < DEPTH {
            descend(fs, entry.id, depth + 1, named)?;
        }
    }
    listed
}
