//! Backup artifacts at a hypervisor, of Outrider and of other products: for operators who look
//! for them, and for hosts that are about to be removed. Read-only. The coordinators decide which
//! artifacts are accounted for, because they hold the cleanup tasks and bases.

use outrider_proto::ids::VmGuid;

use super::ReplicaRole;

/// The artifacts of one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmArtifacts {
    /// The VM.
    pub guid: VmGuid,
    /// Its display name.
    pub name: String,
    /// Its replica role.
    pub replica: ReplicaRole,
    /// Checkpoints of all kinds.
    pub checkpoints: Vec<CheckpointArtifact>,
    /// Reference points and other change tracking.
    pub points: Vec<TrackingArtifact>,
    /// Dirty bitmaps of other fabrics.
    pub foreign_bitmaps: Vec<ForeignBitmap>,
    /// Disks that write to a child file.
    pub chains: Vec<ChainArtifact>,
    /// Whether the hypervisor is merging a checkpoint right now.
    pub merging: bool,
    /// Why the VM may have more artifacts than these.
    pub unknown: Option<String>,
}

impl VmArtifacts {
    /// A VM without any artifacts yet.
    #[must_use]
    pub fn of(guid: VmGuid, name: &str, replica: ReplicaRole) -> Self {
        Self {
            guid,
            name: name.to_owned(),
            replica,
            checkpoints: Vec::new(),
            points: Vec::new(),
            foreign_bitmaps: Vec::new(),
            chains: Vec::new(),
            merging: false,
            unknown: None,
        }
    }

    /// Whether the VM is known to have no artifacts.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.checkpoints.is_empty()
            && self.points.is_empty()
            && self.foreign_bitmaps.is_empty()
            && self.chains.is_empty()
            && !self.merging
            && self.unknown.is_none()
    }
}

/// Who makes checkpoints of a kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointKind {
    /// Made by backup products.
    Recovery,
    /// Made by administrators.
    User,
    /// Made by Hyper-V Replica.
    Replica,
}

/// A checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointArtifact {
    /// GUID, or the hypervisor's own name for the checkpoint.
    pub id: String,
    /// Display name.
    pub name: String,
    /// Who makes checkpoints of this kind.
    pub kind: CheckpointKind,
    /// Creation time, Unix milliseconds, if the hypervisor reports it.
    pub created_unix_ms: Option<u64>,
    /// Whether the name is one that Outrider gives.
    pub ours: bool,
}

/// A reference point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrackingArtifact {
    /// The hypervisor's id.
    pub id: String,
    /// Its name, if it has one.
    pub name: String,
    /// Whether Outrider made it; `None` when that cannot be determined.
    pub ours: Option<bool>,
}

/// A dirty bitmap of another fabric, which may or may not still exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignBitmap {
    /// Has the first digits of that fabric's id.
    pub name: String,
    /// The image that holds it.
    pub image: String,
    /// How an operator removes it in the VM's present state, as a clause.
    pub removal: String,
}

/// A disk that writes to a child file, or through another program's filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainArtifact {
    /// The disk's slot.
    pub slot: String,
    /// The file that is written to, followed by its parent, and so on.
    pub files: Vec<String>,
    /// Why the chain of parents could not be followed to its end.
    pub broken: Option<String>,
}
