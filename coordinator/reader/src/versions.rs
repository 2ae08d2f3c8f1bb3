//! What a recovery point has at a path, as the command line and the API show it.

use outrider_api::FileVersion;
use outrider_console::guest_files::PointVersion;
use outrider_files::versions::{KnownVersion, VersionRequest, identify};

use crate::views::{time, unread_json};
use crate::{ChosenPoint, PointFilesError};

/// The version in `point`. `known` is a point that was read before, with the fingerprint of its
/// version. Blocks.
///
/// # Errors
/// It is not known what the readable volumes have.
pub fn version_in(
    point: &ChosenPoint,
    request: &VersionRequest,
    known: Option<(&ChosenPoint, &str)>,
) -> Result<PointVersion, PointFilesError> {
    let known = known.map(|(other, fingerprint)| KnownVersion {
        point: &other.files,
        choice: &other.choice,
        fingerprint,
    });
    let found = identify(point.id, &point.files, &point.choice, request, known);
    let skipped = point.files.volumes.skipped(&point.choice, Some(&request.path));
    point.files.check()?;

    let file = found?.map(|version| FileVersion {
        fingerprint: version.fingerprint,
        is_hashed: version.is_hashed,
        size_bytes: version.stat.size,
        modified: version.stat.modified.map(time),
        disk: None,
        volume: None,
    });
    Ok(PointVersion { file, unread: skipped.iter().map(unread_json).collect() })
}
