//! Reads records from segments, with a limited number of open files.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use outrider_format::entry::{EntryHead, MAX_ENTRY};
use outrider_format::scan::{decode_entry, read_entry, read_head};
use outrider_format::segment::{self, SegmentNumber};
use outrider_process::io::uncached;
use outrider_proto::record::Record;
use parking_lot::{Mutex, MutexGuard};

use crate::index::Location;

/// Maximum number of open files.
const OPEN_FILES: usize = 128;
/// Reading this much between two entries costs no more than a second request to the disk, bytes.
const MAX_GAP: u64 = 128 << 10;
/// Shorter reads, such as those of pages, go through the system's cache, bytes.
const MIN_UNCACHED_READ: u64 = 32 << 10;

/// Whether one read should get both entries. `next` must not lie before `at`.
#[must_use]
pub fn are_close(at: &Location, next: &Location) -> bool {
    at.segment == next.segment && (at.offset..=end(at) + MAX_GAP).contains(&next.offset)
}

fn end(at: &Location) -> u64 {
    at.offset + u64::from(at.len)
}

/// Reads entries of a store's segments.
#[derive(Debug)]
pub struct SegmentReader {
    dir: PathBuf,
    files: Mutex<HashMap<SegmentNumber, Arc<File>>>,
}

impl SegmentReader {
    /// Creates a reader for a segment folder.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, files: Mutex::default() }
    }

    /// Reads and verifies one entry. Blocks.
    ///
    /// # Errors
    /// The operating system's error; `InvalidData` if the record is damaged.
    pub fn read(&self, at: Location) -> io::Result<(EntryHead, Record)> {
        let file = self.file(at.segment)?;
        read_entry(&*file, at.offset, at.len)
    }

    /// Reads and verifies entries of which each [is close](are_close) to the next one. Blocks.
    ///
    /// # Errors
    /// As [`SegmentReader::read`], for the first entry that fails.
    pub fn read_run(&self, run: &[Location]) -> io::Result<Vec<(EntryHead, Record)>> {
        let Some(first) = run.first() else { return Ok(Vec::new()) };
        let len = run.iter().map(end).fold(first.offset, u64::max) - first.offset;
        if len >= MIN_UNCACHED_READ
            && run.iter().all(|at| at.len as usize <= MAX_ENTRY)
            && let Some(bytes) =
                uncached::read(&*self.file(first.segment)?, first.offset, len as usize)
        {
            let within = |at: &Location| bytes.slice((at.offset - first.offset) as usize..);
            return run
                .iter()
                .map(|at| decode_entry(&within(at).slice(..at.len as usize)))
                .collect();
        }
        run.iter().map(|at| self.read(*at)).collect()
    }

    /// Reads the head of one entry. Blocks.
    ///
    /// # Errors
    /// As [`SegmentReader::read`].
    pub fn head(&self, at: Location) -> io::Result<EntryHead> {
        read_head(&*self.file(at.segment)?, at.offset, at.len)
    }

    /// Closes the file of a removed segment.
    pub fn forget(&self, number: SegmentNumber) {
        self.lock().remove(&number);
    }

    fn file(&self, number: SegmentNumber) -> io::Result<Arc<File>> {
        if let Some(file) = self.lock().get(&number) {
            return Ok(Arc::clone(file));
        }
        // A segment may be sealed between the first two attempts. The third one then finds it under
        // its sealed name.
        let open = |sealed| File::open(segment::path(&self.dir, number, sealed));
        let file = Arc::new(open(true).or_else(|_| open(false)).or_else(|_| open(true))?);
        let mut files = self.lock();
        if files.len() >= OPEN_FILES {
            files.clear();
        }
        files.insert(number, Arc::clone(&file));
        Ok(file)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<SegmentNumber, Arc<File>>> {
        self.files.lock()
    }
}
