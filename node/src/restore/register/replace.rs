//! Replaces a VM. At every moment one of the two VMs exists, or the progress file describes how to
//! recover one of them:
//!
//! ```text
//! rehearse the new VM -> record `stopped` and `deletions` -> halt the old VM, and store its state
//!     -> turn it off -> copy its definition, record `replaced` -> remove it
//!     -> record `renames`, and give the new disks the old paths
//!     -> register the new VM, record `made` -> start it -> delete the old files
//! ```
//! No step merges the old VM's disks or writes to them. Until the VM is removed, a failure costs it
//! only its saved state and the time that it was off; its checkpoints end with its removal.

use std::path::{Path, PathBuf};

use outrider_hypervisor::{DefinedVm, DiskToReplace, NewVm, PowerState, VmToReplace};
use outrider_proto::ids::{VmGuid, VmKey};

use super::{planned_vms, recovery};
use crate::job::JobError;
use crate::restore::check::belongings::Belongings;
use crate::restore::finish::deletion;
use crate::restore::progress::file::{REPLACED_FOLDER, ReplacedVm, StoppedVm};
use crate::restore::way_back::NotStored;
use crate::restore::{VmRestore, blocking};

impl VmRestore<'_> {
    /// Replaces `old_vm` with the new VM. `way_back_failure` says why the running VM was not stored.
    pub(crate) async fn replace(
        &mut self,
        old_vm: VmGuid,
        new: NewVm,
        original: &VmKey,
        way_back_failure: Option<NotStored>,
    ) -> Result<DefinedVm, JobError> {
        self.claim_replacement().await?;

        let replaced =
            match Box::pin(self.remove_old_vm(old_vm, &new, original, way_back_failure)).await {
                Ok(replaced) => replaced,
                Err(error) => {
                    if !error.is_superseded() {
                        self.keep_old_vm(old_vm).await;
                    }
                    return Err(error);
                }
            };

        let error = match self.define_successor(new).await {
            Ok(defined) => return Ok(defined),
            Err(error) => error,
        };

        // The disks must not be taken from a VM that exists although its definition has failed.
        let restored_vm =
            planned_vms::find_unrecorded(self.context, &self.target.folder, &self.progress);
        if error.is_superseded() || !matches!(restored_vm.await, Ok(None)) {
            return Err(error);
        }
        Err(self.recover_old_vm(&replaced, error).await)
    }

    async fn define_successor(&mut self, new: NewVm) -> Result<DefinedVm, JobError> {
        let new = self.prepare_definition(new).await?;
        let defined = self.context.hypervisor.define_vm(&self.context.lease, &new).await;

        Ok(defined.inspect_err(|error| self.import_failed(error))?)
    }

    async fn remove_old_vm(
        &mut self,
        old_vm: VmGuid,
        new: &NewVm,
        original: &VmKey,
        way_back_failure: Option<NotStored>,
    ) -> Result<ReplacedVm, JobError> {
        let hypervisor = &self.context.hypervisor;
        let lease = &self.context.lease;

        let replaced = if let Some(replaced) = self.progress.replaced.clone() {
            // The host may have started it again since the earlier attempt.
            let vms = hypervisor.inventory().await?.vms;
            if vms.iter().any(|vm| vm.guid == old_vm && vm.realized && vm.power != PowerState::Off)
            {
                if self.request.stores_way_back() {
                    self.keep_old_files(&NotStored::new("the VM was started after its backup"))
                        .await?;
                }
                hypervisor.stop_vm(lease, old_vm).await?;
            }
            replaced
        } else {
            self.inputs().check_role(new).await?;
            let belongings = self.inputs().belongings(old_vm, new).await?;
            self.inputs().accept(belongings.risk())?;
            let new = NewVm { shared_disks: Some(belongings.shared_disks.clone()), ..new.clone() };

            // The rehearsal finds the host's objections to the new VM while the old one still runs.
            hypervisor
                .rehearse_vm(lease, &new)
                .await
                .inspect_err(|error| self.import_failed(error))?;
            self.take_out_of_service(old_vm, belongings, original, way_back_failure).await?
        };

        hypervisor.remove_vm(lease, old_vm).await?;
        Ok(replaced)
    }

    /// Turns the old VM off, and records all that is needed to recover it.
    async fn take_out_of_service(
        &mut self,
        old_vm: VmGuid,
        belongings: Belongings,
        original: &VmKey,
        way_back_failure: Option<NotStored>,
    ) -> Result<ReplacedVm, JobError> {
        let hypervisor = &self.context.hypervisor;
        if let Some(planned_vms) = hypervisor.planned_vms() {
            planned_vms.config_files_of(old_vm).await?;
        }

        let ran = self.record_stop(old_vm).await?;
        Box::pin(self.complete_way_back(way_back_failure)).await?;
        self.end_change_tracking(original).await?;

        let lease = &self.context.lease;
        let stopped = hypervisor.prepare_replacement(lease, old_vm, &mut self.warnings).await?;

        let replaced = self.copy_definition(old_vm, stopped, belongings, ran).await?;
        self.progress.replaced = Some(replaced.clone());
        self.save_progress().await?;
        Ok(replaced)
    }

    /// Records what becomes of the old VM's files. Returns whether that VM runs, or ran before an earlier
    /// attempt turned it off.
    async fn record_stop(&mut self, old_vm: VmGuid) -> Result<bool, JobError> {
        if let Some(stopped) = self.progress.stopped.as_ref().filter(|stopped| stopped.vm == old_vm)
        {
            return Ok(stopped.ran);
        }

        let ran = match self.context.hypervisor.vm(old_vm).await {
            Ok(state) => state.vm.power == PowerState::Running,
            // Some hypervisors report no state for a VM that is off.
            Err(error) if error.is_absent() => false,
            Err(error) => return Err(error.into()),
        };
        let files = self.context.hypervisor.vm_files(old_vm).await?;
        let mut deletions = deletion::plan(self.inputs(), &self.target, old_vm, &files).await?;
        deletions.keep_exchanged(self.progress.exchanged_disks.as_deref().unwrap_or_default());
        deletions.keep_files_of_other_hosts(self.context).await?;

        self.progress.deletions = Some(deletions);
        self.progress.stopped = Some(StoppedVm { vm: old_vm, ran });
        self.save_progress().await?;
        Ok(ran)
    }

    /// Copies the definition of the old VM, because removing the VM deletes it.
    async fn copy_definition(
        &mut self,
        vm: VmGuid,
        stopped: VmToReplace,
        belongings: Belongings,
        ran: bool,
    ) -> Result<ReplacedVm, JobError> {
        let names = stopped.config.iter().filter_map(|file| file.file_name());
        self.progress.will_write(names.map(|name| Path::new(REPLACED_FOLDER).join(name)));
        self.save_progress().await?;

        let place = self.target.folder.join(REPLACED_FOLDER);
        let files = stopped.config.clone();
        let copies = blocking(move || copied(&files, &place)).await??;

        let hypervisor = &self.context.hypervisor;
        let definition =
            stopped.config.iter().zip(copies).find(|(_, copy)| hypervisor.is_definition(copy));
        // `FOLDER/Virtual Machines/GUID.vmcx`
        let folder = definition.as_ref().and_then(|(file, _)| file.parent()?.parent());

        let inputs = self.inputs();
        let is_left_out = |disk: &&DiskToReplace| disk.id.is_some_and(|id| inputs.is_left_out(id));
        let excluded_files = stopped.disks.iter().filter(is_left_out).map(|disk| disk.file.clone());

        Ok(ReplacedVm {
            vm,
            name: stopped.name,
            folder: folder.map(Path::to_owned).unwrap_or_default(),
            definition: definition.map(|(_, copy)| copy),
            reattach: excluded_files.collect(),
            shared_disks: Some(belongings.shared_disks),
            starts_with_host: stopped.starts_with_host,
            was_replicated: belongings.is_replicated,
            disks: stopped.disks.into_iter().map(|disk| (disk.slot, disk.file)).collect(),
            group: stopped.group,
            role: stopped.role,
            checkpoints: stopped.checkpoints,
            chains: stopped.chains,
            ran,
            is_returning: false,
        })
    }

    /// Puts the old VM back into service, unless it is removed or that is unknown.
    async fn keep_old_vm(&mut self, old_vm: VmGuid) {
        if self.progress.replaced.is_some() {
            let inventory = self.context.hypervisor.inventory().await;
            let is_here = inventory
                .is_ok_and(|found| found.vms.iter().any(|vm| vm.guid == old_vm && vm.realized));
            if !is_here {
                return;
            }
        }
        self.resume_old_vm(old_vm).await;
    }

    /// Gives the old VM, which exists, its cluster role and its power state back.
    async fn resume_old_vm(&mut self, old_vm: VmGuid) {
        if let Some(replaced) = self.progress.replaced.clone() {
            match recovery::restore_role(self.context, &replaced).await {
                Ok(notes) => self.add_new_notes(notes),
                // The next attempt needs the record.
                Err(_lease_lost) => return,
            }
        }

        // A later attempt has to copy the VM's state anew.
        self.progress.replaced = None;
        if let Err(error) = self.save_progress().await {
            tracing::warn!(%error, "cannot record that the VM to be replaced is back");
        }

        let Some(stopped) = self.progress.stopped.clone() else { return };
        let state = self.context.hypervisor.vm(old_vm).await;
        let is_running = state.is_ok_and(|state| state.vm.power == PowerState::Running);
        if stopped.ran && !is_running {
            if let Err(error) = self.context.hypervisor.start_vm(&self.context.lease, old_vm).await
            {
                self.warnings
                    .push(format!("the VM that was to be replaced is off; start it ({error})"));
                return;
            }
            self.warnings.push("the VM that was to be replaced runs again".into());
        }
        self.progress.stopped = None;
    }

    fn add_new_notes(&mut self, notes: Vec<String>) {
        for note in notes {
            if !self.warnings.contains(&note) {
                self.warnings.push(note);
            }
        }
    }

    /// Defines the old VM again, after it was removed and the new VM was refused. Returns the job's error.
    async fn recover_old_vm(&mut self, replaced: &ReplacedVm, refusal: JobError) -> JobError {
        tracing::warn!(vm = %replaced.vm, error = %refusal, "bringing the replaced VM back");

        let recovered = match self.revert_renames().await {
            Ok(()) => {
                let folder = &self.target.folder;
                recovery::define_again(self.context, folder, &mut self.progress, replaced).await
            }
            Err(error) => Err(error),
        };
        match recovered {
            Ok(note) => {
                self.warnings.push(note);
                self.resume_old_vm(replaced.vm).await;
                refusal
            }
            Err(error) if error.is_superseded() => error,
            Err(error) => {
                let message = format!(
                    "the restored VM could not be made ({refusal}), and VM {:?}, which it was to \
                     replace, could not be brought back ({error}); its disks are {}, its \
                     definition is in {}, the restored files are in {}",
                    replaced.name,
                    self.progress.replaced_disks(),
                    self.target.folder.join(REPLACED_FOLDER).display(),
                    self.target.folder.display()
                );
                // The hypervisor may only have been away; the next attempt finds both VMs' files.
                JobError::Restated { code: refusal.code(), message, retry: refusal.retry() }
            }
        }
    }
}

