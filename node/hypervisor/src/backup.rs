//! The interface for backups: checkpoints, reference points, and the ranges that changed between
//! them.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::{DiskError, RangeSet};
use outrider_proto::answer::Answer;
use outrider_proto::ids::{CheckpointId, VmGuid};
use outrider_proto::manifest::Machine;
use outrider_proto::rpc::BlockDevice;

use super::HypervisorError;
use super::frozen::FrozenSource;
use super::history::{DiskHistory, ImageFile};
use crate::lease::Lease;
use crate::pre_copy::PreCopy;
use crate::requirements::StartRequirements;
use crate::{HostInventory, VmSummary};

/// Whether a VM of this configuration version can be captured with production checkpoints and
/// change tracking (6.2 and later). An unknown version passes: if it is too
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
    /// Its display name.
    pub name: String,
    /// The hypervisor's handle to it.
    pub path: String,
}

/// A differencing disk that builds on a disk of another VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DependentDisk {
    /// The differencing disk.
    pub path: String,
    /// The other VM's disk.
    pub parent: PathBuf,
}

/// A frozen disk of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrozenDisk {
    /// Where the disk is attached; stable while the VM is defined.
    pub slot: String,
    /// Leaf file of the frozen chain.
    pub path: PathBuf,
}

/// What removed checkpoints have left between a VM and its disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remnants {
    /// Child files that were not merged, or filters and jobs that did not end. Not empty.
    pub names: Vec<String>,
    /// What the operator can do.
    pub remedy: &'static str,
}

impl Remnants {
    /// `None` without names.
    #[must_use]
    pub fn if_any(names: Vec<String>, remedy: &'static str) -> Option<Self> {
        (!names.is_empty()).then_some(Self { names, remedy })
    }
}

/// A file system that a Linux machine has mounted now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountedVolume {
    /// `MAJOR:MINOR`, as in the mount table.
    pub device_number: String,
    /// The UUID of the file system, if it has one.
    pub uuid: Option<String>,
    /// How much more it may take from the thin pool beneath it, if there is one.
    pub pool_free_bytes: Option<u64>,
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

