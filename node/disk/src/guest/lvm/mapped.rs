//! A disk assembled from pieces of other disks.

use std::path::PathBuf;
use std::sync::Arc;

use crate::disk::check_bounds;
use crate::{ByteRange, DiskError, DiskInfo, RangeSet, ReadDisk, Source};

/// A piece of a volume, spread over its stripes in turns. The pieces are contiguous.
pub(super) struct Piece {
    /// Its offset in the volume, in bytes.
    pub(super) offset: u64,
    pub(super) len: u64,
    /// Bytes that one stripe takes in its turn; not zero.
    pub(super) stripe_size: u64,
    /// At least one.
    pub(super) stripes: Vec<Stripe>,
}

/// Where one stripe of a piece is stored.
pub(super) struct Stripe {
    /// Number of the disk.
    pub(super) disk: usize,
    pub(super) source: Arc<dyn ReadDisk>,
    /// Its offset on that disk, in bytes.
    pub(super) start: u64,
}

impl Piece {
    pub(super) fn end(&self) -> u64 {
        self.offset + self.len
    }

    /// The stripe that has an offset within the piece, and the rest of its turn on its disk.
    fn locate(&self, offset: u64) -> (&Stripe, ByteRange) {
        let width = self.stripes.len() as u64;
        let (turn, within) = (offset / self.stripe_size, offset % self.stripe_size);
        let stripe = &self.stripes[(turn % width) as usize];
        let start = stripe.start + turn / width * self.stripe_size + within;
        (stripe, ByteRange::new(start, self.stripe_size - within))
    }

    /// Reads from an offset within the piece.
    fn read_at(&self, mut offset: u64, mut buf: &mut [u8]) -> Result<(), DiskError> {
        while !buf.is_empty() {
            let (stripe, turn) = self.locate(offset);
            let len = turn.len.min(buf.len() as u64);
            let (part, rest) = buf.split_at_mut(len as usize);
            stripe.source.read_at(turn.start, part)?;
            (offset, buf) = (offset + len, rest);
        }
        Ok(())
    }
}

pub(super) struct MappedDisk {
    name: PathBuf,
    info: DiskInfo,
    pieces: Vec<Piece>,
}

impl MappedDisk {
    pub(super) fn new(name: &str, size: u64, pieces: Vec<Piece>) -> Self {
        let sector =
            pieces.first().map_or(512, |piece| piece.stripes[0].source.info().logical_sector);
        let info = DiskInfo { logical_sector: sector, ..DiskInfo::raw(size) };
        Self { name: name.into(), info, pieces }
    }
}

impl ReadDisk for MappedDisk {
    fn info(&self) -> &DiskInfo {
        &self.info
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        check_bounds(&self.name, self.info.size, offset, buf.len())?;
        let end = offset + buf.len() as u64;
        let first = self.pieces.partition_point(|piece| piece.end() <= offset);
        for piece in self.pieces[first..].iter().take_while(|piece| piece.offset < end) {
            let (from, to) = (piece.offset.max(offset), piece.end().min(end));
            let part = &mut buf[(from - offset) as usize..(to - offset) as usize];
            piece.read_at(from - piece.offset, part)?;
        }
        Ok(())
    }

    fn source(&self, range: ByteRange) -> Option<Source<'_>> {
        let index = self.pieces.partition_point(|piece| piece.end() <= range.start);
        let piece = self.pieces.get(index)?;
        let (stripe, turn) = piece.locate(range.start.checked_sub(piece.offset)?);
        let len = range.len.min(turn.len).min(piece.end() - range.start);
        stripe.source.source(ByteRange::new(turn.start, len))
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        Ok(RangeSet::single(0, self.info.size))
    }
}
