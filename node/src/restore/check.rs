//! The first phase: refuses a restore that cannot succeed, before a file is written or a VM is
//! touched. A job and a dry run make the same checks.
//!
//! | file | job |
//! | --- | --- |
//! | `inputs` | the request with its manifest and its host, and the checks that need all three |
//! | `host` | whether this host can run the VM: version, saved state, switches (pure) |
//! | `conflict` | the VM that is in the way, and whether it may be replaced (pure) |
//! | `location` | the folder of the restored VM, or the one that an earlier attempt began |
//! | `guardians` | whether this host can open the VM's virtual TPM |
//! | `trial` | has the hypervisor validate a copy of the definition |
//! | `preview` | the checks as a dry run |

mod conflict;
pub(crate) mod guardians;
pub(crate) mod host;
pub(crate) mod inputs;
pub(crate) mod location;
pub(crate) mod preview;
pub(crate) mod trial;

use std::path::PathBuf;

use outrider_hypervisor::{NewVm, paths};
use outrider_proto::ids::{VmGuid, VmKey};
use outrider_proto::rpc;

use self::inputs::RestoreInputs;
use self::location::RestoreLocation;
use super::register::planned_vms;
use super::{RestoreContext, blocking};
use crate::job::JobError;

/// What the checks have decided.
pub(super) struct CheckedRestore {
    pub(super) target: RestoreLocation,
    pub(super) new: NewVm,
    pub(super) on_shared_volume: bool,
}

pub(super) async fn run(
    context: &RestoreContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    inputs: RestoreInputs<'_>,
    warnings: &mut Vec<String>,
) -> Result<CheckedRestore, JobError> {
    let hypervisor = &context.hypervisor;
    let facts = hypervisor.host_facts().await?;
    warnings.extend(inputs.check_options(&facts)?);

    let roots = hypervisor.storage_roots().await?;
    if message.attempt > 1 {
        remove_planned_vm(context, inputs, &roots).await?;
    }
    let inventory = hypervisor.inventory().await?;
    let target = inputs.locate(inventory, &roots, context.lease.job()).await?;
    warnings.extend(hypervisor.folder_warning(&target.folder));

    // An attempt that finds the old VM stopped has to go on, whatever the host lacks.
    let new = inputs.new_vm(&target, inputs.config().await?);
    let vm_to_stop = target.replaces.filter(|_| !target.has_stopped_old_vm());
    if let Some(old_vm) = vm_to_stop {
        check_replacement(inputs, old_vm, &new).await?;
    }

    let lease = Some(&context.lease);
    let tpm_access = guardians::provide(inputs, lease, &facts, vm_to_stop.is_some()).await?;
    warnings.extend(tpm_access.note());

    if inputs.request.keeps_guid() || target.replaces == Some(inputs.manifest.vm.guid) {
        end_change_tracking(context, message, vm, inputs).await?;
    }

    let on_shared_volume = hypervisor.capabilities().shared_storage
        && roots.iter().any(|(root, _)| paths::is_within(&target.folder, root));
    Ok(CheckedRestore { target, new, on_shared_volume })
}

/// Removes the planned VM that an attempt left when its agent died. It has the name of the VM that
/// is to be restored, and would be in its way.
async fn remove_planned_vm(
    context: &RestoreContext,
    inputs: RestoreInputs<'_>,
    roots: &[(PathBuf, u64)],
) -> Result<(), JobError> {
    let request = inputs.request.clone();
    let name = request.vm_name(inputs.manifest).to_owned();
    let roots = roots.to_vec();
    let job = context.lease.job();
    let begun = blocking(move || location::begun(&request, &name, &roots, job)).await??;

    if let Some((folder, _)) = begun {
        context.lease.wait_to_mutate().await?;
        planned_vms::remove(&context.hypervisor, &context.lease, &folder).await?;
    }
    Ok(())
}

/// Refuses to replace a VM with one that cannot start, or without a way back.
async fn check_replacement(
    inputs: RestoreInputs<'_>,
    old_vm: VmGuid,
    new: &NewVm,
) -> Result<(), JobError> {
    let effects = inputs.hypervisor.restore_effects(new).await?;
    inputs.check_startable(&effects.missing, true)?;

    // If the replacement fails, the old VM is defined again from a copy of these files.
    if let Some(planned_vms) = inputs.hypervisor.planned_vms() {
        planned_vms.config_files_of(old_vm).await?;
    }
    Ok(())
}

/// Makes the VM's next backup read its disks in full: their change tracking does not record what a
/// restore writes.
async fn end_change_tracking(
    context: &RestoreContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    inputs: RestoreInputs<'_>,
) -> Result<(), JobError> {
    let request = rpc::RaiseIncarnationRequest {
        job_id: context.lease.job().to_string(),
        lease_epoch: context.lease.epoch().0,
        vm: message.vm.clone(),
        why: format!("restore of recovery point {} for VM {vm}", inputs.manifest.point),
    };
    context.coordinator.raise_incarnation(request).await?;
    Ok(())
}
