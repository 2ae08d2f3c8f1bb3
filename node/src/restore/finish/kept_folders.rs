//! What becomes of the folder of a restore that has failed: the job names its finished disks, and the
//! host lists them until a retry uses them or an operator discards them.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use outrider_hypervisor::Hypervisor;
use outrider_proto::ids::JobId;
use outrider_proto::rpc::RestoreFolder;

use super::deletion::own_files;
use crate::job::{JobContext, JobError, JobOutcome};
use crate::restore::blocking;
use crate::restore::progress::file::{PROGRESS_FILE, ProgressFile};
use crate::restore::progress::folder_index;

/// Adds the kept disks to the error of an attempt. Each attempt may be the last one.
pub(crate) async fn report(context: &JobContext, mut outcome: JobOutcome) -> JobOutcome {
    let is_final =
        outcome.error.as_ref().is_none_or(|error| !error.retry() && !error.is_superseded());
    let found = folder_index::of_job(context).await;
    let has_no_files = matches!(found, Ok(None));
    if has_no_files || is_final && outcome.restored_vm.is_some() {
        folder_index::remove(&context.state_dir, context.lease.job()).await;
    }

    if let Ok(Some((folder, progress))) = found
        && let Some(error) = outcome.error.as_mut().filter(|error| !error.is_superseded())
        && outcome.restored_vm.is_none()
        && let Some(advice) = advice(&folder, &progress)
    {
        let message = format!("{error}; {advice}");
        *error = JobError::Restated { code: error.code(), message, retry: error.retry() };
    }
    outcome
}

/// What the operator can do with the finished disks of a restore; `None` if it has none.
pub(crate) fn advice(folder: &Path, progress: &ProgressFile) -> Option<String> {
    if !progress.has_finished_disks() || progress.made.is_some() {
        return None;
    }
    Some(format!(
        "{} finished disk(s) of the restore in {} are kept: repeat it with `--point {}` to use \
         them, list them with `outrider host orphans`, or delete them with `outrider host \
         discard-disks {}`",
        progress.disks.len(),
        folder.display(),
        progress.point,
        progress.job
    ))
}

/// The folders of this host's restores that have made no VM. Those of the jobs in `discard` are removed
/// first; the leader names only jobs that have ended.
pub(crate) async fn survey(
    hypervisor: &dyn Hypervisor,
    state_dir: &Path,
    discard: &[String],
) -> Result<Vec<RestoreFolder>, JobError> {
    let mut listed = Vec::new();
    for (job, folder) in folder_index::list(state_dir).await? {
        let mut entry = RestoreFolder {
            job_id: job.to_string(),
            folder: folder.display().to_string(),
            ..RestoreFolder::default()
        };

        let searched = folder.clone();
        let progress = match blocking(move || read_progress(&searched, job)).await? {
            Ok(Some(progress)) if progress.made.is_some() => continue,
            Ok(Some(progress)) => progress,
            Ok(None) => {
                folder_index::remove(state_dir, job).await;
                continue;
            }
            Err(error) => {
                listed.push(RestoreFolder { failure: error.to_string(), ..entry });
                continue;
            }
        };

        if discard.contains(&entry.job_id) {
            match remove(hypervisor, &folder, &progress).await {
                Ok(()) => {
                    folder_index::remove(state_dir, job).await;
                    continue;
                }
                Err(error) => entry.failure = error.to_string(),
            }
        }
        listed.push(blocking(move || describe(entry, &folder, progress)).await?);
    }
    Ok(listed)
}

/// On Windows, every path on an unavailable volume appears not to exist. Blocks.
fn read_progress(folder: &Path, job: JobId) -> Result<Option<ProgressFile>, JobError> {
    let progress = ProgressFile::find(folder, job)?;
    if let Some(parent) = folder.parent().filter(|_| progress.is_none()) {
        std::fs::metadata(parent).map_err(JobError::file("look into", parent))?;
    }
    Ok(progress)
}

/// Blocks.
fn describe(mut entry: RestoreFolder, folder: &Path, progress: ProgressFile) -> RestoreFolder {
    for disk in progress.finished_disks(folder).into_iter().filter(|disk| disk.is_file()) {
        entry.size_bytes += used_bytes(&disk);
        entry.disks.push(disk.display().to_string());
    }

    let written = modified(&folder.join(PROGRESS_FILE));
    let age = written.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    entry.written_unix_ms = age.as_millis().try_into().unwrap_or(0);

    entry.point_id = progress.point.to_string();
    if let Some(origin) = progress.origin {
        entry.vm = origin.vm;
        entry.vm_name = origin.name;
    }
    entry
}

/// Deletes what a restore wrote, unless it has become part of a VM.
async fn remove(
    hypervisor: &dyn Hypervisor,
    folder: &Path,
    progress: &ProgressFile,
) -> Result<(), JobError> {
    if let Some(replaced) = &progress.replaced {
        return Err(JobError::TargetTaken(format!(
            "the folder has the definition of VM {:?}, which the restore may have removed; delete \
             the folder yourself when that VM is back",
            replaced.name
        )));
    }

    let disks = progress.finished_disks(folder);
    if let Some(use_of_disks) = use_of(hypervisor, folder, &disks).await {
        return Err(JobError::TargetTaken(use_of_disks));
    }

    let folder = folder.to_owned();
    let progress = progress.clone();
    let delete = move || {
        // A VM on another host may have written to it.
        let kept_since = modified(&folder.join(PROGRESS_FILE));
        if let Some(changed) = disks.iter().find(|disk| modified(disk) > kept_since) {
            return Err(JobError::TargetTaken(format!(
                "{} has changed since the restore; if you do not need its data, delete that file \
                 yourself and repeat this",
                changed.display()
            )));
        }
        progress.renames.revert()?;
        own_files::remove(&folder, &progress).map(drop)
    };
    blocking(delete).await?
}

/// Why kept disks may belong to a VM of this host; `None` if they do not.
pub(crate) async fn use_of(
    hypervisor: &dyn Hypervisor,
    folder: &Path,
    disks: &[PathBuf],
) -> Option<String> {
    let unknown =
        |error: String| Some(format!("it is unknown whether a VM uses the files ({error})"));

    match hypervisor.files_in_use(disks, None).await.as_deref() {
        Ok([]) => {}
        Ok([disk, ..]) => return Some(format!("a VM uses {}", disk.display())),
        Err(error) => return unknown(error.to_string()),
    }
    match hypervisor.planned_vms()?.realized_in(folder).await {
        Ok(vm) => vm.map(|vm| format!("VM {vm} has files in the folder")),
        Err(error) => unknown(error.to_string()),
    }
}

/// The space that a file takes on its volume. Blocks.
pub(crate) fn used_bytes(file: &Path) -> u64 {
    let Ok(metadata) = file.metadata() else { return 0 };

    // Only here are restored disks sparse.
    #[cfg(unix)]
    let bytes = std::os::unix::fs::MetadataExt::blocks(&metadata) * 512;
    #[cfg(not(unix))]
    let bytes = metadata.len();
    bytes
}

/// Blocks.
fn modified(file: &Path) -> Option<SystemTime> {
    file.metadata().and_then(|metadata| metadata.modified()).ok()
}
