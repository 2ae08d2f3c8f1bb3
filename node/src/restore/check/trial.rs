//! Has the hypervisor validate a recovery point's VM on a copy of its configuration files.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Hypervisor, NewVm, TrialDepth};
use outrider_proto::standby::standby_name;
use tokio::sync::{RwLock, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::job::JobError;
use crate::restore::check::inputs::RestoreInputs;
use crate::restore::write::config::{config_path, write_config_file};
use crate::restore::{DEFINITION_FOLDER, blocking, remove_if_empty};

const TRIAL_NAME: &str = "Outrider trial import";
const TRIAL_FOLDER: &str = "trial-import";

/// The files of all trials of dry runs together. A saved state is as large as the memory of its VM.
const MAX_PREVIEW_BYTES: u32 = 1 << 30;
/// What a trial counts as at least, so that eight run at a time.
const MIN_TRIAL_BYTES: u32 = MAX_PREVIEW_BYTES / 8;

/// The trials of this host's dry runs. Each has a subfolder of one folder in `scratch`.
pub(crate) struct PreviewTrials {
    scratch: PathBuf,
    free_bytes: Semaphore,
    /// Shared by the running trials, and held alone to clean their common folder.
    folder_lock: RwLock<()>,
    trials_begun: AtomicU64,
}

/// How the trial of a dry run has ended.
pub(super) enum TrialOutcome {
    /// With the changes that the hardware needs.
    Validated(Vec<String>),
    TooLarge,
    TimedOut,
}

impl PreviewTrials {
    pub(crate) fn new(scratch: PathBuf) -> Self {
        Self {
            scratch,
            free_bytes: Semaphore::new(MAX_PREVIEW_BYTES as usize),
            folder_lock: RwLock::default(),
            trials_begun: AtomicU64::new(0),
        }
    }

    pub(super) async fn run(
        &self,
        inputs: RestoreInputs<'_>,
        lease: &Lease,
        new: NewVm,
        deadline: Instant,
    ) -> Result<TrialOutcome, JobError> {
        let config_bytes: u64 = inputs.manifest.config.iter().map(|file| file.size).sum();
        let Ok(config_bytes @ ..=MAX_PREVIEW_BYTES) = u32::try_from(config_bytes) else {
            return Ok(TrialOutcome::TooLarge);
        };
        let space = self.free_bytes.acquire_many(config_bytes.max(MIN_TRIAL_BYTES));
        let Ok(_space) = timeout_at(deadline, space).await else {
            return Ok(TrialOutcome::TimedOut);
        };

        // While no trial runs, all that is there is left from an interrupted one.
        let hypervisor = inputs.hypervisor.as_ref();
        if let Ok(_only_user) = self.folder_lock.try_write() {
            clean_up(hypervisor, lease, &self.scratch).await?;
        }

        let running = self.folder_lock.read().await;
        let common_folder = folder_in(&self.scratch)?;
        let number = self.trials_begun.fetch_add(1, Ordering::Relaxed);
        let parent = common_folder.join(number.to_string());

        let trial = validate_copy(inputs, lease, new, &parent, TrialDepth::Validate);
        let outcome = match timeout_at(deadline, Box::pin(trial)).await {
            Ok(changes) => changes.map(TrialOutcome::Validated),
            Err(_) => clean_up(hypervisor, lease, &parent).await.map(|()| TrialOutcome::TimedOut),
        };
        blocking(move || remove_if_empty(&parent)).await?;
        drop(running);

        if let Ok(_only_user) = self.folder_lock.try_write() {
            blocking(move || remove_if_empty(&common_folder)).await?;
        }
        outcome
    }
}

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
