//! What a rollback or a failback writes down for whatever continues it. A VM has one such record,
//! whichever job has made it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{InPlaceHost, RollbackMark};
use outrider_process::io::fs::sync_dir;
use outrider_proto::ids::{DiskId, JobId, PointId, VmGuid};
use serde::{Deserialize, Serialize};

use super::staging::StagedWrite;
use crate::job::record_lock::RecordLock;
use crate::job::{JobError, record_file};
use crate::restore::{blocking, remove_file};
use crate::state_dir::ROLLBACKS;

/// Each step is recorded before it is taken. The names of the fields are the format of the file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WriteRecord {
    pub(crate) job: JobId,
    pub(crate) point: PointId,
    #[serde(default)]
    pub(crate) vm_name: String,
    #[serde(default)]
    pub(crate) is_failback: bool,
    pub(crate) phase: Phase,
    pub(crate) disks: Vec<RecordedDisk>,
    /// Why the phase is `Mixed`.
    #[serde(default)]
    pub(crate) doubt: String,

    // The other fields belong to a rollback.
    /// Whether the VM is started again if the rollback is reverted.
    pub(crate) was_running: bool,
    /// Whether it is started if the rollback is completed.
    pub(crate) starts: bool,
    /// The manifest of the state that the job has stored with the guest halted. Empty: none.
    #[serde(default)]
    pub(crate) way_back: String,
    pub(crate) mark: Option<RollbackMark>,
    /// The data in all logs.
    pub(crate) data_bytes: u64,
    /// For the attempt that reports the outcome.
    pub(crate) summary: String,
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    /// The disks have their old data.
    Preparing,
    /// The disks are hidden, and their logs are durable. Any part of these may have been applied.
    Committed,
    /// The disks are hidden, and the logs cannot make them whole. Only a new comparison can.
    Mixed,
    /// The disks have the data of the recovery point. Some may still be hidden.
    Written,
    /// The VM can start, and may have run since.
    Done,
    /// The VM has got other disks, or its own were renamed back, before the write was complete.
    Abandoned,
}

impl Phase {
    /// Whether nothing is left to do on the disks.
    pub(crate) fn is_final(self) -> bool {
        matches!(self, Self::Done | Self::Abandoned)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RecordedDisk {
    pub(crate) slot: String,
    #[serde(default)]
    pub(crate) id: Option<DiskId>,
    /// The slot of the recovery point's disk whose data it gets.
    #[serde(default)]
    pub(crate) source_slot: Option<String>,
    /// As the VM's definition names it.
    pub(crate) path: PathBuf,
    pub(crate) is_device: bool,
    #[serde(flatten)]
    pub(crate) write: StagedWrite,
}

impl WriteRecord {
    /// The record of a rollback that has done nothing yet.
    pub(crate) fn new(job: JobId, point: PointId, vm_name: &str) -> Self {
        Self {
            job,
            point,
            vm_name: vm_name.to_owned(),
            is_failback: false,
            phase: Phase::Preparing,
            disks: Vec::new(),
            doubt: String::new(),
            was_running: false,
            starts: false,
            way_back: String::new(),
            mark: None,
            data_bytes: 0,
            summary: String::new(),
            warnings: Vec::new(),
        }
    }

    /// Whether disks may be hidden, or logs may exist.
    pub(super) fn has_files(&self) -> bool {
        !self.phase.is_final() && !self.disks.is_empty()
    }

    /// Whether a later job has nothing to finish or to undo.
    fn is_spent(&self) -> bool {
        self.phase.is_final() || !self.has_files() && self.mark.is_none() && !self.was_running
    }

    pub(crate) fn kind(&self) -> &'static str {
        if self.is_failback { "failback" } else { "rollback" }
    }

    /// What an operator can do about a record in the phase `Mixed`.
    pub(crate) fn mixture(&self, vm_name: &str) -> String {
        let Self { doubt, point, .. } = self;
        let remedy = if self.is_failback {
            "repeat `outrider standby failback`, or run `outrider standby undo`".to_owned()
        } else {
            format!(
                "run `outrider rollback --point {point}`, or replace the VM with `outrider restore \
                 --point {point} --overwrite`"
            )
        };

        format!(
            "VM {vm_name:?} is kept from starting, because its {} has not made its disks whole: \
             {doubt}; {remedy}",
            self.kind()
        )
    }
}

/// The file of a record, with its lock.
pub(crate) struct RecordFile {
    path: PathBuf,
    pub(crate) lock: RecordLock,
}

impl RecordFile {
    pub(super) async fn locate(
        host: &dyn InPlaceHost,
        state_dir: &Path,
        vm: VmGuid,
    ) -> Result<PathBuf, JobError> {
        Ok(match host.travelling_folder(vm).await? {
            Some(folder) => folder.join(format!("outrider-rollback-{vm}.json")),
            None => state_dir.join(ROLLBACKS).join(format!("{vm}.json")),
        })
    }

    /// Whether a write has not ended, so that the VM's disks may be hidden. It takes no lock.
    pub(crate) async fn may_hide_disks(
        host: &dyn InPlaceHost,
        state_dir: &Path,
        vm: VmGuid,
    ) -> Result<bool, JobError> {
        let path = Self::locate(host, state_dir, vm).await?;
        let record: Option<WriteRecord> = record_file::read(path).await?;

        Ok(record.is_some_and(|record| record.has_files()))
    }

    /// Waits for an attempt that has lost its lease, and still writes.
    pub(super) async fn lock(path: PathBuf, lease: &Lease) -> Result<Self, JobError> {
        let lock = RecordLock::acquire(&path, lease).await?;
        Ok(Self { path, lock })
    }

    /// `None` while a job works on it.
    pub(super) async fn try_lock(path: PathBuf) -> Result<Option<Self>, JobError> {
        Ok(RecordLock::try_acquire(&path).await?.map(|lock| Self { path, lock }))
    }

    pub(crate) async fn read(&self) -> Result<Option<WriteRecord>, JobError> {
        record_file::read(self.path.clone()).await
    }

    pub(crate) async fn write(&self, record: &WriteRecord) -> Result<(), JobError> {
        record_file::write(self.path.clone(), record).await
    }

    /// Unlike other records, one that stays would start the VM later, so a failure counts.
    pub(crate) async fn remove(&self) -> Result<(), JobError> {
        let path = self.path.clone();

        self.lock
            .hold_during(move || {
                let removed = match std::fs::remove_file(&path) {
                    Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                    Err(error) => Err(error),
                    Ok(()) => path.parent().map_or(Ok(()), sync_dir).map_err(std::io::Error::other),
                };
                removed.map_err(JobError::file("remove", &path))
            })
            .await
    }

    /// Removes the record and its lock, unless they still have work to do.
    pub(crate) async fn remove_if_settled(self) -> Result<(), JobError> {
        if self.read().await?.is_none_or(|record| record.is_spent()) {
            self.remove().await?;
            let lock_path = RecordLock::path(&self.path);
            blocking(move || remove_file(&lock_path)).await?;
        }
        Ok(())
    }

    /// Like [`Self::remove_if_settled`], for a job that has ended.
    pub(crate) async fn forget(
        host: &dyn InPlaceHost,
        state_dir: &Path,
        vm: VmGuid,
    ) -> Result<(), JobError> {
        let path = Self::locate(host, state_dir, vm).await?;
        let Some(file) = Self::try_lock(path).await? else { return Ok(()) };
        file.remove_if_settled().await
    }
}
