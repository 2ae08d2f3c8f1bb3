//! Identifies the version of a file in one recovery point.

use outrider_disk::guest::Stat;

use crate::error::{ContentError, FilesError};
use crate::volumes::{VolumeSelector, Volumes};

/// A file in one recovery point.
#[derive(Debug, Clone)]
pub struct FileVersion {
    /// Its properties.
    pub stat: Stat,
    /// Of its content, unless that is too long.
    pub hash: Option<blake3::Hash>,
}

impl FileVersion {
    /// Equal for equal versions: the hash, or else the size and the time of the last change.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        let (seconds, nanos) = self.stat.modified.map_or((0, 0), |time| (time.seconds, time.nanos));
        self.hash.map_or_else(
            || format!("{}@{seconds}.{nanos:09}", self.stat.size),
            |hash| hash.to_string(),
        )
    }
}

/// Why it is not known what a point has at a path.
#[derive(Debug, thiserror::Error)]
pub enum VersionError {
    /// The file cannot be opened.
    #[error(transparent)]
    Open(#[from] FilesError),
    /// Its content cannot be read.
    #[error(transparent)]
    Read(#[from] ContentError),
}

/// The file at a path, or `None` if the point has none. Hashes up to `max_hashed_bytes`. Blocks.
///
/// # Errors
/// [`VersionError`].
pub fn identify(
    volumes: &Volumes,
    choice: &VolumeSelector,
    path: &[u8],
    max_hashed_bytes: u64,
) -> Result<Option<FileVersion>, VersionError> {
    let file = match volumes.locate(choice, path, true) {
        Err(error) if error.is_absent() => return Ok(None),
        located => located?,
    };

    let stat = file.stat()?;
    let content = file.content(&stat)?;
    let mut hasher = (content.size <= max_hashed_bytes).then(blake3::Hasher::new);
    hasher.iter_mut().try_for_each(|hasher| content.write_to(hasher))?;
    Ok(Some(FileVersion {
        stat: Stat { size: content.size, ..stat },
        hash: hasher.map(|it| it.finalize()),
    }))
}
