//! Removes what a restore wrote before it was given up.
//!
//! The folder keeps the progress file until everything else that the restore wrote is gone, so that
//! every attempt finds what an earlier one left. A VM that was about to be replaced is there again
//! afterwards. A VM that the restore has made is completed and stays, unless it still reads from the recovery point:
//! without that it has no disks, so it is removed. Finished disks stay after a failure, but not after a
//! cancellation.

use std::path::{Path, PathBuf};

use outrider_hypervisor::paths::is_within;
use outrider_proto::ids::{VmGuid, VmKey, VmRole};

use crate::job::{JobError, JobOutcome};
use crate::restore::check::location;
use crate::restore::finish::deletion::own_files;
use crate::restore::finish::{kept_folders, leave_replaced_files};
use crate::restore::progress::file::ReplacedVm;
use crate::restore::progress::{folder_index, host_record};
use crate::restore::register::{completion, planned_vms, recovery, renames};
use crate::restore::request::RestoreRequest;
use crate::restore::write::takeover;
use crate::restore::{RestoreContext, blocking};

pub(crate) async fn run(
    context: &RestoreContext,
    vm: &VmKey,
    request: &RestoreRequest,
) -> JobOutcome {
    context.phase("removing what the restore wrote");
    let mut notes = Vec::new();
    let result = undo(context, request, &mut notes).await;
    let key = |guid| VmKey { realm: vm.realm.clone(), guid, role: VmRole::Primary };
    let (made, error) = match result {
        Ok(made) => (made, None),
        Err(error) => {
            tracing::warn!(vm = request.name, %error, "a restore could not be undone yet");
            (None, Some(error))
        }
    };
    JobOutcome {
        data_safe: false,
        host_clean: error.is_none(),
        restored_vm: made.map(key),
        warnings: notes,
        error,
        ..JobOutcome::default()
    }
}

/// Returns the VM that the restore has made and that stays.
async fn undo(
    context: &RestoreContext,
    request: &RestoreRequest,
    notes: &mut Vec<String>,
) -> Result<Option<VmGuid>, JobError> {
    let hypervisor = &context.hypervisor;
    let lease = &context.lease;
    lease.wait_to_mutate().await?;

    let roots = hypervisor.storage_roots().await?;
    let wanted = request.clone();
    let job = lease.job();
    let begun = move || {
        reachable(wanted.destination.named_folder(), &roots)?;
        location::begun(&wanted, &wanted.name, &roots, job)
    };
    let Some((folder, mut progress)) = blocking(begun).await?? else { return Ok(None) };

    let restored_vm = match progress.made {
        Some(vm) => Some(vm),
        None => planned_vms::find_unrecorded(context, &folder, &progress).await?,
    };
    let depends_on_export = request.is_instant() && !progress.hydrated;

    if let Some(vm) = restored_vm.filter(|_| depends_on_export) {
        if progress.made.is_none() {
            check_is_restored_vm(context, request, progress.replaced.as_ref(), vm).await?;
        }
        let name =
            hypervisor.vm(vm).await.map_or_else(|_| request.name.clone(), |state| state.vm.name);

        tracing::info!(%vm, "removing a VM that runs from its recovery point");
        hypervisor.discard_vm(lease, vm).await?;
        notes.push(removal_note(&name, vm, progress.replaced.as_ref()));
        progress.made = None;
        progress.keep(&folder).await?;
    }
    if let Some(instant) = hypervisor.instant_recovery().filter(|_| request.is_instant()) {
        instant.end_export(lease).await?;
    }

    if let Some(vm) = restored_vm.filter(|_| !depends_on_export) {
        // An instant recovery has its VM recorded long before that gets its role.
        if progress.made.is_none() || request.is_instant() {
            completion::complete_stopped(context, &progress, vm, notes).await?;
        } else {
            completion::take_over_disks(context, &progress, vm, notes).await?;
        }

        notes.push(format!(
            "VM {:?} ({vm}) was there already when the restore was given up, and stays with its \
             definition in {}: start it to check",
            request.name,
            folder.display()
        ));
        notes.extend(leave_replaced_files(context, &folder, &progress).await);
        host_record::end(context, &folder).await;
        return Ok(Some(vm));
    }

    renames::revert(context, &folder, &mut progress).await?;
    recovery::bring_back(context, &folder, &mut progress, notes).await?;

    if let Some(advice) = kept_folders::advice(&folder, &progress)
        && takeover::status(context).await?.has_failed
    {
        progress.stopped = None;
        progress.replaced = None;
        progress.keep(&folder).await?;
        folder_index::add(context, &folder).await;
        notes.push(advice);
        return Ok(None);
    }

    lease.may_mutate()?;
    tracing::info!(folder = %folder.display(), "removing the files of a restore that was given up");
    let place = folder.clone();
    if !blocking(move || own_files::remove(&place, &progress)).await?? {
        notes.push(own_files::others(&folder));
    }
    folder_index::remove(&context.state_dir, job).await;
    Ok(None)
}

/// A VM that was found only by its disks may be another one, to which somebody has attached such a disk.
async fn check_is_restored_vm(
    context: &RestoreContext,
    request: &RestoreRequest,
    replaced: Option<&ReplacedVm>,
    vm: VmGuid,
) -> Result<(), JobError> {
    let has_its_name =
        |name: &str| name == request.name || replaced.is_some_and(|old_vm| old_vm.name == name);

    let seen = context.hypervisor.inventory().await?;
    if let Some(other) = seen.vms.iter().find(|seen| seen.guid == vm && !has_its_name(&seen.name)) {
        return Err(JobError::TargetTaken(format!(
            "VM {:?} ({vm}) uses a disk of this restore, which is incomplete: detach it there",
            other.name
        )));
    }
    Ok(())
}

/// Checks that the volumes where the restore may have begun can be searched. On Windows, every path
/// on an unavailable volume appears not to exist. Blocks.
fn reachable(folder: Option<&Path>, roots: &[(PathBuf, u64)]) -> Result<(), JobError> {
    let look = |place: &Path| {
        std::fs::metadata(place).map(drop).map_err(JobError::file("look into", place))
    };
    let Some(folder) = folder else { return roots.iter().try_for_each(|(root, _)| look(root)) };
    let volume = roots.iter().map(|(root, _)| root.as_path()).find(|root| is_within(folder, root));
    match volume.or_else(|| folder.ancestors().last()) {
        Some(volume) if !volume.as_os_str().is_empty() => look(volume),
        _ => Ok(()),
    }
}

fn removal_note(name: &str, vm: VmGuid, replaced: Option<&ReplacedVm>) -> String {
    let mut note = format!("VM {name:?} ({vm}) was removed with all that it had written");

    let excluded_disks = replaced.iter().flat_map(|replaced| &replaced.reattach);
    let paths = Vec::from_iter(excluded_disks.map(|file| file.to_string_lossy()));
    if !paths.is_empty() {
        note.push_str(", except that these excluded disks keep its writes: ");
        note.push_str(&paths.join(", "));
    }
    note
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_folder_means_nothing_only_while_its_volume_is_there() {
        let dir = tempfile::tempdir().expect("a folder");
        let volume = dir.path().join("Volume1");
        let roots = [(volume.clone(), 1)];
        let named = volume.join("web");
        for folder in [None, Some(named.as_path())] {
            reachable(folder, &roots).expect_err("the volume is away");
        }
        reachable(Some(&dir.path().join("elsewhere")), &roots).expect("no volume");
        std::fs::create_dir(&volume).expect("made");
        for folder in [None, Some(named.as_path())] {
            reachable(folder, &roots).expect("the volume is back");
        }
    }
}
