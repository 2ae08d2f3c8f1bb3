//! Decides whether a restored VM has the GUID, the MAC addresses and the cluster role of its original.
//!
//! A VM that takes the place of its original is that VM again. A copy is a VM of its own.

use outrider_proto::ids::{VmKey, VmRole};
use outrider_state::State;
use outrider_state::jobs::{Continuation, RestoreOptions, RestorePurpose};

use super::PlanRefusal;
use super::intent::{RestoreIntent, is_vm};
use super::job::wants_its_place;

/// `options` must already say whose history the VM continues.
pub(super) fn decide(
    state: &State,
    intent: &RestoreIntent,
    host: &str,
    replaced_id: Option<&VmKey>,
    options: &mut RestoreOptions,
) -> Result<(), PlanRefusal> {
    if options.keep_guid {
        options.keep_guid = can_keep_guid(state, intent, host, replaced_id)?;
    }

    let is_original = matches!(options.continues, Continuation::Workload(_))
        || is_vm(&intent.point) && wants_its_place(state, intent, host);
    if !is_original || intent.spec.is_rollback() {
        return Ok(());
    }

    if !intent.spec.request.new_guid {
        // A host lets a VM that keeps its GUID replace only itself.
        let replaces_other_vm = replaced_id.is_some_and(|vm| vm.guid != intent.instance.guid);
        options.keep_guid |= !replaces_other_vm && is_guid_free(state, intent, host, replaced_id);
        options.keep_addresses = !options.keep_guid;
    }

    // Otherwise it would take over that the copy from a drill has no role.
    let has_role = |vm: &VmKey| state.vms.get(vm).is_some_and(|vm| vm.clustered);
    let is_in_cluster = state.hosts.get(host).is_some_and(|host| host.cluster_node.is_some());
    options.highly_available |= is_in_cluster
        && has_role(&intent.instance)
        && replaced_id.is_some_and(|replaced| !has_role(replaced));
    Ok(())
}

/// Whether the point has the VM's present GUID, and no VM that stays near the host has it, too.
fn is_guid_free(
    state: &State,
    intent: &RestoreIntent,
    host: &str,
    replaced_id: Option<&VmKey>,
) -> bool {
    let guid = intent.point.origin().guid;
    let Some(host) = state.hosts.get(host) else { return false };

    let is_taken = |role: VmRole| {
        let key = VmKey { realm: host.realm.clone(), guid, role };
        let stays = key != intent.instance && Some(&key) != replaced_id;
        stays && state.vms.get(&key).is_some_and(|vm| vm.gone_since_ms.is_none())
    };
    intent.instance.guid == guid && !is_taken(VmRole::Primary) && !is_taken(VmRole::Replica)
}

/// A host can only keep the GUID that is in the point. It does not see that a VM with another GUID is
/// the same workload, and would start a second one beside it. Nor does it see that a VM without a
/// cluster role has that GUID on another node.
fn can_keep_guid(
    state: &State,
    intent: &RestoreIntent,
    host: &str,
    replaced_id: Option<&VmKey>,
) -> Result<bool, PlanRefusal> {
    let instance = &intent.instance;
    let target_host = state.hosts.get(host).filter(|host| host.realm == instance.realm);
    let existing_vm =
        state.vms.get(instance).filter(|vm| vm.gone_since_ms.is_none() && target_host.is_some());

    let is_later_instance = instance.guid != intent.point.origin().guid;
    let is_copy_in_cluster = intent.purpose == RestorePurpose::Copy
        && target_host.is_some_and(|host| host.cluster_node.is_some());
    let unseen_vm = existing_vm.filter(|vm| {
        is_later_instance || is_copy_in_cluster && !vm.clustered && vm.host.as_deref() != Some(host)
    });

    match unseen_vm {
        None => Ok(true),
        Some(_) if replaced_id == Some(instance) => Ok(false),
        Some(vm) => Err(PlanRefusal::CannotKeepGuid {
            name: vm.name.clone(),
            host: vm.host.clone().unwrap_or_else(|| "-".to_owned()),
        }),
    }
}
