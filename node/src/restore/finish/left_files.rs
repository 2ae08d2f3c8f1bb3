//! The files that a restore has had to leave, and that no retry uses: those of a replaced VM whose
//! successor has not started, a single disk that could not be attached, and the hidden disks of an
//! abandoned rollback.
//!
//! The host lists them until an operator discards them. A file that has been written to or moved since
//! is in use again, and is forgotten.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use outrider_hypervisor::Hypervisor;
use outrider_proto::ids::{JobId, PointId};
use outrider_proto::rpc::RestoreFolder;
use serde::{Deserialize, Serialize};

use super::deletion::own_files;
use super::kept_folders::used_bytes;
use crate::job::{JobContext, JobError, record_file};
use crate::restore::progress::file::{ProgressFile, REPLACED_FOLDER};
use crate::restore::{blocking, is_gone, remove_if_empty};

/// Folder in `state_dir`.
const FOLDER: &str = "left-files";

/// What a job says about its files.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct LeftFiles {
    pub(crate) point: PointId,
    /// The id of the VM that was backed up; empty if it is unknown.
    pub(crate) vm: String,
    pub(crate) vm_name: String,
    pub(crate) folder: PathBuf,
    /// Why they have stayed.
    pub(crate) reason: String,
    /// Folders of the job that are removed with the files if they are empty then, innermost first.
    pub(crate) own_folders: Vec<PathBuf>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Record {
    job: JobId,
    description: LeftFiles,
    /// Each with the time of its last change.
    files: Vec<(PathBuf, SystemTime)>,
    recorded: SystemTime,
}

pub(crate) fn advice(job: JobId) -> String {
    format!("`outrider host orphans` lists what `outrider host discard-disks {job}` deletes")
}

/// Records the files of the replaced VM that the plan would have deleted. Returns whether there are any.
pub(super) async fn record_replaced(
    context: &JobContext,
    folder: &Path,
    progress: &ProgressFile,
) -> bool {
    let Some((deletions, replaced)) = progress.deletions.as_ref().zip(progress.replaced.as_ref())
    else {
        return false;
    };

    let mut own_folders = own_files::disk_folders(folder, progress);
    own_folders.push(folder.join(REPLACED_FOLDER));
    let description = LeftFiles {
        point: progress.point,
        vm: progress.origin.as_ref().map(|origin| origin.vm.clone()).unwrap_or_default(),
        vm_name: replaced.name.clone(),
        folder: folder.to_owned(),
        reason: "a restore has replaced the VM with these files, and has not seen the restored VM \
                 start"
            .to_owned(),
        own_folders,
    };
    record(context, description, deletions.pending_files(folder, progress)).await
}

/// Returns whether any of the files exists, and is listed from now on.
pub(crate) async fn record(
    context: &JobContext,
    description: LeftFiles,
    paths: Vec<PathBuf>,
) -> bool {
    record_of(&context.state_dir, context.lease.job(), description, paths).await
}

/// Like [`record`], for the files of any job.
pub(crate) async fn record_of(
    state_dir: &Path,
    job: JobId,
    description: LeftFiles,
    paths: Vec<PathBuf>,
) -> bool {
    let with_time = |path: PathBuf| modified(&path).map(|time| (path, time));
    let files = blocking(move || Vec::from_iter(paths.into_iter().filter_map(with_time))).await;
    let files = files.unwrap_or_default();
    let Some(recorded) = files.iter().map(|(_, time)| *time).max() else { return false };

    let record = Record { job, description, files, recorded };
    let written = record_file::write(record_path(state_dir, job), &record).await;
    written.inspect_err(|error| tracing::warn!(%error, "cannot record the files that stay")).is_ok()
}

/// For files that a later attempt of the job has put to use.
pub(crate) async fn forget(context: &JobContext) {
    record_file::remove(record_path(&context.state_dir, context.lease.job())).await;
}

/// What this host lists. The files of the jobs in `discard` are deleted first.
pub(crate) async fn survey(
    hypervisor: &dyn Hypervisor,
    state_dir: &Path,
    discard: &[String],
) -> Result<Vec<RestoreFolder>, JobError> {
    let mut listed = Vec::new();

    for path in record_file::list(state_dir.join(FOLDER)).await? {
        let Some(record) = record_file::read::<Record>(path.clone()).await? else { continue };

        let examined = record.clone();
        let Some(files) = blocking(move || examined.unchanged_files()).await? else { continue };
        if files.is_empty() {
            record_file::remove(path).await;
            continue;
        }

        let mut failure = String::new();
        if discard.contains(&record.job.to_string()) {
            let Err(error) = delete(hypervisor, &record, &files).await else {
                record_file::remove(path).await;
                continue;
            };
            failure = error.to_string();
        }
        listed.push(blocking(move || record.describe(&files, failure)).await?);
    }
    Ok(listed)
}

async fn delete(
    hypervisor: &dyn Hypervisor,
    record: &Record,
    files: &[PathBuf],
) -> Result<(), JobError> {
    if let Some(file) = hypervisor.files_in_use(files, None).await?.first() {
        return Err(JobError::TargetTaken(format!("a VM uses {}", file.display())));
    }

    let files = files.to_vec();
    let folders = record.description.own_folders.clone();
    blocking(move || {
        for file in &files {
            std::fs::remove_file(file).map_err(JobError::file("remove", file))?;
        }
        for folder in &folders {
            remove_if_empty(folder);
        }
        Ok(())
    })
    .await?
}

impl Record {
    /// `None` while the volume may only be unavailable: on Windows, its paths then appear not to exist.
    /// Blocks.
    fn unchanged_files(&self) -> Option<Vec<PathBuf>> {
        let unchanged = self.files.iter().filter(|(path, time)| modified(path) == Some(*time));
        let files = Vec::from_iter(unchanged.map(|(path, _)| path.clone()));

        let is_unavailable = self.description.folder.parent().is_some_and(is_gone);
        (!files.is_empty() || !is_unavailable).then_some(files)
    }

    /// Blocks.
    fn describe(self, files: &[PathBuf], failure: String) -> RestoreFolder {
        let LeftFiles { point, vm, vm_name, folder, reason, .. } = self.description;
        let age = self.recorded.duration_since(UNIX_EPOCH).unwrap_or_default();

        RestoreFolder {
            job_id: self.job.to_string(),
            point_id: point.to_string(),
            vm,
            vm_name,
            folder: folder.display().to_string(),
            disks: files.iter().map(|file| file.display().to_string()).collect(),
            size_bytes: files.iter().map(|file| used_bytes(file)).sum(),
            written_unix_ms: age.as_millis().try_into().unwrap_or(0),
            failure,
            reason,
        }
    }
}

/// `None` unless the path is that of a regular file. Blocks.
fn modified(file: &Path) -> Option<SystemTime> {
    file.symlink_metadata().ok().filter(std::fs::Metadata::is_file)?.modified().ok()
}

fn record_path(state_dir: &Path, job: JobId) -> PathBuf {
    state_dir.join(FOLDER).join(format!("{job}.json"))
}
