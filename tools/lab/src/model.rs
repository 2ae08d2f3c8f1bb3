//! The data model of the simulated cluster.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_wmi::Object;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::config::{CheckpointOnMigration, CsvConfig};
use crate::control::{CallRecord, FaultKind, FileBytes, TruthRecord};
use crate::error::LabError;
use crate::faults::{ActiveFault, Hold};
use crate::gate::{Gate, OpenFile};
use crate::initiator::{HostDisk, Initiator};
use crate::shape::{ClusterShape, Device, Shape};
use crate::vm::disks::VmIo;
use crate::vm::guest::SeededRng;
use crate::vm::hardware::{GroupSettings, Hardware, HostResources};
use crate::wmi::jobs::Job;

/// Everything that queries can return.
pub(crate) struct State {
    pub(crate) realm: String,
    pub(crate) hosts: BTreeMap<String, Host>,
    pub(crate) csvs: Vec<CsvConfig>,
    pub(crate) vms: BTreeMap<Uuid, Vm>,
    /// Planned VMs of imports. Planned VMs of migrations are derived from the VM that moves.
    pub(crate) planned: BTreeMap<Uuid, Vm>,
    /// VMs that no longer exist, and whose failed roles remain in the cluster.
    pub(crate) roles_without_vm: BTreeMap<Uuid, Vm>,
    /// Names of the affinity rules. Their members are recorded with the roles.
    pub(crate) affinity_rules: BTreeSet<String>,
    /// Names of the group sets, likewise.
    pub(crate) group_sets: BTreeSet<String>,
    pub(crate) jobs: BTreeMap<Uuid, Job>,
    pub(crate) checkpoint_on_migration: CheckpointOnMigration,
    pub(crate) faults: Vec<ActiveFault>,
    pub(crate) holds: Vec<Hold>,
    pub(crate) gates: Vec<Gate>,
    pub(crate) open_files: BTreeMap<u64, OpenFile>,
    /// Open files whose reader waits for a paused CSV, with the name of that CSV.
    pub(crate) paused_reads: BTreeMap<u64, String>,
    pub(crate) bytes_read: BTreeMap<(String, PathBuf), FileBytes>,
    pub(crate) calls: VecDeque<CallRecord>,
    pub(crate) truth: Vec<TruthRecord>,
    pub(crate) rng: SeededRng,
    pub(crate) counter: u64,
    pub(crate) outbox: Vec<Event>,
    pub(crate) shape: ClusterShape,
    pub(crate) strict: bool,
    /// The VM accounts in the ACL of each folder, each with the folder's creation time.
    pub(crate) acls: BTreeMap<PathBuf, Vec<(Uuid, Option<std::time::SystemTime>)>>,
}

/// A change that subscribers are notified of.
#[derive(Debug, Clone)]
pub(crate) struct Event {
    /// The host whose provider raises the event. `None` means the cluster, whose events reach all
    /// hosts.
    pub(crate) host: Option<String>,
    pub(crate) kind: &'static str,
    pub(crate) target: Object,
    pub(crate) previous: Option<Object>,
}

pub(crate) const CREATED: &str = "__InstanceCreationEvent";
pub(crate) const MODIFIED: &str = "__InstanceModificationEvent";
pub(crate) const DELETED: &str = "__InstanceDeletionEvent";

/// A hypervisor host.
pub(crate) struct Host {
    pub(crate) up: bool,
    pub(crate) paused: bool,
    /// NodeDrainStatus while it is paused: 1 in progress, 2 completed, 3 failed.
    pub(crate) drain_status: u32,
    /// Start time in Unix seconds.
    pub(crate) started: u64,
    pub(crate) connections: usize,
    pub(crate) cluster_queries: u64,
    pub(crate) load: Arc<ProviderLoad>,
    /// Cancelled when the host crashes, which ends all connections of its agent.
    pub(crate) life: CancellationToken,
    /// Cancelled when the host's WMI service restarts, which ends the agent's WMI connections. Open
    /// files stay open.
    pub(crate) wmi: CancellationToken,
    /// Switches, versions, guardians.
    pub(crate) resources: HostResources,
    pub(crate) initiator: Initiator,
}

/// What a host's providers have answered. Counted without a change of the state, which would wake all
/// waiters.
#[derive(Debug, Default)]
pub(crate) struct ProviderLoad {
    pub(crate) requests: std::sync::atomic::AtomicU64,
    pub(crate) listed_objects: std::sync::atomic::AtomicU64,
}

