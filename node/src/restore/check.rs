//! The first phase: refuses a restore that cannot succeed, before a file is written or a VM is
//! touched. A job and a dry run make the same checks.
//!
//! | file | job |
//! | --- | --- |
//! | `inputs` | the request with its manifest and its host, and the checks that need all three |
//! | `host` | whether this host can run the VM: version, saved state, switches (pure) |
//! | `conflict` | the VM that is in the way, and whether it may be replaced (pure) |
//! | `location` | the folder of the restored VM, or the one that an earlier attempt began |
//! | `places` | the volume of each disk |
//! | `former_paths` | the path that each disk had, and the folder below it in which it is written |
//! | `belongings` | what the replaced VM has outside the recovery point |
//! | `clones` | whether the removal of the replaced VM could break its linked clones |
//! | `guardians` | whether this host can open the VM's virtual TPM |
//! | `trial` | has the hypervisor validate a copy of the definition |
//! | `preview` | the checks as a dry run |
//! | `readings` | what the dry runs of all VMs of a plan share |

pub(crate) mod belongings;
mod clones;
mod conflict;
pub(super) mod former_paths;
pub(crate) mod guardians;
pub(crate) mod host;
pub(crate) mod inputs;
pub(crate) mod location;
pub(crate) mod places;
pub(crate) mod preview;
pub(crate) mod readings;
pub(crate) mod trial;

use std::path::{Path, PathBuf};

use outrider_hypervisor::{NewVm, paths};
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc;

use self::inputs::RestoreInputs;
use self::location::RestoreLocation;
use super::register::planned_vms;
use super::space::volumes::HostVolumes;
use super::space::{SpaceGuard, SpaceNeed};
use super::write::config::config_path;
use super::write::{kept_disks, takeover};
use super::{RestoreContext, blocking, encryption};
use crate::job::JobError;

const WAYS_OUT_IN_PLACE: &str = "the old disks stay until the restored VM exists, so both have to \
    fit; `outrider rollback` needs space only for what has changed; otherwise free space there, \
    name a new folder on another volume with --to, or delete the VM with its disks and then \
    restore it";
const WAYS_OUT_FOR_NEW_VM: &str =
    "free space there, or name a new folder on another volume with --to";
const WAYS_OUT_FOR_TEST: &str = "free space there, or give the VM's group another \
    --test-restore-folder or --test-restore-host";

/// What the checks have decided.
pub(super) struct CheckedRestore {
    pub(super) target: RestoreLocation,
    pub(super) new: NewVm,
    pub(super) space: SpaceGuard,
    pub(super) on_shared_volume: bool,
}

pub(super) async fn run(
    context: &RestoreContext,
    message: &rpc::JobLease,
    inputs: RestoreInputs<'_>,
    warnings: &mut Vec<String>,
) -> Result<CheckedRestore, JobError> {
    let hypervisor = &context.hypervisor;
    let facts = hypervisor.host_facts().await?;
    warnings.extend(inputs.check_options(&facts)?);

    let volumes = HostVolumes::of_job(context).await?;
    if message.attempt > 1 {
        remove_planned_vm(context, inputs, &volumes.roots).await?;
    }

    let file_sizes = inputs.size_files(&volumes).await?;
    let disks = places::unplaced(&inputs.disk_files(), &file_sizes);
    let inventory = hypervisor.inventory().await?;
    let failover_risk = inputs.failover_risk(&inventory, &volumes.roots);
    let target = inputs.locate(inventory, &volumes, &disks, context.lease.job()).await?;

    // The VM has already run from the folders that a restore in place chooses by itself.
    if let Some(folder) = inputs.request.destination.named_folder() {
        warnings.extend(hypervisor.folder_warning(folder));
    }

    // An attempt that finds the old VM stopped has to go on, whatever the host lacks.
    let mut new = inputs.new_vm(&target, inputs.config().await?);
    new.disk_keys = inputs.disk_keys(&new.config, context.lease.job()).await?;
    warnings.extend(encryption::notes(&new.disk_keys));
    let vm_to_stop = target.replaces.filter(|_| !target.has_stopped_old_vm());
    if let Some(old_vm) = vm_to_stop {
        new.shared_disks = Some(hypervisor.shared_disks(old_vm, &new).await?);
        check_replacement(inputs, old_vm, &new).await?;
    }
    if target.progress.is_none() {
        inputs.check_role(&new).await?;
        inputs.accept(failover_risk)?;
        if let Some(old_vm) = vm_to_stop {
            check_clones(context, inputs, old_vm).await?;
        }
    }

    let space = claim_space(context, inputs, &target, &volumes, &file_sizes).await?;

    let lease = Some(&context.lease);
    let tpm_access = guardians::provide(inputs, lease, &facts, vm_to_stop.is_some()).await?;
    warnings.extend(tpm_access.note());

    let is_listed =
        |folder: &PathBuf| volumes.roots.iter().any(|(root, _)| paths::is_within(folder, root));
    let on_shared_volume =
        hypervisor.capabilities().shared_storage && target.folders().iter().all(is_listed);
    Ok(CheckedRestore { target, new, space, on_shared_volume })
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
    inputs.accept(inputs.belongings(old_vm, new).await?.risk())?;
    inputs.check_encryption_stays(old_vm, &new.disk_keys).await?;

    // If the replacement fails, the old VM is defined again from a copy of these files.
    if let Some(planned_vms) = inputs.hypervisor.planned_vms() {
        planned_vms.config_files_of(old_vm).await?;
    }
    Ok(())
}