/// Copies files into a folder durably; returns the copies in the same order. Blocks.
fn copied(files: &[PathBuf], place: &Path) -> Result<Vec<PathBuf>, JobError> {
    let mut copies = Vec::new();
    for file in files {
        std::fs::create_dir_all(place).map_err(JobError::file("make the folder", place))?;
        let copy = place.join(file.file_name().unwrap_or_default());
        std::fs::copy(file, &copy).map_err(JobError::file("copy", file))?;
        // Windows can sync only files that are open for writing.
        let opened = std::fs::OpenOptions::new().write(true).open(&copy);
        opened.and_then(|f| f.sync_all()).map_err(JobError::file("sync", &copy))?;
        copies.push(copy);
    }
    Ok(copies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_definition_is_copied_completely_and_durably_on_every_system() {
        let dir = tempfile::tempdir().expect("a folder");
        let files = ["a.vmcx", "a.vmrs"].map(|name| dir.path().join(name));
        for file in &files {
            std::fs::write(file, file.display().to_string()).expect("written");
        }
        let copies = copied(&files, &dir.path().join("copies")).expect("copied and synced");
        for (file, copy) in files.iter().zip(&copies) {
            assert_eq!(std::fs::read(copy).expect("there"), std::fs::read(file).expect("there"));
            assert_eq!(copy.file_name(), file.file_name());
        }
    }
}