/// A VM's power.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Power {
    Running,
    Off,
    Saved,
    Paused,
}

impl Power {
    pub(crate) fn enabled_state(self) -> u16 {
        match self {
            Self::Running => 2,
            Self::Off => 3,
            Self::Saved => 6,
            Self::Paused => 9,
        }
    }

    /// Whether the worker process holds the leaf files open.
    pub(crate) fn holds_disks(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }
}

/// What a VM is busy with, for the second OperationalStatus.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Busy {
    CreatingCheckpoint = 32768,
    ApplyingCheckpoint = 32769,
    DeletingCheckpoint = 32770,
    BackingUp = 32776,
    Modifying = 32777,
    MovingStorage = 32778,
}

/// The state of a migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Migration {
    pub(crate) target: String,
    /// False while the migration is queued. Until then, nothing is visible on the target.
    pub(crate) planned: bool,
}

/// A virtual machine.
pub(crate) struct Vm {
    pub(crate) id: Uuid,
    pub(crate) name: String,
    pub(crate) generation: u8,
    pub(crate) version: String,
    /// The host on which it is realized or planned.
    pub(crate) host: String,
    /// Owner node of its cluster group; `None` when not clustered.
    pub(crate) owner: Option<String>,
    /// Host and owner before its last migration. Reads that lag behind events still return these.
    pub(crate) before: PreviousLocation,
    pub(crate) power: Power,
    pub(crate) busy: Option<Busy>,
    pub(crate) migration: Option<Migration>,
    pub(crate) disks: Vec<Disk>,
    pub(crate) checkpoints: Vec<Checkpoint>,
    pub(crate) last_applied: Option<Uuid>,
    /// How often its VM generation ID has changed since it was created or imported.
    pub(crate) generation_changes: u32,
    /// The checkpoint from which it continues: the newest, or the one that was applied.
    pub(crate) current: Option<Uuid>,
    pub(crate) reference_points: Vec<ReferencePoint>,
    pub(crate) merges: Vec<Merge>,
    /// Whether an export without storage has paused its merges.
    pub(crate) merges_paused: bool,
    /// Its folder, with configuration files in `Virtual Machines` and `Snapshots`.
    pub(crate) folder: PathBuf,
    pub(crate) created: u64,
    /// Whether the guest's VSS integration answers.
    pub(crate) vss: bool,
    /// Further properties that WMI reports.
    pub(crate) shape: Shape,
    pub(crate) steady: Option<SteadyGuest>,
    /// Adapters, drives, TPM, folders.
    pub(crate) hardware: Hardware,
    /// Whether its account may open its files.
    pub(crate) rights: bool,
    /// AutomaticStartupAction.
    pub(crate) start_action: u64,
    /// Settings of its cluster group, while it has one.
    pub(crate) group: GroupSettings,
    /// Number of unexpected stops that the cluster saw.
    pub(crate) cluster_failures: u32,
    /// The disk content. It is locked only on threads that may block, and never while the state is
    /// locked.
    pub(crate) io: Arc<Mutex<VmIo>>,
}

/// The location of a VM before its last migration.
#[derive(Debug, Clone, Default)]
pub(crate) struct PreviousLocation {
    pub(crate) host: Option<String>,
    pub(crate) owner: Option<String>,
}

/// A guest that writes continuously.
#[derive(Debug, Clone, Default)]
pub(crate) struct SteadyGuest {
    /// Cancelled to stop it after the current write.
    pub(crate) stop: CancellationToken,
    /// Cancelled when it has stopped.
    pub(crate) stopped: CancellationToken,
}

/// A disk slot of a VM.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    pub(crate) id: Uuid,
    pub(crate) location: u32,
    /// Files of the disk, base first and leaf last; empty for a disk that checkpoints cannot hold.
    pub(crate) chain: Vec<PathBuf>,
    /// The kind of such a disk, unless it is a pass-through disk.
    pub(crate) device: Option<Device>,
    pub(crate) size: u64,
    pub(crate) disk_id: Uuid,
}

impl Disk {
    pub(crate) fn is_virtual(&self) -> bool {
        !self.chain.is_empty()
    }

    /// The size of a disk that the guest can write to, otherwise zero.
    pub(crate) fn writable(&self) -> u64 {
        if self.is_virtual() || matches!(self.device, Some(Device::OfHost(_))) {
            self.size
        } else {
            0
        }
    }

