//! Identifies the version of a file in one recovery point.

use std::time::Instant;

use outrider_disk::guest::{Name, Stat};
use outrider_proto::ids::PointId;

use crate::OpenedPoint;
use crate::diff::{DiffError, DiffFile, Difference, Scope, Unread, UnreadKind, diff};
use crate::error::{ContentError, FilesError};
use crate::volumes::{GuestFile, VolumeSelector};

/// A file in one recovery point.
#[derive(Debug, Clone)]
pub struct FileVersion {
    /// Its properties.
    pub stat: Stat,
    /// Equal for equal versions.
    pub fingerprint: String,
    /// Whether that is the hash of the content. Otherwise it names the newest point that has the
    /// version.
    pub is_hashed: bool,
}

/// The file whose versions are wanted.
#[derive(Debug, Clone)]
pub struct VersionRequest {
    /// As for [`crate::Volumes::locate`].
    pub path: Vec<u8>,
    /// Larger files are only compared.
    pub max_hashed_bytes: u64,
    /// A comparison is given up then.
    pub until: Option<Instant>,
}

/// The version in the point that was read before.
#[derive(Clone, Copy)]
pub struct KnownVersion<'a> {
    /// That point.
    pub point: &'a OpenedPoint,
    /// The volumes that were chosen in it.
    pub choice: &'a VolumeSelector,
    /// As in [`FileVersion`].
    pub fingerprint: &'a str,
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
    /// It cannot be compared with the known version.
    #[error(transparent)]
    Compare(#[from] DiffError<TimedOut>),
}

/// A comparison has reached its time limit.
#[derive(Debug, thiserror::Error)]
#[error("the comparison takes too long for the API; use the command line")]
pub struct TimedOut;

impl TimedOut {
    /// Fails after a time, if there is one.
    ///
    /// # Errors
    /// That time has passed.
    pub fn check(until: Option<Instant>) -> Result<(), Self> {
        if until.is_some_and(|until| Instant::now() > until) { Err(Self) } else { Ok(()) }
    }
}

/// The file at a path, or `None` if no readable volume has it. It is read only if it differs from the
/// known version. Blocks.
///
/// # Errors
/// [`VersionError`].
pub fn identify(
    point_id: PointId,
    point: &OpenedPoint,
    choice: &VolumeSelector,
    request: &VersionRequest,
    known: Option<KnownVersion<'_>>,
) -> Result<Option<FileVersion>, VersionError> {
    let file = match point.volumes.locate(choice, &request.path, true) {
        Err(error) if error.is_absent() => return Ok(None),
        located => located?,
    };
    let stat = file.stat()?;
    let content = file.content(&stat)?;
    let is_hashed = content.size <= request.max_hashed_bytes;

    let fingerprint = match known {
        Some(known) if is_unchanged(known, point, &file, request)? => known.fingerprint.to_owned(),
        _ if is_hashed => {
            let mut hasher = blake3::Hasher::new();
            content.write_to(&mut hasher)?;
            hasher.finalize().to_string()
        }
        _ => format!("{}@{point_id}", content.size),
    };
    Ok(Some(FileVersion { stat: Stat { size: content.size, ..stat }, fingerprint, is_hashed }))
}

fn is_unchanged(
    known: KnownVersion<'_>,
    point: &OpenedPoint,
    file: &GuestFile<'_>,
    request: &VersionRequest,
) -> Result<bool, VersionError> {
    // A link or a mount may lead the same path to another file.
    let volume_key = point.volumes.key_of(file.volume);
    let known_file = known.point.volumes.locate(known.choice, &request.path, true)?;
    if known.point.volumes.key_of(known_file.volume) != volume_key
        || known_file.found.names != file.found.names
    {
        return Ok(false);
    }

    let is_wanted =
        |item: &DiffFile<'_>| is_same_stream(item.stream.as_ref(), file.stream.as_ref());
    let scope = Scope::Below { volume_key, path: file.found.names.clone() };
    let mut differs = false;
    let totals = diff(Some(known.point), point, &scope, |difference| {
        differs |= match difference {
            Difference::Added(item)
            | Difference::Deleted(item)
            | Difference::Changed { later: item, .. }
            | Difference::Renamed { later: item, .. }
            | Difference::Uncompared { later: item, .. }
            | Difference::Unread(Unread { file: Some(item), .. }) => is_wanted(&item),
            Difference::Unread(unread) => unread.kind != UnreadKind::Volume,
            Difference::Progress(_) => return TimedOut::check(request.until),
        };
        Ok(())
    })?;
    Ok(!differs && totals.unchanged_files > 0)
}

fn is_same_stream(one: Option<&Name>, other: Option<&Name>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.equals_ignoring_case(other),
        _ => one.is_none() && other.is_none(),
    }
}
