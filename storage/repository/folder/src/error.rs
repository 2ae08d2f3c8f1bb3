//! Errors of a folder with recovery points.

use std::io;
use std::path::PathBuf;

use outrider_process::io::fs::FsError;
use outrider_proto::ids::{FabricId, PointId};
use outrider_proto::model::FieldError;
use outrider_repository::CopyError;
use outrider_storage::OpenError;

/// Why a folder cannot be opened, or a recovery point was not added to it.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    /// No copy has made the folder.
    #[error("{} holds no recovery points", dir.display())]
    NoPoints {
        /// The folder.
        dir: PathBuf,
    },
    /// Earlier copies were expected in the folder.
    #[error("{} holds no recovery points, and --existing forbids a new folder", dir.display())]
    WouldBeNew {
        /// The folder.
        dir: PathBuf,
    },
    /// The folder belongs to another fabric.
    #[error("{} holds recovery points of fabric {found}, not of {expected}", dir.display())]
    OtherFabric {
        /// The folder.
        dir: PathBuf,
        /// The fabric of its points.
        found: FabricId,
        /// The fabric of the identity or of the recovery kit.
        expected: FabricId,
    },
    /// An entry has a later version of the format.
    #[error("{} was written by a newer release of Outrider", path.display())]
    NewerFormat {
        /// The entry's file.
        path: PathBuf,
    },
    /// The entry of a point has no usable keys.
    #[error("the keys of recovery point {point} in {} are damaged; copy the point again", dir.display())]
    NoKeys {
        /// The folder.
        dir: PathBuf,
        /// The point.
        point: PointId,
    },
    /// The entries cannot be listed.
    #[error("{} cannot be read", path.display())]
    List {
        /// Their folder.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The records cannot be opened.
    #[error("the folder {} cannot be used", dir.display())]
    Open {
        /// The folder.
        dir: PathBuf,
        /// The error of its store.
        source: OpenError,
    },
    /// An entry cannot be written.
    #[error(transparent)]
    Write(#[from] FsError),
    /// The coordinators' description of a point is invalid.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// The records of a point cannot be copied.
    #[error(transparent)]
    Copy(#[from] CopyError),
}

impl FolderError {
    /// What has to change first, if this is a refusal and not a failure.
    #[must_use]
    pub fn precondition(&self) -> Option<&'static str> {
        Some(match self {
            Self::NoPoints { .. } => {
                "Check that the disk or share is mounted, and name the folder of the target or of \
                 `outrider point copy --to`."
            }
            Self::WouldBeNew { .. } => {
                "Check that the disk is connected and mounted there. For the first copy onto a disk, leave out --existing."
            }
            Self::OtherFabric { .. } => {
                "Use a folder for each fabric, and the recovery kit that belongs to it."
            }
            Self::NewerFormat { .. } => "Use that release.",
            _ => return None,
        })
    }
}
