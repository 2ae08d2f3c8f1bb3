//! The history of a disk: the facts that show whether change tracking has seen everything that
//! happened to the disk between two checkpoints. Each recovery point records them. Pure.
//!
//! The field names are part of the manifest format (docs/internals/formats/records.md).

mod checkpoints;
mod images;

use outrider_disk::RangeSet;
use serde::{Deserialize, Serialize};

pub use checkpoints::{ChainFile, CheckpointHistory};
pub use images::{BlockJobs, ImageFile, ImageHistory};

/// The history of one disk at a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskHistory {
    /// A chain of VHDX files.
    HyperV(CheckpointHistory),
    /// A chain of QEMU images.
    Qemu(ImageHistory),
}

/// What a change of a disk's history means for an incremental backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrackingContinuity {
    /// Change tracking is complete.
    Intact,
    /// This many overlays were added above the image that tracks changes. Everything that they hold
    /// counts as changed.
    Overlays(usize),
    /// Files have left the chain. They were merged if these ranges still equal the base, and were
    /// discarded otherwise.
    Merged(RangeSet),
    /// The change cannot be explained; the disk is read in full. The text is shown with the point.
    Broken(String),
}

impl DiskHistory {
    /// The VM's own file that the backup read, if it was recorded.
    #[must_use]
    pub fn source(&self) -> Option<&ImageFile> {
        match self {
            Self::HyperV(history) => history.source.as_ref(),
            Self::Qemu(history) => history.images.first(),
        }
    }

    /// Whether the backing chain of a QEMU disk contains this file.
    #[must_use]
    pub fn has_image(&self, path: &str) -> bool {
        matches!(self, Self::Qemu(history) if history.images.iter().any(|image| image.path == path))
    }

    /// Compares this history with that of the base, whose change tracking id is `tracking_id`.
    /// `base` is `None` if the base has no record of it.
    #[must_use]
    pub fn since(&self, base: Option<&Self>, tracking_id: &str) -> TrackingContinuity {
        match (self, base) {
            (Self::HyperV(now), Some(Self::HyperV(base))) => now.since(base),
            (Self::HyperV(now), None) => now.since_unrecorded(),
            (Self::Qemu(now), Some(Self::Qemu(base))) => now.since(base),
            (Self::Qemu(now), None) => now.since_unrecorded(tracking_id),
            _ => TrackingContinuity::Broken(
                "the previous backup was made on another hypervisor".into(),
            ),
        }
    }
}
