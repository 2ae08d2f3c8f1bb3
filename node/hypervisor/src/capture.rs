//! The interface for backups: checkpoints, reference points, and the ranges that changed between
//! them.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::{DiskError, RangeSet};
use outrider_proto::ids::{CheckpointId, VmGuid};
use outrider_proto::manifest::{Machine, Security};

use super::frozen::{FrozenSource, open_chain};
use super::history::DiskHistory;
use super::{HostView, HypervisorError};
use crate::lease::Lease;

/// Whether a VM of this configuration version can be captured with production checkpoints and
/// change tracking (6.2 and later; facts, section 2.2). An unknown version passes: if it is too
/// old, the hypervisor refuses the checkpoint.
#[must_use]
pub fn tracks_changes(version: &str) -> bool {
    let mut parts = version.split('.').map(|p| p.parse::<u32>().unwrap_or(0));
    let found = (parts.next().unwrap_or(0), parts.next().unwrap_or(0));
    version.is_empty() || found >= (6, 2)
}

/// How a checkpoint is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointRequest {
    /// Quiesce the guest (VSS, file system freeze).
    pub quiesce: bool,
    /// Let writers in the guest truncate their logs. This breaks the chains of other backups, so it
    /// is done only on request.
    pub truncate_logs: bool,
}

/// A recovery checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// The GUID that the hypervisor gave it.
    pub id: CheckpointId,
    /// Its ElementName.
    pub name: String,
    /// The hypervisor's handle to it.
    pub path: String,
}

/// A frozen disk of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrozenDisk {
    /// Stable last part of the settings' InstanceID.
    pub slot: String,
    /// Leaf file of the frozen chain.
    pub path: PathBuf,
}

/// A checkpoint that an administrator or the host itself made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserCheckpoint {
    /// The checkpoint. It supports the same queries as a recovery checkpoint.
    pub checkpoint: Checkpoint,
    /// The preceding checkpoint.
    pub parent: Option<CheckpointId>,
    /// The administrator's notes.
    pub notes: String,
    /// Creation time, milliseconds since the Unix epoch; 0 when unknown.
    pub created_unix_ms: u64,
    /// Whether the host made it automatically.
    pub automatic: bool,
    /// Whether it contains a saved state.
    pub saved_state: bool,
}

/// The user checkpoints of a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserCheckpoints {
    /// All, parents before children.
    pub all: Vec<UserCheckpoint>,
    /// The checkpoint that a recovery checkpoint follows.
    pub current: Option<CheckpointId>,
}

/// A reference point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReferencePoint {
    /// The hypervisor's id.
    pub id: String,
    /// The hypervisor's handle to it.
    pub path: String,
    /// Change tracking id by slot; a disk without one is missing here.
    pub tracking: Vec<(String, String)>,
}

impl ReferencePoint {
    /// The change tracking id of a slot.
    #[must_use]
    pub fn tracking_of(&self, slot: &str) -> Option<&str> {
        self.tracking.iter().find(|(s, _)| s.eq_ignore_ascii_case(slot)).map(|(_, id)| id.as_str())
    }
}

/// Checkpoints and change tracking of VMs.
#[async_trait]
pub trait Capture: HostView {
    /// Opens a disk of a checkpoint ([`FrozenDisk::path`]) for reading. Blocks.
    ///
    /// # Errors
    /// [`DiskError`].
    fn open_disk(&self, path: &Path) -> Result<Box<dyn FrozenSource>, DiskError> {
        open_chain(&self.files(), path)
    }

    /// Whether the reference point itself identifies it as Outrider's. Such a point is removed when
    /// no recovery point is bound to it.
    fn owns(&self, _point: &ReferencePoint) -> bool {
        false
    }

    /// The id of the reference point that a checkpoint of Outrider becomes, if the hypervisor fixes
    /// it in advance. Such a point exists even when the checkpoint was lost: it records changes
    /// from the checkpoint's moment on.
    fn point_of(&self, _checkpoint: CheckpointId) -> Option<String> {
        None
    }

    /// The VM's recovery checkpoints, of all products.
    ///
    /// # Errors
    /// [`HypervisorError::NoSuchVm`] when the VM is not on this host and may have taken its
    /// checkpoints along.
    async fn checkpoints(&self, vm: VmGuid) -> Result<Vec<Checkpoint>, HypervisorError>;

