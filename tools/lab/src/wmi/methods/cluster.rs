//! Methods of the failover cluster.

use std::sync::Arc;

use outrider_wmi::Object;
use outrider_wmi::lab::wire::Refusal;
use uuid::Uuid;

use super::{Call, Outcome, invalid};
use crate::cluster::Cluster;
use crate::control::MigrationKind;
use crate::control::Quirk;
use crate::error::LabError;
use crate::host;
use crate::model::{CREATED, DELETED, Power, State, Vm};
use crate::vm::hardware::GroupSettings;
use crate::vm::migrate;
use crate::wmi::classes;

/// ERROR_INVALID_PARAMETER, ERROR_GROUP_NOT_FOUND, ERROR_OBJECT_ALREADY_EXISTS.
const BAD_PARAMETER: u32 = 87;
const NO_GROUP: u32 = 5013;
const EXISTS: u32 = 5010;
/// A resource of the group is locked.
const LOCKED: u32 = 5960;

pub(super) async fn call(
    cluster: &Arc<Cluster>,
    call: &Call,
    target: &Object,
) -> Option<Result<Outcome, Refusal>> {
    let group = cluster.read(|s| vm_of_group(s, target));
    Some(match (target.class.as_str(), call.method.as_str()) {
        ("MSCluster_Cluster", "AddVirtualMachine") => Ok(Outcome::code(add(cluster, call))),
        ("MSCluster_ResourceGroup", "DestroyGroup") => Ok(Outcome::code(destroy(cluster, group))),
        ("MSCluster_ResourceGroup", "MoveToNewNode" | "MoveToNewNodeParams") => {
            Ok(Outcome::code(move_to(cluster, group, call.args.str("NodeName")).await))
        }
        ("MSCluster_ResourceGroup", "BringOnline") => {
            power(cluster, call, group, Power::Running).await
        }
        ("MSCluster_ResourceGroup", "TakeOffline") => power(cluster, call, group, Power::Off).await,
        ("MSCluster_Resource", "BringOnline") if is_vm(target) => {
            power(cluster, call, vm_of_resource(cluster, target), Power::Running).await
        }
        ("MSCluster_Resource", "TakeOffline") if is_vm(target) => {
            let vm = vm_of_resource(cluster, target);
            let wanted = cluster.change(|s| vm.and_then(|id| s.vms.get_mut(&id)).map(offline));
            power(cluster, call, vm, wanted.unwrap_or(Power::Off)).await
        }
        ("MSCluster_Resource", "ExecuteResourceControl") if is_vm(target) => Ok(Outcome::code(
            set_next_offline_action(cluster, call, vm_of_resource(cluster, target)),
        )),
        ("MSCluster_ResourceGroup", "GetPreferredOwners") => {
            let owners = cluster.read(|s| {
                let vm = s.roles().find(|vm| Some(vm.id) == group);
                vm.map(|vm| vm.group.preferred_owners.clone()).unwrap_or_default()
            });
            Ok(Outcome::code(0).with("NodeNames", owners))
        }
        ("MSCluster_ResourceGroup", "SetPreferredOwners") => {
            let owners = call.args.text_array("NodeNames");
            Ok(Outcome::code(cluster.change(|s| {
                let Some(vm) = group.and_then(|id| s.vms.get_mut(&id)) else { return NO_GROUP };
                vm.group.preferred_owners = owners;
                0
            })))
        }
        ("MSCluster_ResourceGroup", "Rename") => {
            let name = call.args.str("NewName");
            if role_named(cluster, name).is_some() {
                return Some(Ok(Outcome::code(EXISTS)));
            }
            Ok(Outcome::code(change_role(cluster, group, |role| {
                role.name = Some(name.to_owned());
            })))
        }
        ("MSCluster_Resource", "GetPossibleOwners") => {
            let owners = cluster.read(|s| {
                let vm = s.roles().find(|vm| Some(vm.id) == group);
                let excluded = vm.map(|vm| vm.group.excluded_owners.as_slice()).unwrap_or_default();
                let possible = s.hosts.keys().filter(|host| !excluded.contains(host));
                possible.map(|host| s.node_name(host).to_owned()).collect::<Vec<_>>()
            });
            Ok(Outcome::code(0).with("NodeNames", owners))
        }
        ("MSCluster_Resource", "RemovePossibleOwner") => {
            let host = host_of_node(cluster, call.args.str("NodeName"));
            Ok(Outcome::code(change_role(cluster, group, |role| {
                role.excluded_owners.extend(host);
            })))
        }
        ("MSCluster_AffinityRule", "AddGroupToAffinityRule") => {
            let member = call.args.text_array("Groups").pop().unwrap_or_default();
            Ok(Outcome::code(change_role(cluster, role_named(cluster, &member), |role| {
                role.affinity_rules.extend(target.str("Name").map(str::to_owned));
            })))
        }
        ("MSCluster_GroupSet", "AddGroupToSet") => {
            let member = role_named(cluster, call.args.str("Group"));
            Ok(Outcome::code(change_role(cluster, member, |role| {
                role.group_sets.extend(target.str("Name").map(str::to_owned));
            })))
        }
        ("MSCluster_Resource", "UpdateVirtualMachine") => Ok(Outcome::code(0)),
        _ => return None,
    })
}

fn change_role(
    cluster: &Cluster,
    vm: Option<Uuid>,
    change: impl FnOnce(&mut GroupSettings),
) -> u32 {
    cluster.change(|s| {
        let Some(vm) = vm.and_then(|id| s.vms.get_mut(&id)) else { return NO_GROUP };
        change(&mut vm.group);
        0
    })
}

