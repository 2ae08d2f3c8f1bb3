//! How much space writes to an image take on the volume that holds its file.
//!
//! A format says which bytes of its file a write overwrites, and how many it appends. Overwriting
//! takes space, too, where the file has a hole or shares its blocks with a clone or a snapshot.

#[cfg(target_os = "linux")]
mod extents;

use std::fs::Metadata;
use std::io;
use std::path::Path;

use crate::{ByteRange, DiskError, RangeSet};

/// What a file system needs to describe a new extent, with room to spare.
const BYTES_PER_EXTENT: u64 = 64;
/// The extents of a long write are assumed to be at least this long on average.
const EXTENT_BYTES: u64 = 64 << 10;
/// A file's tree of extents can gain a block on each of its levels.
const TREE_LEVELS: u64 = 4;
const MIN_BLOCK_BYTES: u64 = 4096;

/// What a writer is going to do to one file.
#[derive(Debug, Default)]
pub struct FileWrites {
    overwritten: Vec<ByteRange>,
    appended_bytes: u64,
}

impl FileWrites {
    /// Adds a range of the file that is written in place.
    pub fn overwrite(&mut self, file_offset: u64, len: u64) {
        match self.overwritten.last_mut() {
            Some(last) if last.end() == file_offset => last.len += len,
            _ => self.overwritten.push(ByteRange::new(file_offset, len)),
        }
    }

    /// Adds bytes that the file does not have yet.
    pub fn append(&mut self, len: u64) {
        self.appended_bytes += len;
    }

    /// The bytes that were appended so far.
    #[must_use]
    pub fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// At most how much space these writes to `path` take. A device takes none.
    ///
    /// # Errors
    /// [`DiskError::Io`].
    pub fn growth(self, path: &Path) -> Result<u64, DiskError> {
        let metadata = path.metadata().map_err(DiskError::io(path, "inspect"))?;
        if !metadata.is_file() || self.overwritten.is_empty() && self.appended_bytes == 0 {
            return Ok(0);
        }

        let block_bytes = block_bytes(&metadata);
        let unit_bytes = block_bytes.max(extent_size_hint(path));
        let overwritten = RangeSet::from_iter(self.overwritten).align_out(unit_bytes, u64::MAX);
        let filled_bytes = unowned_bytes(path, &metadata, &overwritten);
        let new_bytes = filled_bytes.map_err(DiskError::io(path, "list the holes of"))?
            + self.appended_bytes.next_multiple_of(unit_bytes);

        let extent_count = overwritten.len() as u64 + new_bytes / EXTENT_BYTES;
        let tree_bytes = extent_count * BYTES_PER_EXTENT + TREE_LEVELS * block_bytes;

        // The appended bytes need not begin where a unit does.
        Ok(new_bytes + unit_bytes + tree_bytes)
    }
}

/// The parts of `ranges` that lie in `start..end`.
pub(crate) fn parts_within(
    ranges: &RangeSet,
    start: u64,
    end: u64,
) -> impl Iterator<Item = ByteRange> {
    let part_from = move |offset: u64| {
        let range = ranges.first_ending_after(offset)?;
        let first = range.start.max(offset);
        (first < end).then(|| ByteRange::new(first, range.end().min(end) - first))
    };
    std::iter::successors(part_from(start), move |part| part_from(part.end()))
}

/// The numbers of the blocks that `ranges` touch, in ascending order.
pub fn touched_blocks(ranges: &RangeSet, block_bytes: u64) -> impl Iterator<Item = u64> + use<> {
    let blocks = ranges.align_out(block_bytes, u64::MAX).into_iter();
    blocks.flat_map(move |range| range.start / block_bytes..range.end() / block_bytes)
}

/// How many bytes of `ranges` the file cannot overwrite in blocks of its own.
fn unowned_bytes(path: &Path, metadata: &Metadata, ranges: &RangeSet) -> io::Result<u64> {
    #[cfg(target_os = "linux")]
    if let Some(owned) = extents::owned_ranges(&std::fs::File::open(path)?)? {
        return Ok(ranges.subtract(&owned).total_len());
    }

    // Preallocated space is reported as a hole, and some file systems report no holes at all. The
    // allocated size corrects both.
    let allocated_bytes = allocated_bytes(metadata);
    let end = ranges.iter().next_back().map_or(0, |range| range.end());
    let missing_bytes = end.max(metadata.len()).saturating_sub(allocated_bytes);
    let holes = match data_ranges(path)? {
        Some(data) if data.total_len() <= allocated_bytes => ranges.subtract(&data),
        _ => ranges.clone(),
    };
    Ok(holes.total_len().min(missing_bytes))
}

#[cfg(target_os = "linux")]
fn extent_size_hint(path: &Path) -> u64 {
    std::fs::File::open(path).map_or(0, |file| extents::extent_size_hint(&file))
}

#[cfg(not(target_os = "linux"))]
fn extent_size_hint(_: &Path) -> u64 {
    0
}

fn data_ranges(path: &Path) -> io::Result<Option<RangeSet>> {
    use crate::block_file::{BlockFile, ByteSource};

    BlockFile::open(path).map_err(io::Error::other)?.data_ranges()
}

#[cfg(unix)]
fn block_bytes(metadata: &Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::blksize(metadata).max(MIN_BLOCK_BYTES)
}

/// The largest usual cluster of NTFS and ReFS.
#[cfg(windows)]
fn block_bytes(_: &Metadata) -> u64 {
    16 * MIN_BLOCK_BYTES
}

#[cfg(unix)]
fn allocated_bytes(metadata: &Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::blocks(metadata) * 512
}

/// An ordinary file has all of its space. Of a sparse, compressed or deduplicated one, none counts.
#[cfg(windows)]
fn allocated_bytes(metadata: &Metadata) -> u64 {
    use windows_sys::Win32::Storage::FileSystem::{
        FILE_ATTRIBUTE_COMPRESSED, FILE_ATTRIBUTE_REPARSE_POINT, FILE_ATTRIBUTE_SPARSE_FILE,
    };

    let thin =
        FILE_ATTRIBUTE_SPARSE_FILE | FILE_ATTRIBUTE_COMPRESSED | FILE_ATTRIBUTE_REPARSE_POINT;
    let attributes = std::os::windows::fs::MetadataExt::file_attributes(metadata);
    if attributes & thin == 0 { metadata.len() } else { 0 }
}
