//! Has the hypervisor validate a recovery point's VM on a copy of its configuration files.

use std::path::{Path, PathBuf};

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Hypervisor, NewVm, TrialDepth};
use outrider_proto::standby::standby_name;

use crate::job::JobError;
use crate::restore::check::inputs::RestoreInputs;
use crate::restore::write::config::{config_path, write_config_file};
use crate::restore::{DEFINITION_FOLDER, blocking};

const TRIAL_NAME: &str = "Outrider trial import";
const TRIAL_FOLDER: &str = "trial-import";

/// Works in a subfolder of `parent`, and also removes what an interrupted trial has left there.
/// Returns the changes that the hardware needs.
pub(crate) async fn validate_copy(
    inputs: RestoreInputs<'_>,
    lease: &Lease,
    mut new: NewVm,
    parent: &Path,
    depth: TrialDepth,
) -> Result<Vec<String>, JobError> {
    let RestoreInputs { hypervisor, reader, manifest, .. } = inputs;
    let Some(planned) = hypervisor.planned_vms().filter(|vms| vms.validates_hardware(&new)) else {
        return Ok(Vec::new());
    };

    let folder = folder_in(parent)?;
    clean_up(hypervisor.as_ref(), lease, parent).await?;

    let subfolder = folder.join(DEFINITION_FOLDER);
    let definition = subfolder.join(new.definition.file_name().unwrap_or_default());
    blocking(move || {
        std::fs::create_dir_all(&subfolder).map_err(JobError::file("create", &subfolder))
    })
    .await??;

    let validation = async {
        for file in &manifest.config {
            let path = folder.join(config_path(file, DEFINITION_FOLDER));
            write_config_file(reader, file, manifest.chunk_size, &path).await?;
        }

        // A registered VM must be neither listed nor connected.
        let name = standby_name(TRIAL_NAME, lease.job());
        new.networks.disconnect |= depth == TrialDepth::Register;
        let copy =
            NewVm { name, definition, folder: folder.clone(), other_folders: Vec::new(), ..new };
        Ok(planned.validate_hardware(lease, &copy, depth).await?)
    };

    let result = Box::pin(validation).await;
    match result {
        Ok(_) => remove_files(folder).await?,
        Err(_) => clean_up(hypervisor.as_ref(), lease, parent).await?,
    }
    result
}

/// Removes the VM and the files of a trial that has failed or was interrupted.
pub(crate) async fn clean_up(
    hypervisor: &dyn Hypervisor,
    lease: &Lease,
    parent: &Path,
) -> Result<(), JobError> {
    let Some(planned) = hypervisor.planned_vms() else { return Ok(()) };
    let folder = folder_in(parent)?;
    let Some(folder) = blocking(move || folder.is_dir().then_some(folder)).await? else {
        return Ok(());
    };

    planned.remove_planned(lease, &folder).await?;
    if let Some(vm) = planned.realized_in(&folder).await? {
        hypervisor.discard_vm(lease, vm).await?;
    }
    remove_files(folder).await
}

fn folder_in(parent: &Path) -> Result<PathBuf, JobError> {
    std::path::absolute(parent.join(TRIAL_FOLDER)).map_err(JobError::file("find", parent))
}

async fn remove_files(folder: PathBuf) -> Result<(), JobError> {
    if let Err(error) = blocking(move || outrider_process::io::fs::remove_tree(&folder)).await? {
        tracing::warn!(%error, "cannot remove the files of a trial import");
    }
    Ok(())
}
