//! Test restores: the restored VM is removed after the check, whatever the result.
//!
//! The VM has a name of its own, and its folder keeps the progress file until everything else in it
//! is gone. So every attempt finds what an earlier one left, also after the agent was killed.

use std::path::PathBuf;

use outrider_hypervisor::{PowerState, VmSummary};

use super::deletion::own_files::remove_test_folder;
use crate::job::{JobError, JobOutcome};
use crate::restore::check::location;
use crate::restore::progress::file::ProgressFile;
use crate::restore::register::planned_vms;
use crate::restore::request::RestoreRequest;
use crate::restore::{RestoreContext, blocking};

/// Checks that the places are there where the VM is made, and where it is looked for afterwards.
pub(crate) async fn check_folders(
    context: &RestoreContext,
    request: &RestoreRequest,
) -> Result<(), JobError> {
    let roots = context.hypervisor.storage_roots().await?;
    let request = request.clone();
    blocking(move || location::check_searchable(&request, &roots)).await?
}

/// Removes the test VM, and adds to the outcome of its restore how that went.
pub(crate) async fn remove_after(
    context: &RestoreContext,
    request: &RestoreRequest,
    mut outcome: JobOutcome,
) -> JobOutcome {
    // The next attempt removes it.
    if outcome.error.as_ref().is_some_and(JobError::is_superseded) {
        return outcome;
    }

    context.phase("removing the test VM");
    let removal = remove(context, request).await;
    outcome.restored_vm = None;
    outcome.host_clean = removal.is_ok();

    match removal {
        Ok(kept_disks) => {
            for disk in kept_disks {
                outcome.warnings.push(format!(
                    "{} was kept: the test restore did not write this disk, or another VM uses it",
                    disk.display()
                ));
            }
        }
        Err(error) if error.is_superseded() => outcome.error = Some(error),
        Err(error) => {
            tracing::warn!(vm = request.name, %error, "a test VM could not be removed yet");
            outcome.warnings.push(format!(
                "the test VM {:?} could not be removed at once, which is repeated until it \
                 succeeds: {error}",
                request.name
            ));
        }
    }
    outcome
}

/// Removes the VM and all files that this job made on the host. Returns the disks that stay.
async fn remove(
    context: &RestoreContext,
    request: &RestoreRequest,
) -> Result<Vec<PathBuf>, JobError> {
    let hypervisor = &context.hypervisor;
    let lease = &context.lease;
    lease.wait_to_mutate().await?;

    let Some((folder, progress)) = find_folder(context, request).await? else {
        check_vm_is_gone(context, request).await?;
        return Ok(Vec::new());
    };
    planned_vms::remove(hypervisor, lease, &folder).await?;

    // From here on, another attempt must not go on with this VM: parts of it may be missing.
    let mut restarted = ProgressFile::new(lease.job(), progress.point);
    restarted.writes.clone_from(&progress.writes);
    restarted.keep(&folder).await?;

    // A clone that somebody has made of the test VM has its name, too.
    let is_test_vm =
        |vm: &&VmSummary| progress.made.map_or(vm.name == request.name, |guid| vm.guid == guid);
    for vm in hypervisor.inventory().await?.vms.iter().filter(is_test_vm) {
        tracing::info!(vm = %vm.guid, folder = %folder.display(), "removing a test VM");
        if vm.power != PowerState::Off {
            hypervisor.stop_vm(lease, vm.guid).await?;
        }
        hypervisor.discard_vm(lease, vm.guid).await?;
    }

    // Somebody may have attached a disk of the test to another VM.
    let vms = hypervisor.inventory().await?.vms;
    let other_vms = vms.iter().filter(|vm| !is_test_vm(vm));
    let attached_disks: Vec<PathBuf> =
        other_vms.flat_map(|vm| &vm.disks).map(|disk| disk.path.clone().into()).collect();

    lease.may_mutate()?;
    blocking(move || remove_test_folder(&folder, &progress, &attached_disks)).await?
}

async fn find_folder(
    context: &RestoreContext,
    request: &RestoreRequest,
) -> Result<Option<(PathBuf, ProgressFile)>, JobError> {
    check_folders(context, request).await?;

    location::begun_by(context, request).await
}

/// Without its folder, nothing shows that a VM of the test's name belongs to this job.
async fn check_vm_is_gone(
    context: &RestoreContext,
    request: &RestoreRequest,
) -> Result<(), JobError> {
    let inventory = context.hypervisor.inventory().await?;
    if inventory.vms.iter().any(|vm| vm.name == request.name) {
        return Err(JobError::TargetTaken(format!(
            "VM {:?} exists, but its folder does not: check that its volume is available",
            request.name
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use outrider_proto::ids::{JobId, PointId};
    use outrider_proto::rpc;

    use super::*;
    use crate::restore::request::tests::request;

    #[test]
    fn a_folder_is_removed_and_one_that_an_earlier_attempt_removed_in_part_is_found_again() {
        let dir = tempfile::tempdir().expect("a folder");
        let roots = [(dir.path().to_owned(), 1)];
        let job = JobId::random();
        let work = rpc::RestoreWork {
            target_name: "outrider-test-0123abcd".into(),
            discard: true,
            ..rpc::RestoreWork::default()
        };
        let begun =
            || location::begun(&request(&work), &work.target_name, &roots, job).expect("readable");
        assert_eq!(begun(), None);
        let folder = dir.path().join(&work.target_name);
        std::fs::create_dir_all(folder.join("Virtual Hard Disks")).expect("made");
        std::fs::write(folder.join("Virtual Hard Disks").join("os.vhdx"), b"disk")
            .expect("written");
        std::fs::write(folder.join("notes"), b"text").expect("written");
        ProgressFile::new(job, PointId::random()).save(&folder).expect("written");
        assert_eq!(begun().map(|(folder, _)| folder), Some(folder.clone()));
        let mut progress = ProgressFile::new(job, PointId::random());
        let disk = [folder.join("Virtual Hard Disks").join("os.vhdx")];
        assert_eq!(remove_test_folder(&folder, &progress, &[]).expect("not its own"), disk);
        progress.will_write([Path::new("Virtual Hard Disks").join("os.vhdx")]);
        assert_eq!(
            remove_test_folder(&folder, &progress, &disk).expect("attached elsewhere"),
            disk
        );
        remove_test_folder(&folder, &progress, &[]).expect("removed");
        assert!(!folder.exists());

        // Killed between the last file and the folder.
        std::fs::create_dir(&folder).expect("made");
        assert_eq!(begun(), None);
        assert!(!folder.exists(), "an empty folder of that name is removed");

        // The operator's folder gets a folder for the VM, and keeps everything else.
        let parent = dir.path().join("tests");
        let elsewhere = request(&rpc::RestoreWork {
            target_folder: parent.display().to_string(),
            ..work.clone()
        });
        location::check_searchable(&elsewhere, &roots).expect_err("it does not exist");
        std::fs::create_dir(&parent).expect("made");
        location::check_searchable(&elsewhere, &roots).expect("it exists");
        let own = parent.join(&work.target_name);
        std::fs::create_dir(&own).expect("made");
        ProgressFile::new(job, PointId::random()).save(&own).expect("written");
        let found = location::begun(&elsewhere, &work.target_name, &roots, job).expect("readable");
        assert_eq!(found.map(|(folder, _)| folder), Some(own));
    }
}
