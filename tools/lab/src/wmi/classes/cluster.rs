//! `root\MSCluster`.

use std::path::Path;

use outrider_wmi::{Object, Value};
use uuid::Uuid;

use super::filter::VmFilter;
use crate::model::{Host, Power, State, Vm, guid};
use crate::wmi::wql::path_of;

/// For [`derived`]: the resources of a VM and of its configuration.
const RESOURCE_SALTS: [u128; 2] = [2, 3];
/// For [`derived`]: the first cluster disk of its role.
const FIRST_DISK_SALT: u128 = 4;
const RESOURCE_ONLINE: u32 = 2;
/// The states of a role whose VM is gone.
const GROUP_FAILED: u32 = 2;
const RESOURCE_FAILED: u32 = 4;

/// The hosts as they appear in the cluster database.
pub(crate) fn nodes(state: &State) -> Vec<Object> {
    let numbered = (1_u32..).zip(&state.hosts);
    let node = |(id, (name, host)): (u32, (&String, &Host))| {
        let up_down_paused = match (host.up, host.paused) {
            (false, _) => 1_u32,
            (true, true) => 2,
            (true, false) => 0,
        };
        keyed("MSCluster_Node", state.node_name(name))
            .with("Id", id.to_string())
            .with("State", up_down_paused)
            .with("StatusInformation", state.shape.node_status(name))
            .with(
                "NodeDrainStatus",
                state.shape.drain_status(name).unwrap_or(if host.paused {
                    host.drain_status
                } else {
                    0
                }),
            )
            .with("BuildNumber", state.shape.build(name))
    };
    numbered.map(node).collect()
}

/// The volume path of a shared volume. Its partition is identified by this path, because it has no
/// drive letter.
fn volume_path(csv: &str) -> String {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&blake3::hash(csv.as_bytes()).as_bytes()[..16]);
    format!(r"\\?\Volume{{{}}}", Uuid::from_bytes(bytes))
}

pub(super) fn instances(state: &State, class: &str, filter: &VmFilter) -> Option<Vec<Object>> {
    let groups = || state.roles().filter(|vm| filter.admits(vm));
    let as_read = |object: Object, vm: &Vm| match state.shown_owner(vm) {
        Some(owner) => object.with("OwnerNode", state.owner_name(owner)),
        None => object,
    };
    Some(match class.to_ascii_lowercase().as_str() {
        "mscluster_cluster" => vec![cluster(state)],
        "mscluster_node" => nodes(state),
        "mscluster_resourcegroup" => groups()
            .filter(|vm| vm.group.joined.is_none())
            .map(|vm| as_read(group(state, vm), vm))
            .collect(),
        "mscluster_resource" => groups()
            .flat_map(|vm| {
                resources(state, vm).into_iter().map(move |resource| as_read(resource, vm))
            })
            .collect(),
        "mscluster_affinityrule" => {
            let rule = |name: &String| {
                let members = state.roles().filter(|vm| vm.group.affinity_rules.contains(name));
                keyed("MSCluster_AffinityRule", name)
                    .with("Groups", members.map(|vm| group_name(state, vm)).collect::<Vec<_>>())
            };
            state.affinity_rules.iter().map(rule).collect()
        }
        "mscluster_groupset" => {
            let set = |name: &String| {
                let members = state.roles().filter(|vm| vm.group.group_sets.contains(name));
                keyed("MSCluster_GroupSet", name)
                    .with("GroupNames", members.map(|vm| group_name(state, vm)).collect::<Vec<_>>())
            };
            state.group_sets.iter().map(set).collect()
        }
        "mscluster_clustersharedvolume" => state
            .csvs
            .iter()
            .map(|csv| {
                let path = csv.path.display().to_string();
                keyed("MSCluster_ClusterSharedVolume", &path)
                    .with("VolumeName", format!("{}\\", volume_path(&csv.name)))
                    .with("FaultState", state.shape.csvs.get(&csv.name).copied().unwrap_or(0))
                    .with("BackupState", 0_u32)
                    .with("VolumeOffset", 0_u64)
            })
            .collect(),
        "mscluster_network" => state
            .shape
            .networks
            .iter()
            .map(|network| {
                keyed("MSCluster_Network", &network.name)
                    .with("Role", network.role)
                    .with("Address", network.address.to_string())
                    .with("IPv4Addresses", vec![network.address.to_string()])
                    .with("IPv4PrefixLengths", vec![network.prefix.to_string()])
                    .with("State", 3_u32)
            })
            .collect(),
        "mscluster_diskpartition" => state
            .csvs
            .iter()
            .map(|csv| {
                let (free, total) = space(state, &csv.name, &csv.path);
                let path = volume_path(&csv.name);
                Object::new(
                    "MSCluster_DiskPartition",
                    path_of("MSCluster_DiskPartition", &[("Path", &path)]),
                )
                .with("Path", path)
                .with("VolumeLabel", csv.name.as_str())
                .with("FileSystem", "CSVFS")
                .with("FreeSpace", free >> 20)
                .with("TotalSize", total >> 20)
            })
            .collect(),
        _ => return None,
    })
}

