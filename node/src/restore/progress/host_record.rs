//! What a host remembers of a restore outside the VM's folder, from the VM's definition until the
//! coordinators have the result.
//!
//! An attempt that finds no progress file starts over, and in place it would replace the restored VM
//! with all that this has written. The record tells it that the file is missing for another reason:
//! its volume is away, or the restore has ended and only the report was lost.

use std::path::{Path, PathBuf};

use outrider_proto::error_code;
use outrider_proto::ids::VmKey;
use serde::{Deserialize, Serialize};

use crate::job::{JobContext, JobError, JobOutcome, record_file};
use crate::restore::blocking;
use crate::restore::progress::file::{PROGRESS_FILE, ProgressFile};
use crate::restore::request::RestoreRequest;

/// Folder in `state_dir`.
const FOLDER: &str = "restores";

#[derive(Serialize, Deserialize)]
struct HostRecord {
    /// The folder of the restored VM.
    folder: PathBuf,
    stage: RestoreStage,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum RestoreStage {
    Defined,
    /// The running attempt is the last one.
    Ending,
    Ended(RecordedOutcome),
}

#[derive(Serialize, Deserialize)]
struct RecordedOutcome {
    data_safe: bool,
    host_clean: bool,
    /// Code and message.
    error: Option<(String, String)>,
    warnings: Vec<String>,
    restored_vm: Option<VmKey>,
    summary: String,
}

/// Runs an attempt of a restore, unless an earlier one has ended it.
pub(crate) async fn restore_once(
    context: &JobContext,
    request: &RestoreRequest,
    attempt: impl Future<Output = JobOutcome>,
) -> JobOutcome {
    let may_continue = match load(context).await {
        Ok(None) => Ok(()),
        Ok(Some(HostRecord { folder, stage: RestoreStage::Ended(outcome) })) => {
            ProgressFile::remove(&folder).await;
            return outcome.into();
        }
        Ok(Some(record)) => resume(context, &record.folder).await,
        Err(error) => Err(error),
    };
    if let Err(error) = may_continue {
        return JobOutcome::failed(error.restated(true), false);
    }

    let mut outcome = attempt.await;

    // A restore that fails for good is undone, which would discard what the VM has written.
    if let Some(folder) = conclude(context, &outcome).await.filter(|_| request.is_instant())
        && let Some(error) = outcome.error.as_mut().filter(|error| !error.is_superseded())
        && !matches!(find_progress(context, &folder).await, Ok(None))
    {
        *error = error.restated(true);
    }
    outcome
}

/// Runs an attempt that undoes a restore, unless that has ended with a VM that stays.
pub(crate) async fn undo_once(
    context: &JobContext,
    attempt: impl Future<Output = JobOutcome>,
) -> JobOutcome {
    if let Ok(Some(HostRecord { folder, stage: RestoreStage::Ended(ended) })) = load(context).await
    {
        ProgressFile::remove(&folder).await;
        let RecordedOutcome { mut warnings, restored_vm, .. } = ended;
        warnings.push(format!(
            "the restore had already ended on its host; the restored VM stays, with its files in {}",
            folder.display()
        ));
        return JobOutcome { host_clean: true, warnings, restored_vm, ..JobOutcome::default() };
    }

    let outcome = attempt.await;
    conclude(context, &outcome).await;
    outcome
}

/// Records that the VM exists, before it is started.
pub(crate) async fn vm_defined(context: &JobContext, folder: &Path) {
    save(context, folder, RestoreStage::Defined).await;
}

/// Has the progress file removed as soon as the outcome of this attempt is recorded.
pub(crate) async fn end(context: &JobContext, folder: &Path) {
    if !save(context, folder, RestoreStage::Ending).await {
        ProgressFile::remove(folder).await;
    }
}

/// Removes the record of a job whose final result the coordinators have.
pub(crate) async fn forget(context: &JobContext) {
    record_file::remove(path(context)).await;
}

async fn resume(context: &JobContext, folder: &Path) -> Result<(), JobError> {
    if find_progress(context, folder).await?.is_none() {
        return Err(JobError::HostUnsuitable(format!(
            "the restored VM exists, but {} is missing: make its volume available",
            folder.join(PROGRESS_FILE).display()
        )));
    }

    vm_defined(context, folder).await;
    Ok(())
}

/// Records the outcome of a last attempt. After another one, returns the folder of its VM, if any.
async fn conclude(context: &JobContext, outcome: &JobOutcome) -> Option<PathBuf> {
    let HostRecord { folder, stage } = load(context).await.ok()??;
    if matches!(stage, RestoreStage::Defined) || outcome.restored_vm.is_none() {
        return Some(folder);
    }

    save(context, &folder, RestoreStage::Ended(outcome.into())).await;
    ProgressFile::remove(&folder).await;
    None
}

async fn find_progress(
    context: &JobContext,
    folder: &Path,
) -> Result<Option<ProgressFile>, JobError> {
    let folder = folder.to_owned();
    let job = context.lease.job();
    blocking(move || ProgressFile::find(&folder, job)).await?
}

async fn load(context: &JobContext) -> Result<Option<HostRecord>, JobError> {
    record_file::read(path(context)).await
}

/// Returns whether it succeeded. A full system volume must not keep a VM from being restored.
async fn save(context: &JobContext, folder: &Path, stage: RestoreStage) -> bool {
    let record = HostRecord { folder: folder.to_owned(), stage };
    let written = record_file::write(path(context), &record).await;
    written
        .inspect_err(|error| tracing::warn!(%error, "cannot record the stage of a restore"))
        .is_ok()
}

fn path(context: &JobContext) -> PathBuf {
    context.state_dir.join(FOLDER).join(format!("{}.json", context.lease.job()))
}

impl From<&JobOutcome> for RecordedOutcome {
    fn from(outcome: &JobOutcome) -> Self {
        Self {
            data_safe: outcome.data_safe,
            host_clean: outcome.host_clean,
            error: outcome.error.as_ref().map(|e| (e.code().code.to_owned(), e.to_string())),
            warnings: outcome.warnings.clone(),
            restored_vm: outcome.restored_vm.clone(),
            summary: outcome.summary.clone(),
        }
    }
}

impl From<RecordedOutcome> for JobOutcome {
    fn from(recorded: RecordedOutcome) -> Self {
        let RecordedOutcome { data_safe, host_clean, error, warnings, restored_vm, summary } =
            recorded;
        let error = error.map(|(code, message)| JobError::Restated {
            code: *error_code::find(&code).unwrap_or(&error_code::INTERNAL),
            message,
            retry: false,
        });
        Self {
            data_safe,
            host_clean,
            error,
            warnings,
            restored_vm,
            summary,
            sender: crate::job::DeferredAnswer::default(),
            standby: None,
        }
    }
}
