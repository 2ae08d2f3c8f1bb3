//! Facts that a hypervisor reports about a VM, its guest, its volumes and its host. The consistency
//! plan and the prechecks decide on them. Every type has a value for "unknown", and an unknown fact
//! never blocks a backup.

use outrider_proto::rpc::Consistency;

mod guest;
mod host;
mod replication;
mod storage;

pub use guest::{GuestFacts, GuestKind, ServiceState};
pub use host::{ClusterGroupState, ClusterNodeState, HostState, HyperVRelease};
pub use replication::{ReplicaSide, ReplicationHealth, ReplicationRelationship, ReplicationState};
pub use storage::{DiskFileFormat, StorageVolume, VolumeAccess, allocated_bytes};

/// The facts of one VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmFacts {
    /// The guest, as its integration services report it.
    pub guest: GuestFacts,
    /// Replication relationships; a replica that is itself replicated (extended replication) has
    /// two.
    pub replication: Vec<ReplicationRelationship>,
    /// Whether the VM has a SCSI controller.
    pub scsi: Option<bool>,
    /// Whether the VM is shielded: the host cannot look inside.
    pub shielded: bool,
    /// Whether the VM has a virtual TPM.
    pub vtpm: bool,
    /// The type of user checkpoints that the VM is configured for.
    pub user_snapshots: UserCheckpointType,
    /// Number of user checkpoints.
    pub user_checkpoints: usize,
    /// False when checkpoint files are on another volume than the disks (matters up to Server 2012
    /// R2).
    pub checkpoints_beside_disks: Option<bool>,
    /// Its cluster group; `None` for a VM that is not highly available.
    pub group: Option<ClusterGroupState>,
    /// Why changes of its disks cannot be tracked now, as a sentence for the recovery point.
    pub untracked: Option<&'static str>,
    /// The consistency of its checkpoints, and why, if its source determines that.
    pub consistency: Option<(Consistency, &'static str)>,
    /// Whether that source can do better, by having VSS writers quiesce applications.
    pub has_vss_writers: bool,
    /// A side effect of backups on this VM, with its remedy. Each backup warns of it.
    pub caveat: Option<&'static str>,
    /// The host it runs on.
    pub host: HostState,
}

/// UserSnapshotType: the type of checkpoint that the VM gets when a user requests one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UserCheckpointType {
    /// 2: no checkpoints.
    Disabled,
    /// 3: a production checkpoint; a standard one if that fails.
    Production,
    /// 4: a production checkpoint only.
    ProductionOnly,
    /// 5: a standard checkpoint, with memory.
    Standard,
    /// Unknown.
    #[default]
    Unknown,
}

impl UserCheckpointType {
    /// Converts Hyper-V's number.
    #[must_use]
    pub fn of(number: Option<u64>) -> Self {
        match number {
            Some(2) => Self::Disabled,
            Some(3) => Self::Production,
            Some(4) => Self::ProductionOnly,
            Some(5) => Self::Standard,
            _ => Self::Unknown,
        }
    }
}
