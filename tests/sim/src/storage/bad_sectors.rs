//! Read errors. A bad sector is a pattern in the file, so that it stays with its disk through
//! restarts, snapshots and mounts.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use outrider_format::{ReadAt, ReadFaults};

use crate::oracle::Place;

/// The content of a bad sector. Sectors are as tiny as the simulator's records.
pub(super) const PATTERN: [u8; 8] = *b"BAD SECT";
const SECTOR_LEN: u64 = PATTERN.len() as u64;

/// Fails the reads that touch [`PATTERN`].
#[derive(Default)]
pub(super) struct BadSectors {
    /// Stories without bad sectors save the search.
    exist: AtomicBool,
}

impl BadSectors {
    /// The offset of a sector within a record, to which the caller writes [`PATTERN`].
    pub(super) fn choose(&self, place: Place) -> u64 {
        self.exist.store(true, Ordering::Relaxed);
        place.last_byte() - place.last_byte() % SECTOR_LEN - SECTOR_LEN
    }
}

/// Whether bytes that begin at a sector have a bad one.
pub(super) fn are_in(bytes: &[u8]) -> bool {
    bytes.as_chunks().0.contains(&PATTERN)
}

impl ReadFaults for BadSectors {
    fn check(&self, _path: &Path, file: &File, range: Range<u64>) -> io::Result<()> {
        if !self.exist.load(Ordering::Relaxed) {
            return Ok(());
        }

        let start = range.start - range.start % SECTOR_LEN;
        let mut bytes = vec![0; (range.end.next_multiple_of(SECTOR_LEN) - start) as usize];
        let len = file.read_at(&mut bytes, start)?;
        if are_in(&bytes[..len]) { Err(io::Error::other("Input/output error")) } else { Ok(()) }
    }

    fn sector_len(&self) -> u64 {
        SECTOR_LEN
    }
}
