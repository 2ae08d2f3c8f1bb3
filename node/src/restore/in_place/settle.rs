//! Discards or completes a recorded write. Neither needs storage or a coordinator, and each can be
//! repeated.

use std::path::PathBuf;

use outrider_hypervisor::PowerState;
use outrider_process::io::fs::rename;
use outrider_proto::ids::JobId;

use super::busy::when_free;
use super::commit::{VmCommit, power_of};
use super::hiding::Whereabouts;
use super::record::{Phase, RecordedDisk, WriteRecord};
use super::staging::Applied;
use crate::job::JobError;
use crate::restore::blocking;
use crate::restore::left_files::{self, LeftFiles};

impl VmCommit<'_> {
    /// Makes the disks whole after an interruption, unless the phase is `Mixed` afterwards.
    pub(crate) async fn settle(&self, record: &mut WriteRecord) -> Result<(), JobError> {
        match record.phase {
            Phase::Preparing => return self.discard(record).await,
            Phase::Committed | Phase::Mixed => self.review(record).await?,
            Phase::Written | Phase::Done | Phase::Abandoned => {}
        }
        self.carry_out(record, true).await
    }

    /// Follows the commit. The phase is `Done` or `Mixed` afterwards.
    pub(crate) async fn complete(&self, record: &mut WriteRecord) -> Result<(), JobError> {
        self.carry_out(record, false).await
    }

    /// The record stays, because a rollback notes in it whether the VM has to be started.
    async fn discard(&self, record: &mut WriteRecord) -> Result<(), JobError> {
        if record.disks.is_empty() {
            return Ok(());
        }

        self.release_disks(record).await?;
        record.disks.clear();
        self.file.write(record).await
    }

    async fn carry_out(&self, record: &mut WriteRecord, is_resumed: bool) -> Result<(), JobError> {
        if record.phase == Phase::Committed {
            match self.apply_logs(record, is_resumed).await? {
                Applied::Exactly => {
                    record.phase = Phase::Written;
                    self.file.write(record).await?;
                }
                Applied::Doubtfully(doubt) => self.distrust(record, doubt).await?,
            }
        }

        if record.phase == Phase::Written {
            self.release_disks(record).await?;
            record.phase = Phase::Done;
            self.file.write(record).await?;
        }
        Ok(())
    }

    async fn apply_logs(
        &self,
        record: &WriteRecord,
        is_resumed: bool,
    ) -> Result<Applied, JobError> {
        for disk in record.disks.iter().filter(|disk| disk.write.log_bytes > 0) {
            let access = &self.hidden_disk(disk).await?;

            let applied = when_free(self.lease, || async move {
                let access = access.clone();
                let disk = disk.clone();
                let apply = move || disk.write.apply(&*access, &disk.hidden_path(), is_resumed);

                self.lease.may_mutate()?;
                self.file.lock.hold_during(apply).await
            });
            if let doubt @ Applied::Doubtfully(_) = applied.await? {
                return Ok(doubt);
            }
        }
        Ok(Applied::Exactly)
    }

    /// Finds out what has happened to the VM and its files since the commit.
    async fn review(&self, record: &mut WriteRecord) -> Result<(), JobError> {
        // A VM cannot run with a hidden disk, so it has other disks by now.
        let power = power_of(self.hypervisor, self.vm).await?;
        if matches!(power, PowerState::Running | PowerState::Paused) {
            return self.abandon(record).await;
        }

        let mut places = Vec::new();
        for disk in &record.disks {
            places.push(disk.whereabouts().await?);
        }
        if !places.contains(&Whereabouts::Hidden) {
            return self.abandon(record).await;
        }

        if places.contains(&Whereabouts::Displaced) {
            let mut places = places.iter();
            let is_displaced =
                |_: &mut RecordedDisk| places.next() == Some(&Whereabouts::Displaced);
            let displaced_disks = Vec::from_iter(record.disks.extract_if(.., is_displaced));
            self.leave_disks(record, &displaced_disks).await?;
            self.file.write(record).await?;
        }
        if places.contains(&Whereabouts::Visible) && record.phase == Phase::Committed {
            let doubt = "a disk got its name back before it was written".to_owned();
            self.distrust(record, doubt).await?;
        }
        Ok(())
    }

    /// The disks stay hidden.
    async fn distrust(&self, record: &mut WriteRecord, doubt: String) -> Result<(), JobError> {
        tracing::warn!(vm = %self.vm, doubt, "the disks have to be compared again");
        record.phase = Phase::Mixed;
        record.doubt = doubt;
        self.file.write(record).await?;

        remove_staged_files(&record.disks).await
    }

    /// Ends a write whose disks the VM no longer waits for. None of them gets its name back.
    pub(super) async fn abandon(&self, record: &mut WriteRecord) -> Result<(), JobError> {
        tracing::warn!(vm = %self.vm, job = %record.job, "an unfinished write is abandoned");
        self.leave_disks(record, &record.disks).await?;

        record.phase = Phase::Abandoned;
        self.file.write(record).await
    }

    async fn leave_disks(
        &self,
        record: &WriteRecord,
        disks: &[RecordedDisk],
    ) -> Result<(), JobError> {
        remove_staged_files(disks).await?;

        let files = disks.iter().filter(|disk| !disk.is_device).map(RecordedDisk::hidden_path);
        self.list_as_left(record, files.collect()).await;
        Ok(())
    }

    async fn release_disks(&self, record: &WriteRecord) -> Result<(), JobError> {
        remove_staged_files(&record.disks).await?;

        let displaced_files = self.reveal(&record.disks).await?;
        self.list_as_left(record, displaced_files).await;
        Ok(())
    }

    /// `outrider host orphans` shows these files until an operator discards them.
    async fn list_as_left(&self, record: &WriteRecord, files: Vec<PathBuf>) {
        let job = record.job;
        let set_aside = move || files.into_iter().map(|file| set_aside(file, job)).collect();
        let files: Vec<PathBuf> = blocking(set_aside).await.unwrap_or_default();
        let Some(folder) = files.first().and_then(|file| file.parent()) else { return };

        let description = LeftFiles {
            point: record.point,
            vm: String::new(),
            vm_name: record.vm_name.clone(),
            folder: folder.to_owned(),
            reason: format!("the VM got other disks before its {} had ended", record.kind()),
            own_folders: Vec::new(),
        };
        left_files::record_of(self.state_dir, record.job, description, files).await;
    }
}

/// Frees the hidden name for the VM's next rollback, and returns where the file is. Blocks.
fn set_aside(file: PathBuf, job: JobId) -> PathBuf {
    let extension = file.extension().unwrap_or_default().to_string_lossy();
    let new_path = file.with_extension(format!("{job}.{extension}"));

    if rename(&file, &new_path).is_ok() { new_path } else { file }
}

pub(super) async fn remove_staged_files(disks: &[RecordedDisk]) -> Result<(), JobError> {
    let writes = Vec::from_iter(disks.iter().map(|disk| disk.write.clone()));

    let remove = move || {
        for write in &writes {
            write.remove_files();
        }
    };
    Ok(blocking(remove).await?)
}
