//! Change tracking by named dirty bitmaps.

use std::path::Path;

use async_trait::async_trait;
use outrider_disk::RangeSet;
use outrider_proto::ids::{CheckpointId, FabricId, VmGuid};

use crate::lease::Lease;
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

    /// Removes the bitmaps of these other fabrics from a VM's disks, unless the VM is busy. If one of
    /// them still backs the VM up, it misses its bitmap and reads everything.
    ///
    /// # Errors
    /// [`HypervisorError::BitmapKept`], after all others are removed.
    async fn remove_foreign(
        &self,
        lease: &Lease,
        vm: VmGuid,
        fabrics: &[FabricId],
    ) -> Result<(), HypervisorError>;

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
