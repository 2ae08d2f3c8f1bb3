//! Turns an operator's decisions about one VM into changes: excluded disks, and stored guardians.

use outrider_proto::ids::{DiskId, VmKey};
use outrider_proto::model::find_disk;
use outrider_state::facts::DiskInfo;
use outrider_state::{Change, State};
use tonic::Status;

use crate::api::operator::names;
use crate::api::operator::refusals::named;

pub(crate) fn exclusion(
    state: &State,
    vm_name: &str,
    disk: &str,
    is_excluded: bool,
) -> Result<(VmKey, Change), Status> {
    let key = names::vm(state, vm_name).map_err(named)?;
    let vm = state
        .vms
        .get(&key)
        .ok_or_else(|| named(names::NameError::UnknownVm(vm_name.to_owned())))?;
    let excluded = state.excluded_disks(&key);
    let has = |disks: &[DiskInfo], disk: &DiskInfo| disks.iter().any(|other| other.id == disk.id);
    // Detached disks are numbered after the others, as `outrider vm disks` lists them.
    let detached = excluded.iter().filter(|disk| !has(&vm.disks, disk));
    let disks: Vec<&DiskInfo> = vm.disks.iter().chain(detached).collect();
    let at = find_disk(disks.iter().map(|disk| (disk.id.clone(), disk.slot.as_str())), disk);
    let disk = disks[at.map_err(|e| Status::invalid_argument(e.to_string()))?];
    let host = vm.host.as_ref().and_then(|host| state.hosts.get(host));
    let is_real = |disk: &DiskInfo| disk.id.parse::<DiskId>().is_ok_and(|id| !id.0.is_nil());
    let obstacle = if !is_excluded {
        None
    } else if !host.is_some_and(|host| host.capabilities().stable_disk_ids) {
        Some("its host does not report disk ids that are independent of slots; that needs Hyper-V")
    } else if !is_real(disk) {
        Some(
            "it has no id; if a checkpoint is being merged, try again afterwards; for pass-through and shared disks, use `outrider group edit --accept-incomplete`",
        )
    } else if vm.disks.iter().filter(|other| other.id == disk.id).count() > 1 {
        Some(
            "another disk of the VM has the same id; give one of them a new id with Set-VHD -ResetDiskIdentifier",
        )
    } else if !vm
        .disks
        .iter()
        .any(|other| is_real(other) && other.id != disk.id && !has(excluded, other))
    {
        Some("no disk would be left to back up; take the VM out of its protection group instead")
    } else {
        None
    };
    if let Some(why) = obstacle {
        return Err(Status::failed_precondition(format!(
            "the disk at {} of VM {:?} cannot be excluded: {why}",
            disk.slot, vm.name
        )));
    }
    Ok((key.clone(), Change::ExcludeDisk { vm: key, disk: disk.clone(), excluded: is_excluded }))
}

pub(crate) fn confirmation(
    state: &State,
    vm_name: &str,
    confirmed: bool,
) -> Result<(VmKey, Change), Status> {
    let key = names::vm(state, vm_name).map_err(named)?;
    let report = state.guardians.vms.get(&key).ok_or_else(|| {
        Status::failed_precondition(format!(
            "no backup of VM {vm_name:?} has found a virtual TPM, so its guardians are unknown; \
             back it up first"
        ))
    })?;
    let subject = report.subject(&key);
    Ok((key, Change::ConfirmGuardians { subject, confirmed }))
}
