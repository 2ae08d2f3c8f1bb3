//! The steps that make a registered VM usable. They need only the progress file, so that they also run
//! when the restore has failed or was cancelled. Each can be repeated.

use std::path::PathBuf;

use outrider_hypervisor::history::ImageFile;
use outrider_hypervisor::{HypervisorError, NewVm};
use outrider_proto::ids::VmGuid;
use serde::{Deserialize, Serialize};

use super::recovery;
use crate::job::JobError;
use crate::restore::RestoreContext;
use crate::restore::finish::deletion::sources;
use crate::restore::progress::file::ProgressFile;

/// What the hypervisor was asked to register.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Registration {
    pub(crate) vm: NewVm,
    /// Each disk that takes the place of a file that was backed up, with that file.
    pub(crate) successions: Vec<(PathBuf, ImageFile)>,
}

/// Completes a VM that its restore is not going to start: its access rights, its saved state, its
/// cluster role and its disks.
pub(crate) async fn complete_stopped(
    context: &RestoreContext,
    progress: &ProgressFile,
    vm: VmGuid,
    notes: &mut Vec<String>,
) -> Result<(), JobError> {
    let planned_vms = context.hypervisor.planned_vms();

    if let Some((planned_vms, registration)) = planned_vms.zip(progress.registration.as_ref()) {
        let new = NewVm { stays_off: true, exported: false, ..registration.vm.clone() };
        notes.extend(planned_vms.finish_vm(&context.lease, vm, &new).await?);
    }
    take_over_disks(context, progress, vm, notes).await
}

/// Gives the VM the excluded disks of the one that it replaces, and records whose place its own take.
pub(crate) async fn take_over_disks(
    context: &RestoreContext,
    progress: &ProgressFile,
    vm: VmGuid,
    notes: &mut Vec<String>,
) -> Result<(), JobError> {
    if let Some(registration) = &progress.registration
        && let Err(error) = sources::record_successors(context, vm, &registration.successions).await
    {
        tracing::warn!(%error, "cannot record the restored disks; the next restore will keep them");
    }

    let Some(attachment) = context.hypervisor.disk_attachment() else { return Ok(()) };
    let Some(replaced) = &progress.replaced else { return Ok(()) };

    for attached in &replaced.reattach {
        // After an earlier attempt, the restored VM itself may hold the file's lock.
        let chain = replaced.chains.iter().find(|chain| chain.first() == Some(attached));
        if let Some(chain) = chain
            && context.hypervisor.files_in_use(chain, None).await.is_ok_and(|used| !used.is_empty())
        {
            continue;
        }

        let file = recovery::current_file(context, replaced, attached).await?;
        let outcome = match attachment.attach_disk(&context.lease, vm, &file, None).await {
            Ok(()) => "it was attached again, with its present content".to_owned(),
            Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
            Err(error) => format!("it is kept, but could not be attached ({error})"),
        };
        notes.push(format!("{} is excluded from backups: {outcome}", file.display()));
    }
    Ok(())
}
