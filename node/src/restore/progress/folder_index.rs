//! The folders that restores on this host have begun. An operator may name any folder, so the files of
//! a failed restore could not be found otherwise.
//!
//! An entry is only a pointer. The progress file in the folder says whose files these are.

use std::path::{Path, PathBuf};

use outrider_proto::ids::JobId;

use super::file::ProgressFile;
use crate::job::{JobContext, JobError, record_file};
use crate::restore::blocking;

/// Folder in `state_dir`.
const FOLDER: &str = "restore-folders";

/// Call this after the progress file is written. A full system volume must not fail the restore.
pub(crate) async fn add(context: &JobContext, folder: &Path) {
    let entry = entry_path(&context.state_dir, context.lease.job());
    if let Err(error) = record_file::write(entry, &folder).await {
        tracing::warn!(%error, "cannot record the folder of a restore");
    }
}

pub(crate) async fn remove(state_dir: &Path, job: JobId) {
    record_file::remove(entry_path(state_dir, job)).await;
}

/// The folder of the job itself, if it still has its progress file.
pub(crate) async fn of_job(
    context: &JobContext,
) -> Result<Option<(PathBuf, ProgressFile)>, JobError> {
    let job = context.lease.job();
    let entry = entry_path(&context.state_dir, job);
    let Some(folder) = record_file::read::<PathBuf>(entry).await? else { return Ok(None) };

    blocking(move || Ok(ProgressFile::find(&folder, job)?.map(|progress| (folder, progress))))
        .await?
}

pub(crate) async fn list(state_dir: &Path) -> Result<Vec<(JobId, PathBuf)>, JobError> {
    let mut folders = Vec::new();
    for entry in record_file::list(state_dir.join(FOLDER)).await? {
        let job = entry.file_stem().and_then(|stem| stem.to_str()?.parse::<JobId>().ok());
        let folder = record_file::read::<PathBuf>(entry).await?;
        folders.extend(job.zip(folder));
    }
    Ok(folders)
}

fn entry_path(state_dir: &Path, job: JobId) -> PathBuf {
    state_dir.join(FOLDER).join(format!("{job}.json"))
}
