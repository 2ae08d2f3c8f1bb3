//! The commands of the control client, and the lab's replies.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::config::CheckpointOnMigration;
use crate::shape::{HostShape, NetworkShape, Relation, VmShape};

mod configuration;
mod faults;
mod quirks;
mod state;

pub use configuration::{
    ClusterConfiguration, DiskConfiguration, RoleConfiguration, RoleResource, VmConfiguration,
};
pub use faults::{Fault, FaultKind, GateSpec, HoldSpec, WaitFor, When};
pub use quirks::Quirk;
pub use state::{
    CallRecord, CheckpointState, Comparison, DiskState, FileBytes, HostState, LabState,
    ReferencePointState, TruthRecord, VmState,
};

/// Describes a VM to create.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CreateVm {
    /// Display name, any Unicode.
    pub name: String,
    /// The host that owns the VM.
    pub host: String,
    /// The CSV for the VM's folder.
    pub csv: String,
    /// Its disks, in order of their SCSI location.
    pub disks: Vec<DiskSource>,
    /// Whether it gets a cluster group.
    pub clustered: bool,
    /// Generation of the VM: 1 or 2.
    pub generation: u8,
    /// Seed of the VM's GUID and of its guest's writes.
    pub seed: u64,
    /// Whether to start the VM after its creation.
    pub start: bool,
    /// Its replication relationships.
    #[serde(default)]
    pub replication: Vec<Relation>,
}

impl CreateVm {
    /// A running, clustered generation 2 VM with these disks.
    #[must_use]
    pub fn new(name: &str, host: &str, csv: &str, disks: Vec<DiskSource>) -> Self {
        let seed = name.bytes().fold(7, |h: u64, b| h.wrapping_mul(31).wrapping_add(u64::from(b)));
        Self {
            name: name.to_owned(),
            host: host.to_owned(),
            csv: csv.to_owned(),
            disks,
            clustered: true,
            generation: 2,
            seed,
            start: true,
            replication: Vec::new(),
        }
    }
}

/// The source of a VM's disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum DiskSource {
    /// A VHDX or VHD that is copied into the VM's folder. The original stays unchanged.
    CopyOf(PathBuf),
    /// A VHDX or VHD that is used in place.
    InPlace(PathBuf),
    /// An empty dynamic VHDX.
    Empty {
        /// Guest-visible size in bytes.
        size: u64,
        /// VHDX block size in bytes; 0 selects 2 MiB.
        block_size: u32,
    },
    /// A pass-through disk, which checkpoints never include.
    PassThrough,
    /// A virtual Fibre Channel adapter, whose disks the host cannot see.
    FibreChannel,
    /// A VHDX that several VMs share, which checkpoints never include.
    Shared {
        /// Guest-visible size in bytes.
        size: u64,
    },
    /// A VHDX on a persistent memory controller, which checkpoints never include.
    PersistentMemory {
        /// Guest-visible size in bytes.
        size: u64,
    },
    /// A VHD set.
    VhdSet {
        /// Guest-visible size in bytes.
        size: u64,
    },
}

/// The VM's hardware besides its disks; replaces the previous settings.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VmSetup {
    /// Number of virtual processors.
    pub processors: Option<u64>,
    /// Resource pool of its processors. Only its present host gets that pool.
    pub pool: Option<String>,
    /// Whether it has a partition of a GPU, which only its present host has.
    #[serde(default)]
    pub gpu: bool,
    /// Network adapters.
    pub nics: Vec<NicSetup>,
    /// Image in the VM's DVD drive; the file need not exist.
    pub image: Option<PathBuf>,
    /// Whether the VM has a virtual TPM, which the guardian of its host protects.
    pub tpm: bool,
    /// Checkpoint folder (SnapshotDataRoot), if it is not the VM's own.
    pub snapshot_root: Option<PathBuf>,
    /// Smart Paging folder (SwapFileDataRoot), if it is not the VM's own.
    pub swap_root: Option<PathBuf>,
    /// Configuration version.
    pub version: Option<String>,
    /// Settings of its cluster group.
    pub group: Option<GroupSetup>,
    /// Its AutomaticStartupAction.
    pub start_action: Option<u64>,
}

/// A network adapter to create.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NicSetup {
    /// Name.
    pub name: String,
    /// Switch on the VM's host; `None` means not connected.
    pub switch: Option<String>,
    /// A fixed MAC address; `None` means a dynamic one.
    pub static_mac: Option<String>,
}

impl NicSetup {
    /// An adapter that is connected to a switch and has a dynamic address.
    #[must_use]
    pub fn on(switch: &str) -> Self {
        let switch = Some(switch.to_owned());
        Self { name: "Network Adapter".into(), switch, static_mac: None }
    }
}

