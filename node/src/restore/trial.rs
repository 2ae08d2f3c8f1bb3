//! Has the hypervisor validate a recovery point's VM on a copy of its configuration files.

use std::path::Path;

use outrider_hypervisor::NewVm;
use outrider_hypervisor::lease::Lease;

use super::new_vm::config_path;
use super::preflight::RestoreInputs;
use super::steps::write_config_file;
use super::{DEFINITION_FOLDER, blocking};
use crate::job::JobError;

const TRIAL_NAME: &str = "Outrider trial import";
const TRIAL_FOLDER: &str = "trial-import";

/// Works in a subfolder of `parent`, and also removes what an interrupted trial has left there.
pub(super) async fn validate_copy(
    inputs: RestoreInputs<'_>,
    lease: &Lease,
    new: NewVm,
    parent: &Path,
) -> Result<(), JobError> {
    let RestoreInputs { hypervisor, reader, manifest, .. } = inputs;
    let Some(planned) = hypervisor.planned_vms().filter(|it| it.validates_hardware(&new)) else {
        return Ok(());
    };
    let folder =
        std::path::absolute(parent.join(TRIAL_FOLDER)).map_err(JobError::file("find", parent))?;
    planned.remove_planned(lease, &folder).await?;
    let files = folder.join(DEFINITION_FOLDER);
    let definition = files.join(new.definition.file_name().unwrap_or_default());
    blocking(move || std::fs::create_dir_all(&files).map_err(JobError::file("create", &files)))
        .await??;
    let validation = async {
        for file in &manifest.config {
            let path = folder.join(config_path(file, DEFINITION_FOLDER));
            write_config_file(reader, file, manifest.chunk_size, &path).await?;
        }
        let copy = NewVm { name: TRIAL_NAME.into(), definition, folder: folder.clone(), ..new };
        Ok(planned.validate_hardware(lease, &copy).await?)
    };
    let result = Box::pin(validation).await;
    if let Err(error) = blocking(move || std::fs::remove_dir_all(folder)).await? {
        tracing::warn!(%error, "cannot remove the files of a trial import");
    }
    result
}
