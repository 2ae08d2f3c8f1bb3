//! Finds the VM that is in the way of a restored one, and decides whether it may be replaced. Pure.

use outrider_hypervisor::{Inventory, ReplicaRole, VmSummary};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::Manifest;

use crate::job::JobError;
use crate::restore::request::RestoreRequest;

/// The VM that the restore replaces, if any.
///
/// # Errors
/// A VM is in the way that the operator has not permitted to replace.
pub(super) fn vm_to_replace(
    manifest: &Manifest,
    request: &RestoreRequest,
    inventory: &Inventory,
) -> Result<Option<VmGuid>, JobError> {
    let Some(existing) = vm_in_the_way(manifest, request, inventory)? else { return Ok(None) };

    match objection(existing, manifest.vm.guid, request) {
        Some(objection) => Err(JobError::TargetTaken(objection)),
        None => Ok(Some(existing.guid)),
    }
}

fn vm_in_the_way<'a>(
    manifest: &Manifest,
    request: &RestoreRequest,
    inventory: &'a Inventory,
) -> Result<Option<&'a VmSummary>, JobError> {
    let original = manifest.vm.guid;

    // A VM that keeps its GUID replaces only itself, even if another VM has the same name.
    let itself = inventory.vms.iter().find(|vm| vm.guid == original);
    if request.keeps_guid() && itself.is_some() {
        return Ok(itself);
    }

    let name = request.vm_name(manifest);
    let namesakes: Vec<&VmSummary> = inventory.vms.iter().filter(|vm| vm.name == name).collect();

    // The VM of the plan may have been renamed since, and another one may have taken its name.
    let named_vm = inventory.vms.iter().find(|vm| Some(vm.guid) == request.named_replacement());
    let Some(namesake) = named_vm.or(namesakes.first().copied()) else { return Ok(None) };

    if request.keeps_guid() {
        return Err(JobError::TargetTaken(format!(
            "VM {:?} ({}) on this host has the name of the one that is to be restored \
             ({original}) and is another VM, which is not replaced; restore under another name, \
             or with --new-guid",
            namesake.name, namesake.guid
        )));
    }

    let replaces_by_name = request.replacement.is_some() && request.named_replacement().is_none();
    if replaces_by_name && namesakes.len() > 1 {
        let guids: Vec<String> = namesakes.iter().map(|vm| vm.guid.to_string()).collect();
        return Err(JobError::TargetTaken(format!(
            "several VMs on this host are called {name:?} ({}); restore with --replace and the \
             GUID of one of them, or in the place of the original with --keep-guid",
            guids.join(", ")
        )));
    }
    Ok(Some(namesake))
}

/// Why this VM must not be replaced.
fn objection(existing: &VmSummary, original: VmGuid, request: &RestoreRequest) -> Option<String> {
    let VmSummary { name, guid, .. } = existing;
    let Some(replacement) = request.replacement else {
        let option =
            if *guid == original { "--overwrite".to_owned() } else { format!("--replace {guid}") };
        return Some(format!(
            "VM {name:?} ({guid}) exists on this host; restore under another name and a new \
             GUID, or with {option}"
        ));
    };

    if existing.replica != ReplicaRole::None {
        return Some(format!(
            "VM {name:?} ({guid}) is the receiving side of a replication on this host, which \
             nothing else may write to; restore under another name and a new GUID, or end the \
             replication first (Remove-VMReplication)"
        ));
    }

    match replacement.named_vm {
        Some(named_vm) if named_vm == *guid => None,
        _ if *guid != original => Some(format!(
            "VM {name:?} ({guid}) on this host has the name of the one that is to be restored \
             ({original}) and is another VM; restore under another name, or replace it with \
             --replace {guid}"
        )),
        Some(named_vm) => Some(format!(
            "VM {name:?} ({guid}) is in the way on this host, and --replace names another one \
             ({named_vm}); restore under another name, or replace this one with --overwrite alone"
        )),
        None => None,
    }
}
