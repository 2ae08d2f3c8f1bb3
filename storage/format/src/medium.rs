//! Opens files for reading. Tests and the simulator give the disk bad sectors here.

use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use crate::read_at::{ReadAt, SECTOR_LEN};

/// Decides which reads fail.
pub trait ReadFaults: Send + Sync + 'static {
    /// Called before a range is read from a file, which was opened under this path.
    ///
    /// # Errors
    /// The error that the read returns.
    fn check(&self, path: &Path, file: &File, range: Range<u64>) -> io::Result<()>;

    /// See [`ReadAt::sector_len`].
    fn sector_len(&self) -> u64 {
        SECTOR_LEN
    }
}

/// The disk from which segments are read. The default is the machine's own.
#[derive(Clone, Default)]
pub struct Medium(Option<Arc<dyn ReadFaults>>);

impl Medium {
    /// The machine's disk with additional faults.
    #[must_use]
    pub fn with_faults(faults: Arc<dyn ReadFaults>) -> Self {
        Self(Some(faults))
    }

    /// Opens a file for reading.
    ///
    /// # Errors
    /// The operating system's error.
    pub fn open(&self, path: &Path) -> io::Result<MediumFile> {
        Ok(MediumFile { file: File::open(path)?, path: path.to_owned(), medium: self.clone() })
    }
}

impl fmt::Debug for Medium {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Medium").finish_non_exhaustive()
    }
}

/// A file that is open for reading.
#[derive(Debug)]
pub struct MediumFile {
    file: File,
    path: PathBuf,
    medium: Medium,
}

impl MediumFile {
    /// Its current length, bytes.
    ///
    /// # Errors
    /// The operating system's error.
    pub fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// The system's file, for hints to its cache.
    #[must_use]
    pub fn handle(&self) -> &File {
        &self.file
    }

    /// The system's file, for a caller that reads this range in its own way.
    ///
    /// # Errors
    /// That of [`ReadFaults::check`].
    pub fn handle_for(&self, range: Range<u64>) -> io::Result<&File> {
        if let Some(faults) = &self.medium.0 {
            faults.check(&self.path, &self.file, range)?;
        }
        Ok(&self.file)
    }
}

impl ReadAt for MediumFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.handle_for(offset..offset.saturating_add(buffer.len() as u64))?.read_at(buffer, offset)
    }

    fn sector_len(&self) -> u64 {
        self.medium.0.as_ref().map_or(SECTOR_LEN, |faults| faults.sector_len())
    }
}