    /// Creates a recovery checkpoint and names it `name`.
    async fn create_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        name: &str,
        request: CheckpointRequest,
    ) -> Result<Checkpoint, HypervisorError>;

    /// The frozen disks of a checkpoint, in slot order.
    async fn checkpoint_disks(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<FrozenDisk>, HypervisorError>;

    /// The configuration files of a checkpoint.
    async fn checkpoint_config(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<PathBuf>, HypervisorError>;

    /// Why the checkpoint's configuration files cannot define a VM. Its disks can still be
    /// restored.
    async fn definition_obstacle(
        &self,
        _checkpoint: &Checkpoint,
    ) -> Result<Option<String>, HypervisorError> {
        Ok(None)
    }

    /// The VM's user checkpoints that precede `at` (a recovery checkpoint). An empty result means
    /// that this hypervisor has none that it could restore.
    async fn user_checkpoints(
        &self,
        _vm: VmGuid,
        _at: &Checkpoint,
    ) -> Result<UserCheckpoints, HypervisorError> {
        Ok(UserCheckpoints::default())
    }

    /// vTPM and shielding at a checkpoint.
    async fn security(
        &self,
        _checkpoint: &Checkpoint,
    ) -> Result<Option<Security>, HypervisorError> {
        Ok(None)
    }

    /// The VM's properties at a checkpoint, besides its disks. An empty result is allowed: restores
    /// then plan with less information.
    async fn machine(&self, _checkpoint: &Checkpoint) -> Result<Machine, HypervisorError> {
        Ok(Machine::default())
    }

    /// The ranges of a disk that changed since the point in time that the tracking id stands for.
    ///
    /// # Errors
    /// [`HypervisorError::TrackingLost`]: the caller has to read the whole disk.
    async fn changes(
        &self,
        disk: &Path,
        size: u64,
        tracking_id: &str,
    ) -> Result<RangeSet, HypervisorError>;

    /// Like [`Self::changes`], when `overlays` images were added above the one that tracks changes.
    ///
    /// # Errors
    /// As [`Self::changes`].
    async fn changes_below(
        &self,
        disk: &Path,
        _tracking_id: &str,
        _overlays: usize,
    ) -> Result<RangeSet, HypervisorError> {
        let reason = "overlays were added to the disk".into();
        Err(HypervisorError::TrackingLost { disk: disk.to_owned(), reason })
    }

    /// The history of each of these disks of a checkpoint, without the facts that are read from the
    /// disk's own files.
    async fn histories(
        &self,
        vm: VmGuid,
        checkpoint: &Checkpoint,
        disks: &[PathBuf],
    ) -> Result<Vec<DiskHistory>, HypervisorError>;

    /// The VM's reference points, of all products.
    ///
    /// # Errors
    /// As [`Self::checkpoints`].
    async fn reference_points(&self, vm: VmGuid) -> Result<Vec<ReferencePoint>, HypervisorError>;

    /// Converts a checkpoint into a reference point; the checkpoint no longer exists afterwards.
    async fn convert(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<ReferencePoint, HypervisorError>;

    /// Removes a checkpoint; a missing one is not an error.
    async fn destroy_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<(), HypervisorError>;

    /// Removes a reference point; a missing one is not an error.
    async fn destroy_reference_point(
        &self,
        lease: &Lease,
        vm: VmGuid,
        point: &ReferencePoint,
    ) -> Result<(), HypervisorError>;

    /// Saves a running VM for a short time, through its cluster group if it has one; returns when
    /// it is saved.
    ///
    /// # Errors
    /// Also when this hypervisor could do so only with an interruption beyond the save itself.
    async fn save_vm(&self, _lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        Err(HypervisorError::Odd {
            doing: format!("save VM {vm}"),
            detail: "VMs of this hypervisor are never saved for a backup: change the group's consistency".into(),
        })
    }

    /// Resumes a VM that [`Self::save_vm`] saved, in the same way; a running VM is not an error.
    async fn resume_vm(&self, _lease: &Lease, _vm: VmGuid) -> Result<(), HypervisorError> {
        Ok(())
    }
}
