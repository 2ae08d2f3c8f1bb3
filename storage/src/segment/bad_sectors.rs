//! A disk with bad sectors, for tests.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use outrider_format::{Medium, ReadFaults};
use parking_lot::Mutex;

use crate::index::Location;

const SECTOR_LEN: u64 = 4096;

/// Unreadable ranges by the stem of their file's name, which stays when a segment is sealed.
#[derive(Default)]
pub(crate) struct BadSectors(Mutex<Vec<(OsString, Range<u64>)>>);

impl BadSectors {
    pub(crate) fn medium(self: &Arc<Self>) -> Medium {
        Medium::with_faults(Arc::<Self>::clone(self))
    }

    /// Makes the sector with this byte unreadable, and returns its range.
    pub(crate) fn add(&self, stem: impl Into<OsString>, offset: u64) -> Range<u64> {
        let start = offset - offset % SECTOR_LEN;
        self.0.lock().push((stem.into(), start..start + SECTOR_LEN));
        start..start + SECTOR_LEN
    }

    /// The same for the middle of a record.
    pub(crate) fn hit(&self, at: Location) {
        self.add(at.segment.to_string(), at.offset + u64::from(at.len) / 2);
    }

    pub(crate) fn heal(&self) {
        self.0.lock().clear();
    }
}

impl ReadFaults for BadSectors {
    fn check(&self, path: &Path, _file: &File, range: Range<u64>) -> io::Result<()> {
        let is_hit = self.0.lock().iter().any(|(stem, bad)| {
            path.file_stem() == Some(stem) && bad.start < range.end && range.start < bad.end
        });
        if is_hit { Err(io::Error::other("Input/output error")) } else { Ok(()) }
    }
}
