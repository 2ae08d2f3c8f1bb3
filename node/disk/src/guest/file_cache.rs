//! Caches the block locations of the last file read. Files are read piece by piece, and locating
//! their blocks again for each piece would cost more than the read itself.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{FileId, GuestError};

/// Cached data of one file, shared by all threads that read it.
pub(crate) struct FileCache<T>(Mutex<Option<(FileId, Arc<T>)>>);

impl<T> Default for FileCache<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> FileCache<T> {
    /// Returns the cached data of `file`, or computes it with `find`.
    pub(crate) fn get(
        &self,
        file: FileId,
        find: impl FnOnce() -> Result<T, GuestError>,
    ) -> Result<Arc<T>, GuestError> {
        let lock = || self.0.lock();
        if let Some((known, facts)) = &*lock()
            && *known == file
        {
            return Ok(facts.clone());
        }
        let facts = Arc::new(find()?);
        *lock() = Some((file, facts.clone()));
        Ok(facts)
    }
}