async fn check_clones(
    context: &RestoreContext,
    inputs: RestoreInputs<'_>,
    old_vm: VmGuid,
) -> Result<(), JobError> {
    let targets = clones::merge_targets(&inputs.hypervisor.vm_files(old_vm).await?);
    if targets.is_empty() {
        return Ok(());
    }

    let used_elsewhere = takeover::files_used_elsewhere(context, &targets).await?;
    inputs.accept(clones::risk(inputs, old_vm, &targets, &used_elsewhere).await)
}

/// Refuses a restore whose files do not fit on their volumes.
async fn claim_space(
    context: &RestoreContext,
    inputs: RestoreInputs<'_>,
    target: &RestoreLocation,
    volumes: &HostVolumes,
    file_sizes: &[u64],
) -> Result<SpaceGuard, JobError> {
    let ways_out = match target.replaces {
        _ if inputs.request.is_test() => WAYS_OUT_FOR_TEST,
        Some(_) => WAYS_OUT_IN_PLACE,
        None => WAYS_OUT_FOR_NEW_VM,
    };
    let needs = space_needs(inputs, target, file_sizes);
    let needs = without_kept_disks(inputs, volumes, needs).await?;
    let guard = SpaceGuard::new(volumes, needs, ways_out).await?;

    // A refusal would leave the old VM off, or a running VM without its disks.
    let is_registered = target.progress.as_ref().is_some_and(|progress| progress.made.is_some());
    if !is_registered && !target.has_stopped_old_vm() {
        guard.claim(context, volumes).await?;
    }
    Ok(guard)
}

fn space_needs(
    inputs: RestoreInputs<'_>,
    target: &RestoreLocation,
    file_sizes: &[u64],
) -> Vec<SpaceNeed> {
    let mut needs = Vec::new();

    // With a saved state, a configuration is as large as the VM's memory.
    for (config, subfolder) in inputs.config_sets() {
        for file in config {
            let path = target.folder.join(config_path(file, subfolder));
            needs.push(SpaceNeed { path, bytes: file.size });
        }
    }

    // An instant recovery records its disks when it creates them, long before they are complete.
    let progress = target.progress.as_ref().filter(|_| !inputs.request.is_instant());
    let files = inputs.disk_files();
    for ((file, path), &bytes) in files.iter().zip(target.disk_paths(&files)).zip(file_sizes) {
        if progress.is_none_or(|progress| !progress.disks.contains(&file.name)) {
            needs.push(SpaceNeed { path, bytes });
        }
    }
    needs
}

/// A disk that a failed restore has kept on the same volume is moved, and needs no space. If it
/// turns out to be unusable, the reserve still stops the job.
async fn without_kept_disks(
    inputs: RestoreInputs<'_>,
    volumes: &HostVolumes,
    mut needs: Vec<SpaceNeed>,
) -> Result<Vec<SpaceNeed>, JobError> {
    let kept_disks = kept_disks::places(inputs, None).await?;
    let volumes = volumes.clone();

    let remaining_needs = blocking(move || {
        for kept_disk in kept_disks.iter().map(|disk| Path::new(&disk.path)) {
            needs.retain(|need| {
                need.path.file_name() != kept_disk.file_name()
                    || !volumes.share_space(&need.path, kept_disk)
            });
        }
        needs
    });
    Ok(remaining_needs.await?)
}
