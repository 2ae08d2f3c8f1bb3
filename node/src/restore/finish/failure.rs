//! Cleans up after an attempt that has failed.
//!
//! | how far it got | what stays |
//! | --- | --- |
//! | no disk is finished | nothing |
//! | a disk is finished, or the VM has moved | the folder, for the next attempt or a retry |
//! | the old VM is removed, and could not be recovered | the files of both VMs |
//! | the restored VM exists, or may exist | that VM, and the files of the old one |

use std::path::PathBuf;

use outrider_hypervisor::HypervisorError;
use outrider_proto::ids::VmGuid;

use super::deletion::own_files;
use super::leave_replaced_files;
use crate::job::JobError;
use crate::restore::VmRestore;
use crate::restore::progress::file::PROGRESS_FILE;
use crate::restore::progress::{folder_index, host_record};
use crate::restore::register::{completion, planned_vms};

impl VmRestore<'_> {
    /// Files that may belong to a VM are never removed.
    pub(crate) async fn clean_up(&mut self, error: &JobError) {
        if error.is_superseded() {
            // Another attempt works on the restore and uses this progress file.
            return;
        }

        if !self.target.claimed {
            // Whatever is in the folder, planned VMs included, belongs to somebody else.
            return;
        }

        if self.progress.made.is_none() {
            match planned_vms::find_unrecorded(self.context, &self.target.folder, &self.progress)
                .await
            {
                Ok(Some(vm)) => self.record_realized_vm(vm).await,
                Ok(None) => return self.clean_up_files(error).await,
                Err(unknown) => return self.keep_unclear_files(&unknown),
            }
        }

        if self.depends_on_export() {
            // The VM has no disks without this job, so the job goes on.
            host_record::vm_defined(self.context, &self.target.folder).await;
        } else if !error.retry() {
            self.leave_replaced_files().await;
            host_record::end(self.context, &self.target.folder).await;
        }
    }

    pub(crate) async fn leave_replaced_files(&mut self) {
        let note = leave_replaced_files(self.context, &self.target.folder, &self.progress).await;
        self.warnings.extend(note);
    }

    /// For a restore that has certainly made no VM.
    async fn clean_up_files(&mut self, error: &JobError) {
        if self.request.is_instant() {
            self.end_export().await;
        }

        if let Err(error) = self.revert_renames().await {
            self.clean = false;
            self.warnings.push(format!(
                "the restored disks could not be renamed back ({error}); the disks of the VM that \
                 was to be replaced are {}",
                self.progress.replaced_disks()
            ));
            return;
        }

        let folder = self.target.folder.clone();
        if self.progress.replaced.is_some() {
            self.clean = false;
            self.warnings.push(format!(
                "the restored files in {} were kept, because the VM that was to be replaced is \
                 off or gone",
                folder.display()
            ));
            return;
        }

        let has_moved = matches!(error, JobError::VmMoved { .. }) && !self.request.is_instant();
        if has_moved || self.progress.has_finished_disks() {
            return self.keep_finished_disks().await;
        }

        match self.target.remove_what_was_made(&self.progress).await {
            Ok(true) => {}
            Ok(false) => self.warnings.push(own_files::others(&folder)),
            Err(error) => {
                let shown = folder.display();
                tracing::warn!(
                    folder = %shown,
                    %error,
                    "cannot remove the files of a failed restore"
                );
                self.report_remaining(vec![folder]);
            }
        }
    }

    async fn keep_finished_disks(&mut self) {
        self.clean = false;

        // The time of this file shows later whether anybody has changed a disk since.
        if let Err(error) = self.save_progress().await {
            tracing::warn!(%error, "cannot update the progress file of a failed restore");
        }
        folder_index::add(self.context, &self.target.folder).await;

        if self.is_import_refused {
            self.warnings.push(format!(
                "the disks are complete: to make a plain VM of them after the job has ended, \
                 delete {}, so that no retry or discard takes them, and run `{}`",
                self.target.folder.join(PROGRESS_FILE).display(),
                self.plain_vm_commands()
            ));
        }
    }

    fn keep_unclear_files(&mut self, error: &HypervisorError) {
        self.clean = false;
        self.warnings.push(format!(
            "the files in {} were kept, because a VM may have been made of them ({error}): check \
             in the hypervisor whether VM {:?} is there; if it is, keep or remove it there, if \
             not, remove the folder",
            self.target.folder.display(),
            self.target.name
        ));
    }

    /// Records and completes a VM that was realized although the call failed.
    async fn record_realized_vm(&mut self, vm: VmGuid) {
        self.clean = false;
        self.progress.made = Some(vm);

        let completed = if self.depends_on_export() {
            Ok(())
        } else {
            completion::complete_stopped(self.context, &self.progress, vm, &mut self.warnings).await
        };
        let advice = match completed {
            Ok(()) => "start it to check".to_owned(),
            Err(error) => format!("its access rights and cluster role may be missing ({error})"),
        };
        self.warnings.push(format!(
            "VM {:?} ({vm}) exists nevertheless, with its definition in {}: {advice}",
            self.target.name,
            self.target.folder.display()
        ));
    }

    /// Adds files that could not be removed to the notes.
    pub(crate) fn report_remaining(&mut self, files: Vec<PathBuf>) {
        if files.is_empty() {
            return;
        }
        self.clean = false;
        let files: Vec<String> = files.iter().map(|f| f.display().to_string()).collect();
        self.warnings.push(format!(
            "these files could not be removed: {}; remove them when their volume allows it",
            files.join(", ")
        ));
    }

    pub(crate) fn import_failed(&mut self, error: &HypervisorError) {
        self.is_import_refused = self.context.hypervisor.planned_vms().is_some()
            && !matches!(error, HypervisorError::Lease(_))
            && !self.request.is_instant();
    }

    /// PowerShell that makes a plain VM of the restored disks.
    fn plain_vm_commands(&self) -> String {
        // PowerShell also ends a string at a typographic quote.
        let quoted = |text: &str| {
            let quotes = ["'", "\u{2018}", "\u{2019}", "\u{201a}", "\u{201b}"];
            let doubled = |text: String, quote: &str| text.replace(quote, &quote.repeat(2));
            format!("'{}'", quotes.into_iter().fold(text.to_owned(), doubled))
        };
        let machine = &self.manifest.machine;
        let command = |(number, (_, file)): (usize, &(String, PathBuf))| {
            let file = quoted(&file.to_string_lossy());
            match number {
                0 => format!(
                    "$vm = New-VM -Name {} -Generation {} -MemoryStartupBytes {}MB -VHDPath {file}",
                    quoted(&format!("{} (restored)", self.new.name)),
                    if machine.generation == 1 { 1 } else { 2 },
                    (machine.hardware.memory_bytes >> 20).max(1024)
                ),
                _ => format!("Add-VMHardDiskDrive -VM $vm -ControllerType SCSI -Path {file}"),
            }
        };
        Vec::from_iter(self.new.disks.iter().enumerate().map(command)).join("; ")
    }
}
