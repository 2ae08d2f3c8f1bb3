//! Requests and results of a restore: the VM to define, the host it has to fit, and the VM to
//! replace.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use outrider_proto::ids::{DiskId, VmGuid};
use outrider_proto::manifest::{ClusterGroup, Guardian, Machine, Switch};
use serde::{Deserialize, Serialize};

use crate::DiskKey;
use crate::cluster_role::RoleSettings;
use crate::requirements::PointConfig;

/// A VM to be defined from restored files. A restore records it, so the names of its fields are a format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NewVm {
    /// The configuration file that defines the VM.
    pub definition: PathBuf,
    /// The configuration files of the recovery point, for checks before they are written.
    #[serde(skip)]
    pub config: PointConfig,
    /// The properties that the VM had at the recovery point, whichever hypervisor ran it.
    pub machine: Machine,
    /// The slots of the disks whose logical sectors have 4,096 bytes.
    pub disks_with_4k_sectors: Vec<String>,
    /// Folder with the files of the VM.
    pub folder: PathBuf,
    /// Its other folders, and each disk file that lies in a folder which is not the VM's own.
    pub other_folders: Vec<PathBuf>,
    /// Display name.
    pub name: String,
    /// Whether to keep the GUID of the definition.
    pub keep_guid: bool,
    /// Whether it is its original although its GUID is new.
    pub is_successor: bool,
    /// Whether it runs in the original's place under a new GUID, and so keeps its addresses and its autostart.
    pub takes_over: bool,
    /// The VM that was backed up; `None` if the VM is defined from its own files.
    pub original: Option<OriginalVm>,
    /// The realm in which that VM ran.
    pub original_realm: String,
    /// The VM of this host that it replaces.
    pub replaces: Option<VmGuid>,
    /// Disk files by slot.
    pub disks: Vec<(String, PathBuf)>,
    /// The keys of those of `disks` that are encrypted, by slot.
    #[serde(skip)]
    pub disk_keys: BTreeMap<String, DiskKey>,
    /// The parents of those of `disks` that are overlays, by slot. A parent has its overlay's key.
    #[serde(skip)]
    pub disk_parents: BTreeMap<String, PathBuf>,
    /// For each of `disks` that was renamed, the path under which it was written.
    pub written_as: BTreeMap<PathBuf, PathBuf>,
    /// The disks that it takes from the VM that it replaces, instead of those that the definition has
    /// besides `disks`; with `from_own_files`, its own such disks. `None` if no VM was removed for it.
    pub shared_disks: Option<Vec<SharedDisk>>,
    /// [`VmToReplace::starts_with_host`] of the VM that it replaces.
    pub starts_with_host: Option<bool>,
    /// Whether the VM is defined again from its own files. Disks of the definition that are not in
    /// `disks` then stay as they are.
    pub from_own_files: bool,
    /// Whether to make the VM highly available.
    pub clustered: bool,
    /// Whether its disks are exported by this host. It cannot run elsewhere then, so it is not made highly
    /// available yet.
    pub exported: bool,
    /// The properties of its former cluster group.
    pub group: Option<ClusterGroup>,
    /// The other settings of the cluster role that its own role succeeds.
    pub role: RoleSettings,
    /// Whether the restore leaves it off. The cluster must then not start it either.
    pub stays_off: bool,
    /// How its network adapters are connected.
    pub networks: NetworkMapping,
    /// The isolated network that all its adapters get instead. They keep their addresses.
    pub test_network: Option<String>,
    /// The key protector that opens its TPM state, if that is newer than its definition.
    pub key_protector: Option<Vec<u8>>,
    /// Whether to discard a saved state.
    pub discard_saved_state: bool,
    /// Folder with the definitions of its checkpoints, if they are restored.
    pub checkpoints: Option<PathBuf>,
    /// Its checkpoints, if they are restored.
    #[serde(skip)]
    pub restored_checkpoints: Vec<RestoredCheckpoint>,
}

impl NewVm {
    /// All folders that belong to the VM.
    pub fn folders(&self) -> impl Iterator<Item = &PathBuf> {
        std::iter::once(&self.folder).chain(&self.other_folders)
    }

    /// Whether it is its original again, with all of that one's devices.
    #[must_use]
    pub fn is_same_vm(&self) -> bool {
        self.keep_guid || self.is_successor
    }

