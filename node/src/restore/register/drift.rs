//! Compares the VM that is replaced with the plan. Hours may have passed since that was made.
//!
//! | the VM | the restore |
//! | --- | --- |
//! | was renamed | gives the restored VM that name |
//! | has a disk on another volume | keeps the disk that it has written |
//! | was deleted | registers the restored VM, with the cluster role of the recovery point |
//!
//! Each of these is a warning. `write::takeover` follows a VM that has moved to another host.

use std::path::Path;

use outrider_hypervisor::VmSummary;
use outrider_hypervisor::paths::is_within;
use outrider_proto::restore_space::{Destination, place_disks};

use crate::job::JobError;
use crate::restore::check::{location, places};
use crate::restore::space::volumes::HostVolumes;
use crate::restore::{VmRestore, blocking};

impl VmRestore<'_> {
    /// Adapts the restored VM. Returns the warnings that apply once it is registered.
    pub(super) async fn follow_drift(&mut self) -> Result<Vec<String>, JobError> {
        let request = self.request;
        let planned_name = request.vm_name(self.manifest);
        let mut warnings = Vec::new();

        let Some(old_guid) = self.target.replaces else {
            warnings.extend(request.named_replacement().map(|guid| {
                format!(
                    "VM {planned_name:?} ({guid}) was no longer on this host, so nothing was \
                     replaced: make sure that it runs nowhere else, and delete its disks if they \
                     remain"
                )
            }));
            return Ok(warnings);
        };

        let inventory = self.context.hypervisor.inventory().await?;
        if let Some(name) = location::present_name(request, &inventory) {
            self.new.name.clone_from(&name);
            self.target.name = name;
        }
        if self.target.name != planned_name {
            warnings.push(format!(
                "VM {planned_name:?} was renamed to {:?} after the restore was planned, and the \
                 restored VM has that name",
                self.target.name
            ));
        }

        if let Some(old_vm) = inventory.vms.into_iter().find(|vm| vm.guid == old_guid) {
            warnings.extend(self.moved_disks(old_vm).await?);
        }
        Ok(warnings)
    }

    /// A warning for each disk that a new plan would put on another volume.
    async fn moved_disks(&self, old_vm: VmSummary) -> Result<Vec<String>, JobError> {
        let request = self.request;
        if request.planned_volumes.is_empty() || request.destination.named_folder().is_some() {
            return Ok(Vec::new());
        }

        let volumes = HostVolumes::new(self.context.hypervisor.storage_roots().await?, Vec::new());
        let locate = move || (volumes.locate_disks(&old_vm), volumes.listed());
        let (present_disks, listed) = blocking(locate).await?;

        let mut disks = places::unplaced(&self.files, &vec![0; self.files.len()]);
        let destination = Destination::InPlace(&present_disks);
        if present_disks.is_empty() || place_disks(&mut disks, destination, &listed).is_err() {
            return Ok(Vec::new());
        }

        let mut warnings = Vec::new();
        for disk in &disks {
            let folder = self.target.disk_folders.get(&disk.slot).unwrap_or(&self.target.folder);
            if !is_within(folder, Path::new(&disk.volume)) {
                let former_folder =
                    self.target.former_paths.get(&disk.slot).and_then(|path| path.parent());
                warnings.push(format!(
                    "the disk at {} was moved to {} after the restore was planned, but the \
                     restored one is in {}: move it again",
                    disk.slot,
                    disk.volume,
                    former_folder.unwrap_or(folder).display()
                ));
            }
        }
        Ok(warnings)
    }
}
