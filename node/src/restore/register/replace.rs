//! Replaces a VM. At every moment one of the two VMs exists, or the progress file describes how to
//! recover one of them and its files exist:
//!
//! ```text
//! files of the new VM written -> rehearsal (planned, adjusted, validated, removed) -> its
//! definition found, progress: stopped, deletions
//!     -> old VM stopped, checkpoints removed -> its definition copied, progress: replaced -> old definition removed
//!     -> new VM realized, progress: made
//!     -> started if asked -> files of the old VM removed
//! ```
//! If the new VM cannot be defined after the old one was removed, the old one is recovered.

use std::path::{Path, PathBuf};

use outrider_hypervisor::{
    DefinedVm, DiskToReplace, HypervisorError, NewVm, PowerState, RetryHint, VmToReplace,
};
use outrider_proto::ids::{DiskId, VmGuid};
use outrider_proto::manifest::Manifest;

use crate::job::JobError;
use crate::restore::VmRestore;
use crate::restore::progress::file::{REPLACED_FOLDER, ReplacedVm, StoppedVm};

impl VmRestore<'_> {
    /// Replaces `old` with the new VM.
    pub(crate) async fn replace(&mut self, old: VmGuid, new: NewVm) -> Result<DefinedVm, JobError> {
        let (hypervisor, lease) = (&self.context.hypervisor, &self.context.lease);
        if self.progress.replaced.is_none() {
            // The rehearsal finds the host's objections to the new VM while the old one still runs.
            hypervisor.rehearse_vm(lease, &new).await.inspect_err(|e| self.import_failed(e))?;
            if let Some(planned) = hypervisor.planned_vms() {
                planned.config_files_of(old).await?;
            }
            let ran = self.remember(old).await?;
            let mut lost = Vec::new();
            let aside = hypervisor.prepare_replacement(lease, old, &mut lost).await;
            self.notes.append(&mut lost);
            let kept = match aside {
                Ok(aside) => {
                    let names = aside.config.iter().filter_map(|file| file.file_name());
                    let copies = names.map(|name| Path::new(REPLACED_FOLDER).join(name));
                    self.progress.will_write(copies.collect::<Vec<_>>());
                    self.keep_definition(old, aside, ran).await
                }
                Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
                Err(e) => Err(e.into()),
            };
            let kept = match kept {
                Ok(replaced) => {
                    self.progress.replaced = Some(replaced);
                    self.progress.keep(&self.target.folder).await
                }
                Err(e) => Err(e),
            };
            if let Err(e) = kept {
                self.leave(old, ran).await;
                return Err(e);
            }
        } else {
            // The host may have started it again since the earlier attempt.
            let vms = hypervisor.inventory().await?.vms;
            if vms.iter().any(|vm| vm.guid == old && vm.realized && vm.power != PowerState::Off) {
                hypervisor.stop_vm(lease, old).await?;
            }
        }
        let Some(replaced) = self.progress.replaced.clone() else {
            return Err(JobError::Unrestorable("a swap without a VM to replace".into()));
        };
        let new = replaced.successor(new);
        match hypervisor.remove_vm(lease, old).await {
            Ok(()) => {}
            Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
            Err(e) => {
                let there = hypervisor.inventory().await;
                if there.is_ok_and(|i| i.vms.iter().any(|vm| vm.guid == old && vm.realized)) {
                    self.leave(old, replaced.ran).await;
                }
                return Err(e.into());
            }
        }
        match hypervisor.define_vm(lease, &new).await {
            Ok(defined) => Ok(defined),
            Err(HypervisorError::Lease(lost)) => Err(lost.into()),
            Err(e) => {
                self.import_failed(&e);
                Err(self.recover_replaced(&replaced, e).await)
            }
        }
    }

    /// Whether the VM that is about to be turned off is running, or was running before an earlier
    /// attempt turned it off. Records that, and what becomes of its files.
    async fn remember(&mut self, old: VmGuid) -> Result<bool, JobError> {
        if let Some(stopped) = self.progress.stopped.as_ref().filter(|stopped| stopped.vm == old) {
            return Ok(stopped.ran);
        }
        let ran = match self.context.hypervisor.vm(old).await {
            Ok(state) => state.vm.power == PowerState::Running,
            // Some hypervisors report no state for a VM that is off.
            Err(e) if e.is_absent() => false,
            Err(e) => return Err(e.into()),
        };
        self.progress.deletions =
            Some(crate::restore::finish::deletion::plan(self.inputs(), old).await?.0);
        self.progress.stopped = Some(StoppedVm { vm: old, ran });
        self.progress.keep(&self.target.folder).await?;
        Ok(ran)
    }

    /// The old VM still exists and is kept, so the new one need not be. Starts the old VM again if
    /// it was running.
    async fn leave(&mut self, old: VmGuid, ran: bool) {
        self.progress.replaced = None;
        // A later attempt has to copy its state anew.
        if let Err(error) = self.progress.keep(&self.target.folder).await {
            tracing::warn!(%error, "cannot record that the VM to be replaced is back");
        }
        if !ran {
            return;
        }
        match self.context.hypervisor.start_vm(&self.context.lease, old).await {
            Ok(()) => {
                self.progress.stopped = None;
                self.notes.push("the VM that was to be replaced runs again".into());
            }
            Err(e) => {
                self.notes.push(format!("the VM that was to be replaced is off; start it ({e})"));
            }
        }
    }

    /// Copies the definition of the old VM, because removing the VM deletes it.
    async fn keep_definition(
        &self,
        vm: VmGuid,
        aside: VmToReplace,
        ran: bool,
    ) -> Result<ReplacedVm, JobError> {
        let hypervisor = &self.context.hypervisor;
        let config = &aside.config;
        self.progress.keep(&self.target.folder).await?;
        let (place, files) = (self.target.folder.join(REPLACED_FOLDER), config.clone());
        let copies = crate::restore::blocking(move || copied(&files, &place)).await??;
        let definition = config.iter().zip(copies).find(|(_, copy)| hypervisor.is_definition(copy));
        // `FOLDER/Virtual Machines/GUID.vmcx`
        let folder = definition.as_ref().and_then(|(file, _)| file.parent()?.parent());
        Ok(ReplacedVm {
            vm,
            name: aside.name,
            folder: folder.map(Path::to_owned).unwrap_or_default(),
            definition: definition.map(|(_, copy)| copy),
            reattach: left_out(self.manifest, &self.request.excluded_disks, &aside.disks),
            disks: aside.disks.into_iter().map(|d| (d.slot, d.file)).collect(),
            group: aside.group,
            ran,
        })
    }

    /// Defines the old VM again from its own files, after it was removed and the new VM could not
    /// be defined.
    async fn recover_replaced(&mut self, replaced: &ReplacedVm, why: HypervisorError) -> JobError {
        let Some(old) = original_vm(replaced) else {
            return JobError::Unrestorable(format!(
                "the restored VM could not be made ({why}), and VM {:?}, which it was to replace, is gone and there is no copy of \
                 its definition: make a VM with its disks, {}, or with the restored ones in {}",
                replaced.name,
                listed(&replaced.disks),
                self.target.folder.display()
            ));
        };
        tracing::warn!(vm = %replaced.vm, error = %why, "bringing the replaced VM back");
        let (hypervisor, lease) = (&self.context.hypervisor, &self.context.lease);
        match hypervisor.define_vm(lease, &old).await {
            Ok(_) => {
                self.notes.push(format!(
                    "VM {:?} was brought back as it was, without its checkpoints",
                    replaced.name
                ));
                self.leave(replaced.vm, replaced.ran).await;
                why.into()
            }
            Err(e) => JobError::Unrestorable(format!(
                "the restored VM could not be made ({why}), and VM {:?}, which it was to replace, could not be brought back \
                 ({e}); its disks are {}, its definition is in {}, the restored files are in {}",
                replaced.name,
                listed(&replaced.disks),
                self.target.folder.join(REPLACED_FOLDER).display(),
                self.target.folder.display()
            ))
            // The hypervisor may only have been away; the next attempt finds both VMs' files.
            .restated(why.retry() != RetryHint::Never),
        }
    }

    /// Gives the excluded disks of the replaced VM to the restored one, before it starts.
    pub(crate) async fn reattach_excluded(&mut self, vm: VmGuid) -> Result<(), JobError> {
        let Some(attachment) = self.context.hypervisor.disk_attachment() else { return Ok(()) };
        for file in self.progress.replaced.iter().flat_map(|replaced| &replaced.reattach) {
            let outcome = match attachment.attach_disk(&self.context.lease, vm, file, None).await {
                Ok(()) => "it was attached again, with its present content".to_owned(),
                Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
                Err(e) => format!("it is kept, but could not be attached ({e})"),
            };
            self.notes.push(format!("{} is excluded from backups: {outcome}", file.display()));
        }
        Ok(())
    }
}

