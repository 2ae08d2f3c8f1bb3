//! The VMs of a host, the host itself, and how both change. Everything here is read-only.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use outrider_process::network::Subnet;
use outrider_proto::ids::{DiskId, VmGuid};
use outrider_wmi::files::HostFiles;
use tokio::sync::mpsc;

use super::facts::{Format, VmFacts, Volume};
use super::history::ImageFile;
use super::leftovers::VmLeftovers;
use super::{HostFacts, HypervisorError};

/// The power state of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    /// The guest runs.
    Running,
    /// Turned off or shut down.
    Off,
    /// Saved to disk.
    Saved,
    /// Paused in memory.
    Paused,
    /// Between states, or unknown.
    Other,
}

impl Power {
    /// The value for `VmFacts.state`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Off => "off",
            Self::Saved => "saved",
            Self::Paused => "paused",
            Self::Other => "other",
        }
    }
}

/// The role of a VM in Hyper-V Replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReplicaRole {
    /// Not a replica (or the sending side).
    #[default]
    None,
    /// The side that receives changes.
    Replica,
    /// A test failover of a replica.
    TestReplica,
}

/// A VM as this host's hypervisor reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmSeen {
    /// The VM's GUID.
    pub guid: VmGuid,
    /// Display name.
    pub name: String,
    /// Whether it runs.
    pub power: Power,
    /// Replica role.
    pub replica: ReplicaRole,
    /// False for planned VMs.
    pub realized: bool,
    /// Whether the cluster database has a group for it.
    pub clustered: bool,
    /// The owner host according to the cluster database.
    pub cluster_owner: Option<String>,
    /// The name of its group in the cluster database.
    pub cluster_group: Option<String>,
    /// Generation, 1 or 2.
    pub generation: u32,
    /// Configuration version, e.g. "10.0".
    pub version: String,
    /// The VM's disks, as far as they could be read.
    pub disks: Vec<DiskSeen>,
    /// The volumes that hold the files of its disks.
    pub volumes: Vec<String>,
    /// What administrators wrote about it in the hypervisor.
    pub notes: String,
    /// Set if no backup of the VM can be made, whatever its disks are.
    pub held_back: Option<HeldBack>,
    /// What tells a QEMU VM from a clone with its UUID.
    pub images: Option<VmImages>,
}

/// The image files of a running QEMU VM, and what explains why they may be other ones than before.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmImages {
    /// The images that the VM writes to.
    pub top: Vec<ImageFile>,
    /// Their backing files.
    pub backing: Vec<ImageFile>,
    /// Differs for each QEMU process of a host; empty: unknown.
    pub process: String,
    /// The UUID that the VM was started with, if it is held back as a clone.
    pub clone_of: Option<VmGuid>,
    /// Whether the process received the VM by migration.
    pub arrived: bool,
    /// Whether the process is migrating the VM away, or has done so.
    pub leaving: bool,
    /// Whether the images that the VM's last backup on this host read no longer exist.
    pub previous_missing: bool,
}

/// Maximum length of the notes that are reported, characters.
const NOTES: usize = 2_000;

/// Shortens notes to the length that is reported.
pub fn notes(text: &str) -> String {
    text.trim().chars().take(NOTES).collect()
}

impl VmSeen {
    /// The folders of the files of its disks, each once. The path may be one of Windows, on any
    /// machine.
    #[must_use]
    pub fn folders(&self) -> Vec<String> {
        let files = self.disks.iter().filter(|disk| disk.format != Format::Device);
        let folder = |disk: &DiskSeen| {
            let end = disk.path.rfind(['/', '\\'])?;
            Some(disk.path[..end].to_owned())
        };
        let folders: BTreeSet<String> = files.filter_map(folder).collect();
        folders.into_iter().collect()
    }
}

/// Why no backup of a VM can be made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldBack {
    /// The reason, and after a semicolon what to do.
    pub why: String,
    /// Whether the VM has the identity of another one.
    pub is_copy: bool,
}

/// A disk of a VM's active settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskSeen {
    /// VirtualDiskId, if the hypervisor reports it.
    pub disk_id: Option<DiskId>,
    /// Size in bytes; 0 when unknown.
    pub size: u64,
    /// Stable last part of the settings' InstanceID.
    pub slot: String,
    /// Path of the file, or of the device for a pass-through disk.
    pub path: String,
    /// Format of the file.
    pub format: Format,
    /// Why the disk cannot be part of a checkpoint; `None` when it can.
    pub uncapturable: Option<&'static str>,
}

/// The inventory of this host and its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// VMs of this host.
    pub vms: Vec<VmSeen>,
    /// Cluster members that are up.
    pub nodes_up: Vec<String>,
    /// Cluster members that are down.
    pub nodes_down: Vec<String>,
}