/// Settings of a cluster group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSetup {
    /// Numeric properties by name, such as `Priority`.
    pub values: Vec<(String, u64)>,
    /// `AntiAffinityClassNames`.
    pub anti_affinity: Vec<String>,
    /// Preferred owners, the most preferred first.
    pub preferred_owners: Vec<String>,
    /// The name of the role, if it is not that of the VM.
    #[serde(default)]
    pub name: Option<String>,
    /// The hosts that are not possible owners.
    #[serde(default)]
    pub excluded_owners: Vec<String>,
    /// `OfflineAction`, if it is not the default.
    #[serde(default)]
    pub offline_action: Option<u32>,
    /// The affinity rules that list the role. They are created as needed.
    #[serde(default)]
    pub affinity_rules: Vec<String>,
    /// The group sets that list the role. They are created as needed.
    #[serde(default)]
    pub group_sets: Vec<String>,
    /// The folder that the role's configuration resource names, if it is that of a lost VM. Read-only.
    #[serde(default)]
    pub stale_folder: Option<PathBuf>,
}

/// Settings of a host; `None` keeps the current value.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct HostSetup {
    /// Its name in the cluster. Its computer name is the first 15 characters, in upper case.
    pub node_name: Option<String>,
    /// Number of logical processors.
    pub processors: Option<u64>,
    /// The memory that it reports.
    pub memory_bytes: Option<u64>,
    /// Names of its switches.
    pub switches: Option<Vec<String>>,
    /// Configuration versions that it supports.
    pub versions: Option<Vec<String>>,
    /// Hosts whose guardian certificates are imported with their private keys.
    pub guardians_of: Vec<String>,
    /// Whether the private keys of guardians can be exported.
    pub exportable_keys: Option<bool>,
}

/// Kinds of migration inside the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationKind {
    /// The memory is copied while the guest runs.
    Live,
    /// The VM is saved, moved and resumed.
    Quick,
}

/// A deterministic write of a guest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GuestWrite {
    /// VM, by name or GUID.
    pub vm: String,
    /// Total number of bytes to write.
    pub bytes: u64,
    /// Seed of the positions and the content.
    pub seed: u64,
    /// Position of the disk in the VM's list; `None` uses all disks.
    pub disk: Option<usize>,
    /// Guest-visible window `(start, length)`; `None` is the whole disk.
    pub window: Option<(u64, u64)>,
    /// Writes contiguously from the start of the window, instead of scattered.
    pub sequential: bool,
    /// Writes only noise, as a guest that encrypts its files does.
    #[serde(default)]
    pub incompressible: bool,
}

impl GuestWrite {
    /// Writes scattered over all disks.
    #[must_use]
    pub fn scattered(vm: &str, bytes: u64, seed: u64) -> Self {
        Self {
            vm: vm.to_owned(),
            bytes,
            seed,
            disk: None,
            window: None,
            sequential: false,
            incompressible: false,
        }
    }

    /// One contiguous write.
    #[must_use]
    pub fn at(vm: &str, disk: usize, offset: u64, bytes: u64, seed: u64) -> Self {
        let window = Some((offset, bytes));
        Self {
            vm: vm.to_owned(),
            bytes,
            seed,
            disk: Some(disk),
            window,
            sequential: true,
            incompressible: false,
        }
    }
}

/// A command to the lab.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    State,
    Configuration,
    CreateVm(CreateVm),
    AddDisk { vm: String, disk: DiskSource },
    RemoveDisk { vm: String, disk: usize },
    ResizeDisk { vm: String, disk: usize, size: u64 },
    ReplaceDisk { vm: String, disk: usize, with: DiskSource },
    StartVm { vm: String },
    StopVm { vm: String },
    PauseVm { vm: String },
    RenameVm { vm: String, name: String },
    DeleteVm { vm: String },
    LoseVm { vm: String },
    SaveVm { vm: String },
    SetUpVm { vm: String, setup: Box<VmSetup> },
    AddToRole { vm: String, resource: RoleResource },
    SetUpHost { host: String, setup: HostSetup },
    SetVss { vm: String, ok: bool },
    ShapeVm { vm: String, shape: Box<VmShape> },
    ShapeHost { host: String, shape: HostShape },
    ShapeCluster { functional_level: u32 },
    ShapeNetworks { networks: Vec<NetworkShape> },
    ShapeCsv { csv: String, fault_state: u32 },
    GuestWrite(GuestWrite),
    GuestCopy { vm: String, image: PathBuf, ranges: Vec<(u64, u64)> },
    GuestRate { vm: String, bytes_per_second: u64, seed: u64 },
    UserCheckpoint { vm: String, name: String },
    ApplyCheckpoint { vm: String, checkpoint: Uuid },
    DeleteCheckpoint { vm: String, checkpoint: Uuid },
    Migrate { vm: String, target: String, kind: MigrationKind },
    MigrateStorage { vm: String, csv: String },
    CrashHost { host: String },
    StartHost { host: String },
    DrainHost { host: String },
    ResumeHost { host: String },
    RestartWmi { host: String },
    ApplyLog { vm: String, bytes: u64, seed: u64 },
    SetCheckpointOnMigration(CheckpointOnMigration),
    TruthList { vm: String },
    Compare { disk_path: PathBuf, checkpoint: Uuid, disk: usize },
    SetFault(Fault),
    ClearFault { fault: u64 },
    ClearFaults,
    LoseRct { vm: String },
    Hold(HoldSpec),
    Release { hold: u64 },
    SetGate(GateSpec),
    ReleaseGate { gate: u64 },
    BytesRead { vm: Option<String>, host: Option<String> },
    CallLog { host: Option<String> },
    Wait { condition: WaitFor, deadline_ms: u64 },
    Shutdown,
}