pub(super) fn associated(state: &State, source: &Object, assoc: &str) -> Vec<Object> {
    let is = |name: &str| assoc.is_empty() || assoc.eq_ignore_ascii_case(name);
    let clustered = || state.roles();
    match source.class.as_str() {
        "MSCluster_ResourceGroup" if is("MSCluster_ResourceGroupToResource") => clustered()
            .filter(|vm| source.str("Id") == Some(&derived(state.role_holder(vm).id, 1)))
            .flat_map(|vm| resources(state, vm))
            .collect(),
        "MSCluster_Resource" if is("MSCluster_ResourceGroupToResource") => clustered()
            .filter(|vm| {
                RESOURCE_SALTS.iter().any(|s| source.str("Id") == Some(&derived(vm.id, *s)))
            })
            .map(|vm| group(state, vm))
            .collect(),
        "MSCluster_Node" if is("MSCluster_NodeToActiveGroup") => clustered()
            .filter(|vm| vm.group.joined.is_none())
            .filter(|vm| vm.owner.as_deref().map(|it| state.node_name(it)) == source.str("Name"))
            .map(|vm| group(state, vm))
            .collect(),
        _ => Vec::new(),
    }
}

/// The group and resource objects of a clustered VM, for events.
pub(crate) fn group_objects(state: &State, id: Uuid) -> Vec<Object> {
    match state.roles_without_vm.get(&id).or_else(|| state.vms.get(&id)) {
        Some(vm) if vm.owner.is_some() => {
            let mut all = vec![group(state, vm)];
            all.extend(resources(state, vm));
            all
        }
        _ => Vec::new(),
    }
}

fn keyed(class: &str, name: &str) -> Object {
    Object::new(class, path_of(class, &[("Name", name)])).with("Name", name)
}

fn cluster(state: &State) -> Object {
    keyed("MSCluster_Cluster", &state.realm)
        .with("ClusterFunctionalLevel", state.shape.functional_level)
        .with("ClusterUpgradeVersion", 8_u32)
        .with("BackupInProgress", 0_u32)
}

/// Derives the ids of a VM's cluster objects from the VM's own id, so that they stay the same as
/// long as the VM exists.
fn derived(vm: Uuid, salt: u128) -> String {
    Uuid::from_u128(vm.as_u128() ^ salt).hyphenated().to_string()
}

/// Group names are unique in a cluster: a second VM with the same name gets a number.
pub(crate) fn group_name(state: &State, vm: &Vm) -> String {
    if let Some(name) = &vm.group.name {
        return name.clone();
    }
    let earlier = state.roles().filter(|v| v.name == vm.name && v.id < vm.id).count();
    if earlier == 0 { vm.name.clone() } else { format!("{} ({earlier})", vm.name) }
}

