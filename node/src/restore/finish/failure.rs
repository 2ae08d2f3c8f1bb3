//! Cleans up after an attempt that has failed.
//!
//! If a restore fails before the VM is realized, it removes everything that it wrote, unless the
//! hypervisor refuses a VM whose disks are complete. A realized VM is kept, whatever fails later.

use std::path::PathBuf;

use outrider_hypervisor::{HypervisorError, PlannedVms};
use outrider_proto::ids::VmGuid;

use super::deletion::own_files;
use crate::job::JobError;
use crate::restore::VmRestore;
use crate::restore::progress::file::ProgressFile;
use crate::restore::progress::host_record;
use crate::restore::register::{planned_vms, replace};

impl VmRestore<'_> {
    /// Cleans up after a failure. Only a realized VM remains, or the restored files if the replaced
    /// VM could not be recovered. Files that may belong to a VM are never removed.
    pub(crate) async fn clean_up(&mut self, error: &JobError) {
        if error.is_superseded() {
            // Another attempt works on the restore and uses this progress file.
            return;
        }
        if self.progress.made.is_none() {
            let folder = self.target.folder.clone();
            // Remove planned VMs first, so that a VM that was realized meanwhile is found by the
            // second query.
            let looked =
                match planned_vms::remove(&self.context.hypervisor, &self.context.lease, &folder)
                    .await
                {
                    Ok(()) => planned_vms::realized_in(&self.context.hypervisor, &folder).await,
                    Err(e) => Err(e),
                };
            if self.request.is_instant() && matches!(looked, Ok(None)) {
                self.end_export().await;
            }
            match looked {
                Ok(Some(vm)) => self.record_realized_vm(vm).await,
                Ok(None) if self.keeps_disks && self.progress.replaced.is_none() => {
                    self.clean = false;
                    self.notes.push(format!(
                        "the disks in {} are complete and were kept: remove the folder, or make \
                         a plain VM of them with `{}`",
                        folder.display(),
                        self.plain_vm_commands()
                    ));
                    // The next attempt continues with them.
                    if !error.retry() {
                        ProgressFile::remove(&folder).await;
                    }
                    return;
                }
                Ok(None) if self.progress.replaced.is_none() => {
                    match self.target.remove_what_was_made(&self.progress).await {
                        Ok(true) => {}
                        Ok(false) => self.notes.push(own_files::others(&folder)),
                        Err(error) => {
                            tracing::warn!(folder = %folder.display(), %error, "cannot remove the files of a failed restore");
                            self.report_remaining(vec![folder]);
                        }
                    }
                    return;
                }
                Ok(None) => {
                    self.clean = false;
                    self.notes.push(format!(
                        "the restored files in {} were kept, because the VM that was to be replaced is off or gone",
                        folder.display()
                    ));
                    return;
                }
                Err(e) => {
                    self.clean = false;
                    self.notes.push(format!(
                        "the files in {} were kept, because a VM may have been made of them ({e}): check in the hypervisor whether VM \
                         {:?} is there; if it is, keep or remove it there, if not, remove the folder",
                        folder.display(),
                        self.target.name
                    ));
                    return;
                }
            }
        }
        if self.depends_on_export() {
            // The VM has no disks without this job, so the job goes on.
            host_record::vm_defined(self.context, &self.target.folder).await;
        } else if !error.retry() {
            let kept = self.progress.replaced.iter().map(|old| replace::listed(&old.disks));
            self.notes.extend(
                kept.map(|disks| format!("the disks of the replaced VM were kept: {disks}")),
            );
            host_record::end(self.context, &self.target.folder).await;
        }
    }

    /// Records a VM that was realized although the call failed. The next attempt or an
    /// administrator has to complete it.
    async fn record_realized_vm(&mut self, vm: VmGuid) {
        self.clean = false;
        self.progress.made = Some(vm);
        self.notes.push(format!(
            "VM {:?} ({vm}) exists nevertheless, with its files in {}: its access rights, saved state and cluster role may be missing; start it to check, or remove it and then the folder",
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
        self.notes.push(format!(
            "these files could not be removed: {}; remove them when their volume allows it",
            files.join(", ")
        ));
    }

    pub(crate) fn import_failed(&mut self, error: &HypervisorError) {
        let planned = self.context.hypervisor.planned_vms();
        self.keeps_disks = planned.is_some_and(PlannedVms::keeps_refused_disks)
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