    /// Whether it has the MAC addresses of its original.
    #[must_use]
    pub fn keeps_addresses(&self) -> bool {
        self.is_same_vm() || self.takes_over
    }

    /// Whether it has the GUID of an original that remains on another host.
    #[must_use]
    pub fn is_duplicate(&self) -> bool {
        self.original.is_some_and(|original| original.is_duplicated)
    }

    /// Whether a file lies in one of its folders, so that the restore provides it.
    #[must_use]
    pub fn owns(&self, file: &Path) -> bool {
        self.folders().any(|folder| file.starts_with(folder))
    }

    /// The path under which a disk was written. Its extension shows the format, unlike that of `web.img`.
    #[must_use]
    pub fn written_path<'a>(&'a self, disk: &'a Path) -> &'a Path {
        self.written_as.get(disk).map_or(disk, PathBuf::as_path)
    }
}

/// A disk that no recovery point holds, such as a shared or a pass-through disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedDisk {
    /// Slot that it is attached to.
    pub slot: String,
    /// Its file or device.
    pub path: String,
    /// All else that its backend needs to attach it to another VM, in a form of the backend's choice.
    pub settings: String,
}

/// The VM that a recovery point was taken of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalVm {
    /// Its GUID.
    pub guid: VmGuid,
    /// Whether it ran on the host of this restore.
    pub ran_here: bool,
    /// Whether the coordinators know that it runs, or that another VM runs in its place.
    pub is_running: bool,
    /// Whether it remains on another host, although the restored VM gets its GUID.
    pub is_duplicated: bool,
}

/// A checkpoint that is restored with its VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoredCheckpoint {
    /// Its GUID. If the VM gets a new GUID, the hypervisor may give the checkpoint another one,
    /// too.
    pub id: uuid::Uuid,
    /// Its display name.
    pub name: String,
    /// Disk files by slot.
    pub disks: Vec<(String, PathBuf)>,
}

/// How the network adapters of a restored VM are connected. A switch without a choice here is
/// looked up by GUID, then by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkMapping {
    /// Pairs of a switch of the recovery point and a switch of this host, each by name or GUID.
    pub choices: Vec<(String, String)>,
    /// Whether to leave all adapters disconnected.
    pub disconnect: bool,
}

/// A VM that was defined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefinedVm {
    /// Its GUID.
    pub vm: VmGuid,
    /// Changes that were needed so that the VM can start, one sentence each.
    pub adjustments: Vec<String>,
}

/// Facts about a host that a restore needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostFacts {
    /// The host's name; empty when unknown.
    pub host: String,
    /// Supported configuration versions; empty when unknown.
    pub versions: Vec<String>,
    /// Its virtual switches.
    pub switches: Vec<Switch>,
    /// Whether the names of switches compare as on Windows.
    pub ignores_case: bool,
    /// Guardians whose keys the host has; `None` when unknown.
    pub guardians: Option<Vec<Guardian>>,
}

/// The properties of a VM that was prepared for replacement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmToReplace {
    /// Configuration files that define the VM; removing its definition deletes them.
    pub config: Vec<PathBuf>,
    /// Whether the VM was running before.
    pub was_running: bool,
    /// Whether it starts with its host, if the hypervisor keeps that outside its definition.
    pub starts_with_host: Option<bool>,
    /// Its disks.
    pub disks: Vec<DiskToReplace>,
    /// Its display name.
    pub name: String,
    /// Its cluster group.
    pub group: Option<ClusterGroup>,
    /// The other settings of its cluster role.
    pub role: RoleSettings,
    /// The names of the checkpoints that administrators made. They end with the VM.
    pub checkpoints: Vec<String>,
    /// For each disk that writes to a checkpoint's file: that file, followed by its parents down to the
    /// disk's own file. The hypervisor may merge them when the VM is removed.
    pub chains: Vec<Vec<PathBuf>>,
}

/// A disk of a VM that was prepared for replacement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskToReplace {
    /// Slot that it is attached to.
    pub slot: String,
    /// Path of its file.
    pub file: PathBuf,
    /// Its VirtualDiskId, if the hypervisor reports it.
    pub id: Option<DiskId>,
}