fn group(state: &State, vm: &Vm) -> Object {
    let vm = state.role_holder(vm);
    let queued = vm.migration.as_ref().is_some_and(|m| !m.planned);
    let state_number = match vm.power {
        _ if state.roles_without_vm.contains_key(&vm.id) => GROUP_FAILED,
        Power::Running | Power::Paused => 0,
        Power::Off | Power::Saved => 1,
    };
    keyed("MSCluster_ResourceGroup", &group_name(state, vm))
        .with("Id", derived(vm.id, 1))
        .with("GroupType", 111_u32)
        .with("State", state_number)
        .with("AntiAffinityClassNames", vm.group.anti_affinity.clone())
        .with("OwnerNode", state.owner_name(vm.owner.as_deref().unwrap_or_default()))
        .with("StatusInformation", vm.shape.group_status | if queued { 4 } else { 0 })
        .with_settings(vm)
}

trait WithSettings {
    fn with_settings(self, vm: &Vm) -> Self;
}

impl WithSettings for Object {
    /// Adds the numeric properties that an administrator may set.
    fn with_settings(mut self, vm: &Vm) -> Self {
        for (name, value) in &vm.group.values {
            match name.as_str() {
                "PersistentState" => self.set(name, *value != 0),
                _ => self.set(name, *value),
            }
        }
        self
    }
}

/// The two resources of a VM, and the disks of its role.
fn resources(state: &State, vm: &Vm) -> Vec<Object> {
    let own_name = group_name(state, vm);
    let group = vm.group.joined.map(|_| group_name(state, state.role_holder(vm)));
    let locked = vm.busy.is_some() || vm.migration.is_some();
    let state_number = match vm.power {
        _ if state.roles_without_vm.contains_key(&vm.id) => RESOURCE_FAILED,
        Power::Running | Power::Paused => 2,
        Power::Off | Power::Saved => 3,
    };
    let resource = |kind: &str, salt: u128, private: Object| {
        let translated = kind.replace("Virtual Machine", "Virtueller Computer");
        keyed("MSCluster_Resource", &format!("{translated} {own_name}"))
            .with("Id", derived(vm.id, salt))
            .with("Type", kind)
            .with("State", state_number)
            .with("OwnerGroup", group.as_ref().unwrap_or(&own_name).as_str())
            .with("OwnerNode", state.owner_name(vm.owner.as_deref().unwrap_or_default()))
            .with("StatusInformation", vm.shape.resource_status | u64::from(locked))
            .with("PrivateProperties", Value::Object(Box::new(private)))
    };
    let folder = vm.group.stale_folder.as_ref().unwrap_or(&vm.folder);
    let private = || Object::new("MSCluster_Property", "").with("VmID", guid(vm.id).to_lowercase());
    let mut resources = vec![
        resource(
            "Virtual Machine",
            RESOURCE_SALTS[0],
            private().with("OfflineAction", vm.shape.offline_action),
        ),
        resource(
            "Virtual Machine Configuration",
            RESOURCE_SALTS[1],
            private().with("VmStoreRootPath", folder.display().to_string()),
        ),
    ];

    for (salt, name) in (FIRST_DISK_SALT..).zip(&vm.group.disks) {
        let mut disk = resource("Physical Disk", salt, Object::new("MSCluster_Property", ""));
        disk.path = path_of("MSCluster_Resource", &[("Name", name)]);
        resources.push(disk.with("Name", name.as_str()).with("State", RESOURCE_ONLINE));
    }
    resources
}

/// Free and total bytes of a CSV.
fn space(state: &State, name: &str, path: &Path) -> (u64, u64) {
    let (free, total) = file_system_space(path);
    (state.pretended_space(name).unwrap_or(free), total)
}

#[cfg(unix)]
fn file_system_space(path: &Path) -> (u64, u64) {
    match rustix::fs::statvfs(path) {
        Ok(fs) => {
            (fs.f_bavail.saturating_mul(fs.f_frsize), fs.f_blocks.saturating_mul(fs.f_frsize))
        }
        Err(e) => {
            tracing::warn!(path = %path.display(), error = %e, "no figures of this volume");
            (0, 0)
        }
    }
}

/// On systems where the file system is not queried, a CSV has 1 TiB, half of it free.
#[cfg(not(unix))]
fn file_system_space(_: &Path) -> (u64, u64) {
    (1 << 39, 1 << 40)
}
