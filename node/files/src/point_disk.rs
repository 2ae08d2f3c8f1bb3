//! A disk of a recovery point, read on demand from its tree of chunks.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use outrider_disk::{ByteRange, DiskError, DiskInfo, RangeSet, ReadDisk};
use outrider_proto::manifest::{DiskManifest, Layer};
use outrider_proto::page::ChunkRef;
use outrider_proto::tree;
use parking_lot::Mutex;

use crate::chunks::ChunkReader;
use crate::error::ReadError;
use crate::read_ahead::ReadAhead;

/// Number of chunks fetched together: 4 MiB at the usual chunk size.
const FETCH_BATCH: u64 = 16;

/// One disk of a recovery point.
pub struct PointDisk {
    chunks: Arc<ChunkReader>,
    layer: Layer,
    chunk_size: u64,
    info: DiskInfo,
    read_ahead: Mutex<ReadAhead>,
    /// The name in error messages.
    name: PathBuf,
}

impl PointDisk {
    /// `name` is used in error messages.
    pub(crate) fn new(
        chunks: Arc<ChunkReader>,
        disk: &DiskManifest,
        layer: Layer,
        chunk_size: u32,
        name: String,
    ) -> Self {
        let info = DiskInfo {
            logical_sector: disk.logical_sector,
            physical_sector: disk.physical_sector,
            block_size: chunk_size,
            disk_id: disk.disk_id.0,
            ..DiskInfo::raw(disk.size)
        };
        let read_ahead = Mutex::new(ReadAhead::new(chunk_size.into(), chunks.memory as u64));
        Self { chunks, layer, read_ahead, chunk_size: chunk_size.into(), info, name: name.into() }
    }

    /// Looks up a chunk, starting at the root page.
    fn find(&self, chunk: u64) -> Result<ChunkRef, ReadError> {
        let mut found = ChunkRef::from(self.layer.root);
        for level in (1..=self.layer.root_level).rev() {
            if found.id.is_hole() {
                break;
            }
            found = self.chunks.child(found.id, level, tree::ancestor(0, chunk, level).slot)?;
        }
        Ok(found)
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), ReadError> {
        let end = offset + buf.len() as u64;
        let mut first = offset / self.chunk_size;
        self.prefetch_after(first..end.div_ceil(self.chunk_size));
        while first * self.chunk_size < end {
            let last = (first + FETCH_BATCH).min(end.div_ceil(self.chunk_size));
            let stored =
                (first..last).map(|chunk| self.find(chunk)).collect::<Result<Vec<_>, _>>()?;
            let there: Vec<_> = stored.iter().copied().filter(|it| !it.id.is_hole()).collect();
            let mut bytes = self.chunks.data(&there)?.into_iter();
            for (chunk, ChunkRef { id, .. }) in (first..last).zip(stored) {
                let start = chunk * self.chunk_size;
                let len = self.chunk_size.min(self.info.size - start);
                let (from, to) = (start.max(offset), (start + len).min(end));
                let part = &mut buf[(from - offset) as usize..(to - offset) as usize];
                if id.is_hole() {
                    part.fill(0);
                    continue;
                }
                let chunk = bytes.next().unwrap_or_default();
                if chunk.len() as u64 != len {
                    let (found, expected) = (chunk.len(), len as usize);
                    return Err(ReadError::Length { id, found, expected });
                }
                part.copy_from_slice(&chunk[(from - start) as usize..(to - start) as usize]);
            }
            first = last;
        }
        Ok(())
    }
}

impl PointDisk {
    /// The first range with or without data from `offset` on, up to `len` bytes: its length, and
    /// whether it has data. Everything else reads as zeros.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn extent(&self, offset: u64, len: u64) -> Result<(u64, bool), ReadError> {
        let end = offset.saturating_add(len).min(self.info.size);
        let mut chunk = offset / self.chunk_size;
        let has_data = !self.find(chunk)?.id.is_hole();
        loop {
            chunk += 1;
            let at = chunk * self.chunk_size;
            if at >= end || self.find(chunk)?.id.is_hole() == has_data {
                return Ok((at.min(end).saturating_sub(offset), has_data));
            }
        }
    }

    /// Whether the trees of both disks have the same chunks in this range. Reads no data. Blocks.
    pub fn has_same_chunks(&self, other: &Self, range: ByteRange) -> bool {
        let is_same =
            |chunk| matches!((self.find(chunk), other.find(chunk)), (Ok(a), Ok(b)) if a.id == b.id);
        let end = range.start.saturating_add(range.len);
        self.chunk_size == other.chunk_size
            && end <= self.info.size.min(other.info.size)
            && (range.start / self.chunk_size..end.div_ceil(self.chunk_size)).all(is_same)
    }

    /// A page that cannot be read fails only the read that needs it.
    fn prefetch_after(&self, chunks: Range<u64>) {
        let batches = self.read_ahead.lock().after(chunks);
        let end = self.info.size.div_ceil(self.chunk_size);
        for batch in batches {
            let stored = (batch.start..batch.end.min(end)).map(|chunk| self.find(chunk));
            let Ok(mut stored) = stored.collect::<Result<Vec<_>, _>>() else { return };
            stored.retain(|it| !it.id.is_hole());
            self.chunks.prefetch(&stored);
        }
    }
}

impl ReadDisk for PointDisk {
    fn info(&self) -> &DiskInfo {
        &self.info
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let len = buf.len() as u64;
        if offset.checked_add(len).is_none_or(|end| end > self.info.size) {
            let (path, size) = (self.name.clone(), self.info.size);
            return Err(DiskError::OutOfBounds { path, offset, len, size });
        }
        self.read(offset, buf).map_err(|error| DiskError::Io {
            path: self.name.clone(),
            op: "read",
            source: std::io::Error::other(error),
        })
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        Ok(RangeSet::single(0, self.info.size))
    }
}