    pub(crate) fn leaf(&self) -> Option<&Path> {
        self.chain.last().map(PathBuf::as_path)
    }
}

/// A checkpoint.
#[derive(Debug, Clone)]
pub(crate) struct Checkpoint {
    pub(crate) id: Uuid,
    pub(crate) name: String,
    pub(crate) recovery: bool,
    pub(crate) consistency: u8,
    pub(crate) created: u64,
    pub(crate) disks: Vec<FrozenDisk>,
    pub(crate) parent: Option<Uuid>,
    pub(crate) notes: String,
    /// Whether it has a saved state.
    pub(crate) saved: bool,
    /// Hardware of the VM at the checkpoint, besides disks.
    pub(crate) hardware: Hardware,
    /// For a planned VM: the GUID in the names of its files.
    pub(crate) file_id: Uuid,
    /// For a planned VM: whether its definition file is missing.
    pub(crate) missing: bool,
}

/// A disk in the state in which a checkpoint froze it.
#[derive(Debug, Clone)]
pub(crate) struct FrozenDisk {
    /// Slot.
    pub(crate) disk: Uuid,
    /// Its position at the controller, because the VM itself may no longer have the disk.
    pub(crate) location: u32,
    /// The frozen file; its parents are frozen, too.
    pub(crate) path: PathBuf,
    /// The file and its parents, base first.
    pub(crate) chain: Vec<PathBuf>,
    /// The change tracking mark of the checkpoint; only recovery checkpoints have one.
    pub(crate) mark: Option<String>,
}

/// A reference point.
#[derive(Debug, Clone)]
pub(crate) struct ReferencePoint {
    pub(crate) id: Uuid,
    pub(crate) consistency: u8,
    pub(crate) marks: Vec<(Uuid, String)>,
}

/// A pending merge: the child file that a checkpoint created is merged back into the file that it
/// froze.
#[derive(Debug, Clone)]
pub(crate) struct Merge {
    pub(crate) id: u64,
    pub(crate) frozen: Vec<(Uuid, PathBuf)>,
    pub(crate) waits: Option<String>,
}

impl Vm {
    pub(crate) fn guid(&self) -> String {
        guid(self.id)
    }

    pub(crate) fn recovery_checkpoint(&self) -> Option<&Checkpoint> {
        self.checkpoints.iter().find(|c| c.recovery)
    }

    pub(crate) fn disk(&self, id: Uuid) -> Option<&Disk> {
        self.disks.iter().find(|d| d.id == id)
    }

    /// Every chain of a disk: its current one, and those that checkpoints froze.
    pub(crate) fn chains(&self, disk: Uuid) -> impl Iterator<Item = &Vec<PathBuf>> {
        let frozen = self.checkpoints.iter().flat_map(|c| &c.disks);
        let frozen = frozen.filter(move |f| f.disk == disk).map(|f| &f.chain);
        self.disk(disk).map(|d| &d.chain).into_iter().chain(frozen)
    }

    /// The child files of a disk's file.
    pub(crate) fn children_of(&self, disk: Uuid, parent: &Path) -> Vec<&Path> {
        let mut children: Vec<&Path> = self
            .chains(disk)
            .flat_map(|chain| chain.iter().zip(chain.iter().skip(1)))
            .filter(|(p, _)| *p == parent)
            .map(|(_, child)| child.as_path())
            .collect();
        children.sort();
        children.dedup();
        children
    }

    /// Whether a checkpoint freezes this file.
    pub(crate) fn is_frozen(&self, disk: Uuid, path: &Path) -> bool {
        self.checkpoints.iter().flat_map(|c| &c.disks).any(|f| f.disk == disk && f.path == path)
    }

    /// Whether a pending merge reads or writes this file.
    pub(crate) fn merging(&self, path: &Path) -> bool {
        self.merges
            .iter()
            .flat_map(|m| &m.frozen)
            .any(|(disk, frozen)| frozen == path || self.children_of(*disk, frozen).contains(&path))
    }

    /// Whether the hypervisor is writing to this file.
    pub(crate) fn writes(&self, path: &Path) -> bool {
        self.power.holds_disks() && self.disks.iter().any(|d| d.leaf() == Some(path))
    }