/// A source of backups: it lists its machines, freezes one as a checkpoint, opens the frozen disks, and
/// releases them. Without change tracking, each backup reads all allocated data.
#[async_trait]
pub trait BackupSource: HostInventory {
    /// Creates a recovery checkpoint and names it `name`.
    async fn create_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        name: &str,
        request: CheckpointRequest,
    ) -> Result<Checkpoint, HypervisorError>;

    /// Takes the place of [`Self::create_checkpoint`] if a disk may lack snapshots, or be left out.
    async fn begin_pre_copy(
        &self,
        _lease: &Lease,
        _vm: VmGuid,
        _name: &str,
        _chunk_size: u32,
    ) -> Result<Option<Box<dyn PreCopy>>, HypervisorError> {
        Ok(None)
    }

    /// The VM's recovery checkpoints, of all products.
    ///
    /// # Errors
    /// [`HypervisorError::NoSuchVm`] when the VM is not on this host and may have taken its
    /// checkpoints along.
    async fn checkpoints(&self, vm: VmGuid) -> Result<Vec<Checkpoint>, HypervisorError>;

    /// The frozen disks of a checkpoint, in slot order.
    async fn checkpoint_disks(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<FrozenDisk>, HypervisorError>;

    /// Opens a disk of a checkpoint ([`FrozenDisk::path`]) for reading. Blocks.
    ///
    /// # Errors
    /// [`DiskError`].
    fn open_disk(&self, path: &Path) -> Result<Box<dyn FrozenSource>, DiskError>;

    /// Whether this very checkpoint, by its id, still exists and still freezes the disks that were
    /// read from it ([`FrozenDisk::path`]). A job commits only on a yes after its last read: a read
    /// without an error proves nothing, because a merge may write to a file that is open.
    ///
    /// The answer is unknown while the VM is not on this host.
    async fn is_checkpoint_intact(
        &self,
        vm: VmGuid,
        checkpoint: &Checkpoint,
        disks: &[PathBuf],
    ) -> Answer;

    /// What the removal of checkpoints has left, apart from what [`Self::checkpoints`] lists. A host
    /// is clean only on a no.
    async fn remnants(&self, _vm: VmGuid) -> Answer<Remnants> {
        Answer::No
    }

    /// Removes a checkpoint; a missing one is not an error.
    async fn destroy_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<(), HypervisorError>;

    // Change tracking: all of these five, or none.

    /// The ranges of a disk that changed since the point in time that the tracking id stands for.
    ///
    /// # Errors
    /// [`HypervisorError::TrackingLost`]: the caller has to read the whole disk.
    async fn changes(
        &self,
        disk: &Path,
        _size: u64,
        _tracking_id: &str,
    ) -> Result<RangeSet, HypervisorError> {
        Err(HypervisorError::TrackingLost {
            disk: disk.to_owned(),
            reason: "its source tracks no changes".into(),
        })
    }

    /// The history of each of these disks of a checkpoint, without the facts that are read from the
    /// disk's own files.
    async fn histories(
        &self,
        _vm: VmGuid,
        _checkpoint: &Checkpoint,
        _disks: &[PathBuf],
    ) -> Result<Vec<DiskHistory>, HypervisorError> {
        Ok(Vec::new())
    }

    /// The VM's reference points, of all products.
    ///
    /// # Errors
    /// As [`Self::checkpoints`].
    async fn reference_points(&self, _vm: VmGuid) -> Result<Vec<ReferencePoint>, HypervisorError> {
        Ok(Vec::new())
    }

    /// Converts a checkpoint into a reference point; the checkpoint no longer exists afterwards.
    async fn convert(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<ReferencePoint, HypervisorError> {
        self.destroy_checkpoint(lease, vm, checkpoint).await?;
        Ok(ReferencePoint {
            id: checkpoint.id.to_string(),
            path: String::new(),
            tracking: Vec::new(),
        })
    }

    /// Removes a reference point; a missing one is not an error.
    async fn destroy_reference_point(
        &self,
        _lease: &Lease,
        _vm: VmGuid,
        _point: &ReferencePoint,
    ) -> Result<(), HypervisorError> {
        Ok(())
    }

    /// For a machine: its whole disks at a checkpoint, and which of them that holds.
    async fn block_devices(
        &self,
        _checkpoint: &Checkpoint,
    ) -> Result<Vec<BlockDevice>, HypervisorError> {
        Ok(Vec::new())
    }

    /// For a Linux machine: the file systems that a restore of files may write to. Blocks.
    ///
    /// # Errors
    /// The devices cannot be listed.
    fn mounted_volumes(&self) -> Result<Vec<MountedVolume>, HypervisorError> {
        Ok(Vec::new())
    }

    /// For a machine: the folders in which a restore may replace files.
    fn in_place_folders(&self) -> &[PathBuf] {
        &[]
    }

    // What a VM has besides its disks.

    /// The files that the end of a checkpoint of this VM writes to, if other disks can build on them.
    fn merge_targets(&self, _vm: &VmSummary) -> Vec<PathBuf> {
        Vec::new()
    }

    /// The disks of this host that build on one of these [merge targets](Self::merge_targets).
    ///
    /// # Errors
    /// Also if the parents of a disk are unknown.
    async fn dependent_disks(
        &self,
        _parents: &[PathBuf],
    ) -> Result<Vec<DependentDisk>, HypervisorError> {
        Ok(Vec::new())
    }

    /// The configuration files of a checkpoint.
    async fn checkpoint_config(
        &self,
        _checkpoint: &Checkpoint,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        Ok(Vec::new())
    }

    /// Why the checkpoint's configuration files cannot define a VM. Its disks can still be
    /// restored.
    async fn definition_obstacle(
        &self,
        _checkpoint: &Checkpoint,
    ) -> Result<Option<String>, HypervisorError> {
        Ok(None)
    }

    /// What the VM needs to start, besides its disks and configuration files.
    async fn start_requirements(
        &self,
        _checkpoint: &Checkpoint,
        _with_secrets: bool,
    ) -> Result<StartRequirements, HypervisorError> {
        Ok(StartRequirements::default())
    }

    /// The identity of the file, among a disk's [`FrozenSource::files`], into which its checkpoints are
    /// merged. Blocks.
    fn merge_target(&self, _chain: &[PathBuf]) -> Option<ImageFile> {
        None
    }

    /// The VM's properties at a checkpoint, besides its disks. An empty result is allowed: restores
    /// then plan with less information.
    async fn machine(&self, _checkpoint: &Checkpoint) -> Result<Machine, HypervisorError> {
        Ok(Machine::default())
    }
}