/// A change that the hypervisor reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A VM appeared or changed.
    Seen(Box<VmSeen>),
    /// A VM is no longer on this host in this role.
    Gone(VmGuid, ReplicaRole),
    /// The cluster database names another owner.
    Owner(VmGuid, String),
    /// A cluster member went up or down.
    Host {
        /// Its name.
        host: String,
        /// Whether the member is up.
        up: bool,
    },
    /// Events were lost: a full inventory is needed.
    Lost,
}

/// The operation of a VM whose disks are being copied from a recovery point. Hyper-V has no such
/// number.
pub const FILLING: u64 = 1;

/// The state of a VM that decides whether a checkpoint can be taken now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmState {
    /// The VM.
    pub vm: VmSeen,
    /// First operational status: 2 fine, 11 busy.
    pub health: u64,
    /// Second operational status: the current operation.
    pub operation: u64,
    /// Further facts about the VM.
    pub facts: VmFacts,
    /// The volumes of its disks.
    pub volumes: Vec<Volume>,
}

impl VmState {
    /// Whether the hypervisor is busy with a request for this VM.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.health == 11
    }

    /// Whether it is being moved right now.
    #[must_use]
    pub fn is_migrating(&self) -> bool {
        // 32774 on the source, 32780 on the target.
        matches!(self.operation, 32774 | 32780)
    }

    /// Whether its storage is being moved.
    #[must_use]
    pub fn is_moving_storage(&self) -> bool {
        matches!(self.operation, 32778 | 32779)
    }

    /// Whether the hypervisor reports it as critical.
    #[must_use]
    pub fn is_critical(&self) -> bool {
        matches!(self.operation, 32782 | 32795)
    }

    /// Whether a checkpoint is being merged.
    #[must_use]
    pub fn is_merging(&self) -> bool {
        self.operation == 32772
    }
}

/// The answer to [`HostView::search`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Found {
    /// The VMs that were found.
    pub vms: Vec<VmGuid>,
    /// All members of the cluster, up or down; empty on a stand-alone host.
    pub cluster_hosts: Vec<String>,
}

/// Read access to a host, its VMs and its cluster.
#[async_trait]
pub trait HostView: Send + Sync + 'static {
    /// The hypervisor's name in messages ("hyperv").
    fn kind(&self) -> &'static str;

    /// Opens source files of this host.
    fn files(&self) -> Arc<dyn HostFiles>;

    /// When this host was started, Unix milliseconds. `None` for hypervisors whose change tracking
    /// itself detects what it lost in a crash.
    async fn host_started(&self) -> Result<Option<u64>, HypervisorError> {
        Ok(None)
    }

    /// Learns from the coordinators which images the original has, of VMs that share this GUID.
    async fn set_original(&self, _vm: VmGuid, _images: Vec<PathBuf>) {}

    /// Lists all VMs and cluster members.
    async fn inventory(&self) -> Result<Inventory, HypervisorError>;

    /// Changes from now on. The channel is bounded and closes when the hypervisor becomes
    /// unreachable.
    async fn watch(&self) -> Result<mpsc::Receiver<Change>, HypervisorError>;

    /// Leftovers of backups on this host, of all products; VMs without any are omitted. Read-only.
    async fn leftovers(&self) -> Result<Vec<VmLeftovers>, HypervisorError>;

    /// Which of these VMs exist in any form on this host or in the cluster's database as this host
    /// reads it: realized, being migrated here, or as settings alone. `None` when the hypervisor
    /// cannot be certain, for example because it does not list VMs that are off.
    async fn search(&self, _vms: &[VmGuid]) -> Result<Option<Found>, HypervisorError> {
        Ok(None)
    }

    /// One VM's state.
    async fn vm(&self, vm: VmGuid) -> Result<VmState, HypervisorError>;

    /// Networks that the cluster reserves for itself; backups do not use them.
    async fn cluster_only_networks(&self) -> Result<Vec<Subnet>, HypervisorError> {
        Ok(Vec::new())
    }

    /// Folders that VMs may be restored to, with the free bytes of each.
    async fn storage_roots(&self) -> Result<Vec<(PathBuf, u64)>, HypervisorError>;

    /// Facts about this host that a restore checks before it writes. An empty answer is allowed and
    /// blocks no restore.
    async fn host_facts(&self) -> Result<HostFacts, HypervisorError> {
        Ok(HostFacts::default())
    }

    /// The host that runs the VM with this GUID, according to the cluster; `None` when no host of
    /// the cluster does.
    async fn owner_of(&self, _vm: VmGuid) -> Result<Option<String>, HypervisorError> {
        Ok(None)
    }
}
