//! Test restores: the restored VM is removed after the check, whatever the result.
//!
//! The VM has a name of its own, and its folder keeps the progress file until everything else in it
//! is gone. So every attempt finds what an earlier one left, also after the agent was killed.

use std::path::PathBuf;
use std::sync::Arc;

use outrider_hypervisor::{PowerState, VmSummary};
use outrider_proto::ids::VmKey;
use outrider_proto::rpc;

use crate::job::{JobError, JobOutcome};
use crate::pipeline::JobCounters;
use crate::restore::check::location;
use crate::restore::finish::deletion::own_files::remove_test_folder;
use crate::restore::progress::file::ProgressFile;
use crate::restore::register::planned_vms;
use crate::restore::{RestoreContext, blocking};

/// Restores and checks a VM, then removes it. With `discard_only`, it only removes what earlier
/// attempts left.
pub(crate) async fn run(
    context: &RestoreContext,
    message: &rpc::JobLease,
    vm: VmKey,
    work: &rpc::RestoreWork,
    stats: &Arc<JobCounters>,
) -> JobOutcome {
    if !work.discard_only
        && let Err(error) = check_folders(context, work).await
    {
        // An earlier attempt may have made the VM while the place was still there.
        return JobOutcome::failed(error, message.attempt <= 1);
    }
    let mut outcome = match work.discard_only {
        true => JobOutcome { data_safe: true, ..JobOutcome::default() },
        false => crate::restore::restore(context, message, vm, work, stats).await,
    };
    if outcome.error.as_ref().is_some_and(JobError::is_superseded) {
        // The next attempt removes it.
        return outcome;
    }
    outcome.restored_vm = None;
    context.phase("removing the test VM");
    match remove(context, work).await {
        Ok(kept) => {
            outcome.host_clean = true;
            outcome.warnings.extend(kept.iter().map(|file| {
                format!(
                    "{} was kept: the test restore did not write this disk, or another VM uses it",
                    file.display()
                )
            }));
        }
        Err(error) if error.is_superseded() => outcome.error = Some(error),
        Err(error) => {
            tracing::warn!(vm = work.target_name, %error, "a test VM could not be removed yet");
            outcome.host_clean = false;
            outcome.warnings.push(format!(
                "the test VM {:?} could not be removed at once, which is repeated until it succeeds: {error}",
                work.target_name
            ));
        }
    }
    outcome
}

/// Checks that the places are there where the VM is made, and where it is looked for afterwards.
async fn check_folders(context: &RestoreContext, work: &rpc::RestoreWork) -> Result<(), JobError> {
    let (wanted, roots) = (work.clone(), context.hypervisor.storage_roots().await?);
    blocking(move || location::answer(&wanted, &roots)).await?
}

/// Removes the VM and all files that this job made on the host. Returns the disks that stay.
async fn remove(
    context: &RestoreContext,
    work: &rpc::RestoreWork,
) -> Result<Vec<PathBuf>, JobError> {
    let (hypervisor, lease) = (&context.hypervisor, &context.lease);
    lease.wait_to_mutate().await?;
    check_folders(context, work).await?;
    let roots = hypervisor.storage_roots().await?;
    let (wanted, job) = (work.clone(), lease.job());
    let begun = move || location::begun(&wanted, &wanted.target_name, &roots, job);
    let begun = blocking(begun).await??;
    if let Some((folder, progress)) = &begun {
        planned_vms::remove(&context.hypervisor, &context.lease, folder).await?;
        // From here on, another attempt must not go on with this VM: parts of it may be missing.
        ProgressFile { writes: progress.writes.clone(), ..ProgressFile::new(job, progress.point) }
            .keep(folder)
            .await?;
    }
    let made = begun.as_ref().and_then(|(_, progress)| progress.made);
    let is_test_vm = |vm: &&VmSummary| vm.name == work.target_name || Some(vm.guid) == made;
    for vm in hypervisor.inventory().await?.vms.iter().filter(is_test_vm) {
        let Some((folder, _)) = &begun else {
            return Err(JobError::TargetTaken(format!(
                "VM {:?} exists, but its folder does not: check that its volume is available",
                vm.name
            )));
        };
        tracing::info!(vm = %vm.guid, folder = %folder.display(), "removing a test VM");
        if vm.power != PowerState::Off {
            hypervisor.stop_vm(lease, vm.guid).await?;
        }
        hypervisor.discard_vm(lease, vm.guid).await?;
    }
    let Some((folder, progress)) = begun else { return Ok(Vec::new()) };
    let vms = hypervisor.inventory().await?.vms;
    let others = vms.iter().filter(|vm| !is_test_vm(vm));
    let attached: Vec<PathBuf> =
        others.flat_map(|vm| &vm.disks).map(|disk| disk.path.clone().into()).collect();
    lease.may_mutate()?;
    blocking(move || remove_test_folder(&folder, &progress, &attached)).await?
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use outrider_proto::ids::{JobId, PointId};

    use super::*;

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
        let begun = || location::begun(&work, &work.target_name, &roots, job).expect("readable");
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
        let elsewhere =
            rpc::RestoreWork { target_folder: parent.display().to_string(), ..work.clone() };
        location::answer(&elsewhere, &roots).expect_err("it does not exist");
        std::fs::create_dir(&parent).expect("made");
        location::answer(&elsewhere, &roots).expect("it exists");
        let own = parent.join(&work.target_name);
        std::fs::create_dir(&own).expect("made");
        ProgressFile::new(job, PointId::random()).save(&own).expect("written");
        let found = location::begun(&elsewhere, &work.target_name, &roots, job).expect("readable");
        assert_eq!(found.map(|(folder, _)| folder), Some(own));
    }
}