    /// The two OperationalStatus values.
    pub(crate) fn operational_status(&self) -> [u16; 2] {
        if self.migration.as_ref().is_some_and(|m| m.planned) {
            [11, 32774]
        } else if let Some(busy) = self.busy {
            [11, busy as u16]
        } else if !self.merges.is_empty() {
            [11, 32772]
        } else {
            [2, 2]
        }
    }
}

/// A GUID in the form that Hyper-V uses.
pub(crate) fn guid(id: Uuid) -> String {
    id.hyphenated().to_string().to_ascii_uppercase()
}

impl State {
    pub(crate) fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// A new GUID that depends on the lab's seed.
    pub(crate) fn new_guid(&mut self) -> Uuid {
        self.rng.guid()
    }

    /// A realized VM by GUID or by name.
    pub(crate) fn find_vm(&self, name: &str) -> Result<&Vm, LabError> {
        if let Ok(id) = name.parse::<Uuid>()
            && let Some(vm) = self.vms.get(&id)
        {
            return Ok(vm);
        }
        let mut named = self.vms.values().filter(|v| v.name == name);
        match (named.next(), named.next()) {
            (Some(vm), None) => Ok(vm),
            (Some(_), Some(_)) => {
                Err(LabError::refused(name, 1, "several VMs have this name; use the GUID"))
            }
            (None, _) => Err(LabError::unknown("VM", name)),
        }
    }

    /// The VMs that have a cluster role, including those of which only the role is left.
    pub(crate) fn roles(&self) -> impl Iterator<Item = &Vm> {
        self.vms.values().chain(self.roles_without_vm.values()).filter(|vm| vm.owner.is_some())
    }

    /// The VM that has the settings of this VM's role: itself, unless it has joined another role.
    pub(crate) fn role_holder<'a>(&'a self, vm: &'a Vm) -> &'a Vm {
        let joined = vm.group.joined.and_then(|id| self.roles().find(|holder| holder.id == id));
        joined.unwrap_or(vm)
    }

    /// The VMs in the role of `holder`, including itself.
    pub(crate) fn role_members(&self, holder: Uuid) -> impl Iterator<Item = &Vm> {
        self.roles().filter(move |vm| vm.group.joined.unwrap_or(vm.id) == holder)
    }

    pub(crate) fn vm(&self, id: Uuid) -> Result<&Vm, LabError> {
        self.vms.get(&id).ok_or_else(|| LabError::unknown("VM", id))
    }

    pub(crate) fn vm_mut(&mut self, id: Uuid) -> Result<&mut Vm, LabError> {
        self.vms.get_mut(&id).ok_or_else(|| LabError::unknown("VM", id))
    }

    pub(crate) fn host_mut(&mut self, name: &str) -> Result<&mut Host, LabError> {
        self.hosts.get_mut(name).ok_or_else(|| LabError::unknown("host", name))
    }

    pub(crate) fn host_disk(&self, host: &str, number: u64) -> Option<&HostDisk> {
        self.hosts.get(host)?.initiator.disks.get(&number)
    }

    /// The VM that a file belongs to, found by its chains, checkpoints and folder.
    pub(crate) fn vm_of_file(&self, path: &Path) -> Option<&Vm> {
        let all = || self.vms.values().chain(self.planned.values());
        all()
            .find(|vm| vm.disks.iter().any(|d| d.chain.iter().any(|p| p == path)))
            .or_else(|| all().find(|vm| path.starts_with(&vm.folder)))
    }

    /// The host on which queries currently return a VM.
    pub(crate) fn shown_on<'a>(&self, vm: &'a Vm) -> &'a str {
        let before = vm.before.host.as_deref();
        let late = || self.has_fault(Some(vm.id), None, |k| *k == FaultKind::LateReads);
        before.filter(|_| late()).unwrap_or(&vm.host)
    }

    /// The owner of a VM's group that queries of the cluster's database currently return.
    pub(crate) fn shown_owner<'a>(&self, vm: &'a Vm) -> Option<&'a str> {
        let before = vm.before.owner.as_deref();
        let late = || self.has_fault(Some(vm.id), None, |k| *k == FaultKind::LateClusterReads);
        before.filter(|_| late()).or(vm.owner.as_deref())
    }

    pub(crate) fn notify(
        &mut self,
        host: Option<&str>,
        kind: &'static str,
        target: Object,
        previous: Option<Object>,
    ) {
        self.outbox.push(Event { host: host.map(str::to_owned), kind, target, previous });
    }
}