fn role_named(cluster: &Cluster, name: &str) -> Option<Uuid> {
    cluster.read(|s| s.roles().find(|vm| classes::group_name(s, vm) == name).map(|vm| vm.id))
}

fn host_of_node(cluster: &Cluster, node: &str) -> Option<String> {
    cluster
        .read(|s| s.hosts.keys().find(|host| s.node_name(host).eq_ignore_ascii_case(node)).cloned())
}

fn is_vm(resource: &Object) -> bool {
    resource.str("Type") == Some("Virtual Machine")
}

/// The VM that a resource belongs to.
fn vm_of_resource(cluster: &Cluster, target: &Object) -> Option<Uuid> {
    let id = target.object("PrivateProperties")?.str("VmID")?.parse().ok()?;
    cluster.read(|s| s.vms.contains_key(&id)).then_some(id)
}

/// The power state of a VM after its resource was taken offline.
fn offline(vm: &mut Vm) -> Power {
    match vm.shape.next_offline_action.take().unwrap_or(vm.shape.offline_action) {
        1 if vm.power.holds_disks() => Power::Saved,
        1 => vm.power,
        _ => Power::Off,
    }
}

/// The only control code that the simulator knows.
fn set_next_offline_action(cluster: &Cluster, call: &Call, vm: Option<Uuid>) -> u32 {
    const CLUSCTL_RESOURCE_VM_SET_NEXT_OFFLINE_ACTION: u64 = 0x0160_0014;

    let is_known =
        call.args.u64("ControlCode") == Some(CLUSCTL_RESOURCE_VM_SET_NEXT_OFFLINE_ACTION);
    let action = call.args.bytes("InputBuffer").try_into().ok().map(u32::from_le_bytes);
    let Some(action) = action.filter(|_| is_known) else { return BAD_PARAMETER };

    cluster.change(|s| {
        let Some(vm) = vm.and_then(|id| s.vms.get_mut(&id)) else { return NO_GROUP };
        vm.shape.next_offline_action = Some(action);
        0
    })
}

pub(super) fn vm_of_group(s: &State, target: &Object) -> Option<Uuid> {
    let is = |id: &&Uuid| classes::group_objects(s, **id).iter().any(|o| o.path == target.path);
    let id = *s.vms.keys().chain(s.roles_without_vm.keys()).find(is)?;

    let is_group = target.class == "MSCluster_ResourceGroup";
    Some(s.vms.get(&id).and_then(|vm| vm.group.joined).filter(|_| is_group).unwrap_or(id))
}

/// Makes a VM highly available. The VM is given by its GUID, or by its name if that is unique.
fn add(cluster: &Cluster, call: &Call) -> u32 {
    cluster.change(|s| {
        let named = call.args.str("VirtualMachine");
        let is_understood = |vm: &&Vm| vm.name == named || !s.has_quirk(Quirk::ClusterWantsVmName);
        let found = s.find_vm(named).ok().filter(is_understood).map(|vm| vm.id);
        if found.is_some_and(|id| s.roles_without_vm.contains_key(&id)) {
            return EXISTS;
        }
        let Some(vm) = found.and_then(|id| s.vms.get_mut(&id)) else { return BAD_PARAMETER };
        if vm.owner.is_some() {
            return EXISTS;
        }
        vm.owner = Some(vm.host.clone());
        vm.group = GroupSettings::default();
        vm.shape.offline_action = 1;
        let id = vm.id;
        for object in classes::group_objects(s, id) {
            s.notify(None, CREATED, object, None);
        }
        0
    })
}

/// Removes a group with all its resources, including those of other VMs and its disks.
fn destroy(cluster: &Cluster, vm: Option<Uuid>) -> u32 {
    cluster.change(|s| {
        let Some(id) = vm else { return NO_GROUP };
        let members: Vec<Uuid> = s.role_members(id).map(|member| member.id).collect();
        let objects: Vec<Object> =
            members.iter().flat_map(|member| classes::group_objects(s, *member)).collect();
        for object in objects {
            s.notify(None, DELETED, object, None);
        }

        for member in &members {
            if s.roles_without_vm.remove(member).is_none() {
                s.vms.entry(*member).and_modify(|vm| vm.owner = None);
            }
        }
        if members.is_empty() { NO_GROUP } else { 0 }
    })
}

async fn move_to(cluster: &Arc<Cluster>, vm: Option<Uuid>, node: &str) -> u32 {
    let Some(vm) = vm else { return NO_GROUP };
    let node = host_of_node(cluster, node);
    match migrate::migrate(cluster, vm, &node.unwrap_or_default(), MigrationKind::Live).await {
        Ok(()) => 0,
        Err(LabError::Refused { code, .. }) => code,
        Err(_) => BAD_PARAMETER,
    }
}

async fn power(
    cluster: &Arc<Cluster>,
    call: &Call,
    vm: Option<Uuid>,
    wanted: Power,
) -> Result<Outcome, Refusal> {
    let Some(vm) = vm else { return Ok(Outcome::code(NO_GROUP)) };
    let locked = cluster.change(|s| {
        let Ok(found) = s.vm_mut(vm) else { return true };
        if found.busy.is_some() || found.migration.is_some() {
            return true;
        }
        found.group.offline = wanted != Power::Running;
        false
    });
    if locked {
        return Ok(Outcome::code(LOCKED));
    }
    let inner = cluster.clone();
    let done = cluster.blocking(move || host::power(&inner, vm, wanted)).await;
    match done.and_then(|r| r) {
        Ok(()) => Ok(Outcome::code(0)),
        Err(e) => Err(invalid(&call.method, &e.to_string())),
    }
}
