//! Puts a VM back into service that was to be replaced, after the restore has failed or was cancelled.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_hypervisor::paths::is_within;
use outrider_hypervisor::{NewVm, PowerState};

use crate::job::JobError;
use crate::restore::check::belongings::REPLICATION_ENDS;
use crate::restore::progress::file::{ProgressFile, ReplacedVm};
use crate::restore::{RestoreContext, blocking};

/// How often a disk that the hypervisor is merging is tried again.
const MERGE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// ERROR_SHARING_VIOLATION
const SHARING_VIOLATION: i32 = 32;

/// Makes sure that the VM exists, has its cluster role, and runs if it ran.
pub(crate) async fn bring_back(
    context: &RestoreContext,
    folder: &Path,
    progress: &mut ProgressFile,
    notes: &mut Vec<String>,
) -> Result<(), JobError> {
    let hypervisor = &context.hypervisor;
    let stopped = progress.stopped.as_ref().map(|stopped| (stopped.vm, stopped.ran));
    let replaced = progress.replaced.clone();
    let Some((old_vm, ran)) =
        replaced.as_ref().map(|replaced| (replaced.vm, replaced.ran)).or(stopped)
    else {
        return Ok(());
    };

    let inventory = hypervisor.inventory().await?;
    let found = inventory.vms.iter().find(|vm| vm.guid == old_vm && vm.realized);
    if let Some(cluster) = hypervisor.cluster().filter(|_| found.is_none())
        && let Some(owner) = cluster.owner_of(old_vm).await?
    {
        notes.push(format!(
            "the VM that was to be replaced is now on the cluster node {owner}: check that it runs"
        ));
        return Ok(());
    }

    if let Some(replaced) = &replaced {
        if found.is_none() {
            // Some hypervisors do not list a VM that is off, and its definition would be in the way.
            hypervisor.remove_vm(&context.lease, old_vm).await?;
            notes.push(define_again(context, folder, progress, replaced).await?);
        } else if let Some(planned_vms) = hypervisor.planned_vms().filter(|_| replaced.is_returning)
        {
            // An earlier attempt has defined it, and may not have granted its rights.
            let old_vm = with_files(context, replaced).await?;
            notes.extend(planned_vms.finish_vm(&context.lease, replaced.vm, &old_vm).await?);
        }
        notes.extend(restore_role(context, replaced).await?);
    }

    if ran && found.is_none_or(|vm| vm.power != PowerState::Running) {
        hypervisor.start_vm(&context.lease, old_vm).await?;
        notes.push("the VM that was to be replaced runs again".into());
    }
    Ok(())
}

/// Defines a removed VM from the copy of its definition and its own disks. Returns the job's note.
pub(super) async fn define_again(
    context: &RestoreContext,
    folder: &Path,
    progress: &mut ProgressFile,
    replaced: &ReplacedVm,
) -> Result<String, JobError> {
    let old_vm = with_files(context, replaced).await?;

    // A full volume must not keep the VM from coming back.
    progress.replaced = Some(ReplacedVm { is_returning: true, ..replaced.clone() });
    if let Err(error) = progress.keep(folder).await {
        tracing::warn!(%error, "cannot record that the replaced VM is being brought back");
    }
    context.hypervisor.define_vm(&context.lease, &old_vm).await?;

    let condition = if replaced.reattach.is_empty() {
        "as it was"
    } else {
        "with the present content of its excluded disks"
    };
    let note =
        format!("VM {:?} was brought back {condition}, without its checkpoints", replaced.name);
    Ok(if replaced.was_replicated { format!("{note}; its {REPLICATION_ENDS}") } else { note })
}

/// The old VM with the copy of its definition, and its disks as they are now.
async fn with_files(context: &RestoreContext, replaced: &ReplacedVm) -> Result<NewVm, JobError> {
    let Some(definition) = replaced.definition.clone() else {
        let disks = replaced.disks.iter().map(|(_, file)| file.to_string_lossy());
        return Err(JobError::Unrestorable(format!(
            "VM {:?}, which was to be replaced, is gone and there is no copy of its definition: \
             make a VM with its disks, {}",
            replaced.name,
            Vec::from_iter(disks).join(", ")
        )));
    };

    let mut disks = Vec::new();
    for (slot, attached) in &replaced.disks {
        disks.push((slot.clone(), current_file(context, replaced, attached).await?));
    }

    let other_folders = outside_files(replaced).await?;
    let shared_disks = replaced.shared_disks.clone();
    Ok(NewVm { definition, disks, other_folders, shared_disks, ..described(replaced) })
}

/// The disk files outside the VM's folder. The VM gets access to each of them, and not to their folders,
/// which may hold the disks of other VMs.
async fn outside_files(replaced: &ReplacedVm) -> Result<Vec<PathBuf>, JobError> {
    let attached = replaced.disks.iter().map(|(_, file)| file);
    let mut files: BTreeSet<PathBuf> =
        attached.chain(replaced.chains.iter().flatten()).cloned().collect();
    files.retain(|file| !is_within(file, &replaced.folder));

    Ok(blocking(move || files.into_iter().filter(|file| file.is_file()).collect()).await?)
}

/// The role is removed before its VM, so a VM that still exists may have lost it. Returns what the role
/// lacks.
pub(super) async fn restore_role(
    context: &RestoreContext,
    replaced: &ReplacedVm,
) -> Result<Vec<String>, JobError> {
    Ok(context.hypervisor.ensure_role(&context.lease, replaced.vm, &described(replaced)).await?)
}

/// The old VM without its files.
fn described(replaced: &ReplacedVm) -> NewVm {
    NewVm {
        folder: replaced.folder.clone(),
        name: replaced.name.clone(),
        keep_guid: true,
        from_own_files: true,
        clustered: replaced.group.is_some(),
        group: replaced.group.clone(),
        role: replaced.role.clone(),
        stays_off: !replaced.ran,
        ..NewVm::default()
    }
}

/// The file that has the newest data of a removed VM's disk. Hyper-V may merge the file of a checkpoint
/// into its parent during the removal, after it, or never.
pub(super) async fn current_file(
    context: &RestoreContext,
    replaced: &ReplacedVm,
    attached: &Path,
) -> Result<PathBuf, JobError> {
    let starts_there = |chain: &&Vec<PathBuf>| chain.first().is_some_and(|leaf| leaf == attached);
    let Some(chain) = replaced.chains.iter().find(starts_there) else {
        return Ok(attached.to_owned());
    };

    loop {
        let mut files = chain.clone();
        let look = move || {
            files.retain(|file| !matches!(file.try_exists(), Ok(false)));
            let is_merging = files.iter().any(|file| is_locked(file));
            (files.into_iter().next(), is_merging)
        };
        let (newest, is_merging) = blocking(look).await?;
        if !is_merging {
            return Ok(newest.unwrap_or_else(|| attached.to_owned()));
        }

        context.lease.check()?;
        context.lease.report_wait(&format!("Hyper-V is merging {}", attached.display()));
        tokio::time::sleep(MERGE_POLL_INTERVAL).await;
    }
}

/// Blocks.
fn is_locked(file: &Path) -> bool {
    cfg!(windows)
        && std::fs::File::options()
            .write(true)
            .open(file)
            .is_err_and(|error| error.raw_os_error() == Some(SHARING_VIOLATION))
}
