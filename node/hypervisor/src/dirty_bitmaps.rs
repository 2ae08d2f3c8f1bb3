//! Change tracking by named dirty bitmaps.

use std::path::Path;

use async_trait::async_trait;
use outrider_disk::RangeSet;
use outrider_proto::ids::CheckpointId;

use crate::{HypervisorError, ReferencePoint};

/// Reference points that Outrider names, and that begin to record when their checkpoint is made.
#[async_trait]
pub trait DirtyBitmaps: Send + Sync {
    /// Whether the reference point itself identifies it as Outrider's. Such a point is removed when
    /// no recovery point is bound to it.
    fn owns(&self, point: &ReferencePoint) -> bool;

    /// The id of the reference point that a checkpoint of Outrider becomes. It exists even when
    /// the checkpoint was lost: it records changes from the checkpoint's moment on.
    fn point_of(&self, checkpoint: CheckpointId) -> String;

    /// Why this disk of an open checkpoint got no bitmap, if its format could have one.
    fn why_untracked(&self, _disk: &Path) -> Option<String> {
        None
    }

    /// Like [`crate::BackupSource::changes`], when `overlays` images were added above the one that tracks changes.
    ///
    /// # Errors
    /// As [`crate::BackupSource::changes`].
    async fn changes_below(
        &self,
        disk: &Path,
        tracking_id: &str,
        overlays: usize,
    ) -> Result<RangeSet, HypervisorError>;
}
