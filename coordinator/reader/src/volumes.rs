//! Opens the volumes of a recovery point.

use outrider_files::Volumes;
use outrider_process::runtime::blocking;
use outrider_proto::ids::PointId;
use outrider_repository::{OpenPoint, PointError};

/// Why the work on a point's volumes has no result.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum VolumesError {
    #[error("recovery point {point} cannot be read")]
    Manifest { point: PointId, source: PointError },
    #[error(transparent)]
    Thread(#[from] tokio::task::JoinError),
}

/// Runs `work` on the volumes of a recovery point, in a thread that may block on storage. It returns
/// the point, whose connections are closed afterwards.
pub async fn with_volumes<T: Send + 'static>(
    point: OpenPoint,
    memory: usize,
    work: impl FnOnce(Volumes, OpenPoint) -> (T, OpenPoint) + Send + 'static,
) -> Result<T, VolumesError> {
    let manifest = match point.manifest().await {
        Ok(manifest) => manifest,
        Err(source) => {
            let error = VolumesError::Manifest { point: point.id, source };
            point.close().await;
            return Err(error);
        }
    };
    let disks = outrider_files::sources(point.backend(), point.sealer.clone(), &manifest, memory);

    let (result, point) =
        blocking::spawn(move || work(Volumes::open(disks).with_manifest(&manifest), point)).await?;
    point.close().await;
    Ok(result)
}