/// How a VM that was removed to be replaced is defined again, from its own files. `None` without a
/// copy of its definition.
pub(crate) fn original_vm(replaced: &ReplacedVm) -> Option<NewVm> {
    Some(NewVm {
        definition: replaced.definition.clone()?,
        folder: replaced.folder.clone(),
        name: replaced.name.clone(),
        keep_guid: true,
        disks: replaced.disks.clone(),
        from_own_files: true,
        clustered: replaced.group.is_some(),
        group: replaced.group.clone(),
        ..NewVm::default()
    })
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

/// The files of excluded disks that the recovery point lacks. The restored VM goes on using them.
fn left_out(manifest: &Manifest, excluded: &[String], disks: &[DiskToReplace]) -> Vec<PathBuf> {
    let is_left_out = |id: DiskId| {
        manifest.disks.iter().all(|disk| disk.disk_id != id)
            && (excluded.contains(&id.to_string())
                || manifest.excluded_disks.iter().any(|disk| disk.disk_id == id))
    };
    let disks = disks.iter().filter(|disk| disk.id.is_some_and(is_left_out));
    disks.map(|disk| disk.file.clone()).collect()
}

pub(crate) fn listed(disks: &[(String, PathBuf)]) -> String {
    let names: Vec<String> = disks.iter().map(|(_, file)| file.display().to_string()).collect();
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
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
