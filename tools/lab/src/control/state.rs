//! The state that the lab reports: the cluster, and the exact content of every checkpoint.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::GroupSetup;
use crate::config::CheckpointOnMigration;

/// The actual state of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LabState {
    /// Cluster name.
    pub realm: String,
    /// Hosts.
    pub hosts: Vec<HostState>,
    /// VMs by name.
    pub vms: Vec<VmState>,
    /// What a migration does to a recovery checkpoint.
    pub checkpoint_on_migration: CheckpointOnMigration,
    /// Planned VMs, as host and name.
    #[serde(default)]
    pub planned: Vec<(String, String)>,
}

/// A host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HostState {
    /// Name.
    pub name: String,
    /// Whether it runs.
    pub up: bool,
    /// Whether it is drained.
    pub paused: bool,
    /// Agent connections.
    pub connections: usize,
    /// Queries that its cluster provider has received.
    #[serde(default)]
    pub cluster_queries: u64,
    /// Queries and method calls that all its providers have received.
    #[serde(default)]
    pub requests: u64,
    /// Objects in the answers to its queries.
    #[serde(default)]
    pub listed_objects: u64,
}

/// A VM.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VmState {
    /// GUID.
    pub id: Uuid,
    /// Name.
    pub name: String,
    /// Host where it is realized.
    pub host: String,
    /// Owner of its group in the cluster database; `None` when not clustered.
    pub owner: Option<String>,
    /// `EnabledState` as in WMI: 2 running, 3 off, 6 saved, 9 paused.
    pub enabled_state: u16,
    /// Disks.
    pub disks: Vec<DiskState>,
    /// Checkpoints, oldest first.
    pub checkpoints: Vec<CheckpointState>,
    /// The checkpoint from which the VM continues.
    #[serde(default)]
    pub current: Option<Uuid>,
    /// Reference points, oldest first.
    pub reference_points: Vec<ReferencePointState>,
    /// How often the guest has got a new VM generation ID, by an applied checkpoint.
    #[serde(default)]
    pub generation_changes: u32,
    /// Number of unfinished merges.
    pub merges: usize,
    /// Why the last merge attempt failed, while the merge is still pending.
    pub merge_waits: Option<String>,
    /// Whether the VM is being migrated.
    pub migrating: bool,
    /// Whether a WMI job is processing the VM.
    pub busy: bool,
    /// Its adapters: name, and the switch that each is connected to.
    #[serde(default)]
    pub nics: Vec<(String, Option<String>)>,
    /// Images in its drives.
    #[serde(default)]
    pub images: Vec<PathBuf>,
    /// Folders of its configuration, checkpoints, saved state and Smart Paging file.
    #[serde(default)]
    pub folders: Vec<PathBuf>,
    /// Whether its account may open its files.
    #[serde(default)]
    pub rights: bool,
    /// What it does when its host starts: 2 nothing, 3 start if it ran, 4 start.
    #[serde(default)]
    pub start_action: u64,
    /// Number of virtual processors.
    #[serde(default)]
    pub processors: u64,
    /// The number of starts that its TPM state has seen.
    #[serde(default)]
    pub tpm_starts: u32,
    /// Its cluster group's settings; `None` when not clustered.
    #[serde(default)]
    pub group: Option<GroupSetup>,
    /// Number of stops that the cluster treated as failures.
    #[serde(default)]
    pub cluster_failures: u32,
}

impl VmState {
    /// Its recovery checkpoints.
    pub fn recovery_checkpoints(&self) -> impl Iterator<Item = &CheckpointState> {
        self.checkpoints.iter().filter(|c| c.recovery)
    }
}

/// A disk of a VM.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DiskState {
    /// Files, base first, leaf last; empty for a pass-through disk.
    pub chain: Vec<PathBuf>,
    /// Guest-visible size in bytes.
    pub size: u64,
}

/// A checkpoint.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CheckpointState {
    /// GUID.
    pub id: Uuid,
    /// ElementName.
    pub name: String,
    /// Whether it is a recovery checkpoint.
    pub recovery: bool,
    /// Its parent checkpoint.
    #[serde(default)]
    pub parent: Option<Uuid>,
    /// The files that it froze, in the order of the disks.
    #[serde(default)]
    pub frozen: Vec<PathBuf>,
    /// The administrator's remarks.
    #[serde(default)]
    pub notes: String,
    /// Whether it has a saved state.
    #[serde(default)]
    pub saved: bool,
    /// Its adapters and the switches that they are connected to.
    #[serde(default)]
    pub nics: Vec<(String, Option<String>)>,
    /// Images in its drives.
    #[serde(default)]
    pub images: Vec<PathBuf>,
}

/// A reference point.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReferencePointState {
    /// GUID.
    pub id: Uuid,
    /// RCT ids in the order of the disks; `None` for a disk without one.
    pub rct_ids: Vec<Option<String>>,
}

/// The exact bytes of a VM's disks at a recovery checkpoint.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TruthRecord {
    /// VM GUID.
    pub vm: Uuid,
    /// Checkpoint GUID.
    pub checkpoint: Uuid,
    /// A number that grows with every checkpoint in the lab.
    pub order: u64,
    /// Sparse raw copies in the order of the disks; `None` if only hashes are kept or it is not a
    /// virtual disk.
    pub disks: Vec<Option<PathBuf>>,
}

/// Result of a comparison with a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// All bytes are equal.
    Identical,
    /// The sizes differ.
    SizeDiffers {
        /// Size at the checkpoint.
        expected: u64,
        /// Size of the disk compared.
        found: u64,
    },
    /// The first difference.
    DiffersAt {
        /// Guest-visible offset of the byte, or of its 256 KiB piece if only hashes are kept.
        offset: u64,
    },
}

/// A call of a method.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CallRecord {
    /// Position in the order of calls on all hosts.
    pub order: u64,
    /// Host whose provider was called.
    pub host: String,
    /// Method.
    pub method: String,
    /// Object path of the called object.
    pub path: String,
    /// The VM that the call concerned, if any.
    pub vm: Option<Uuid>,
    /// Return value.
    pub code: u32,
}

/// Number of bytes that a host has read from a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FileBytes {
    /// Host.
    pub host: String,
    /// VM that the file belonged to when it was opened.
    pub vm: Option<Uuid>,
    /// File.
    pub path: PathBuf,
    /// Bytes that the host was allowed to read.
    pub bytes: u64,
}
