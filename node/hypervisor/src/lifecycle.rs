//! The interface for restores: creates disks, defines VMs from them, and replaces existing VMs.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::{DiskError, DiskWriter, ReadDisk};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;

use super::new_disk::{NewDisk, image_extension, new_child, new_image};
use super::{
    BootCheck, Booting, Defined, DiskSeen, HostView, HypervisorError, NewVm, SetAside, VmSeen,
};
use crate::lease::Lease;

/// Defines, starts, stops and removes VMs.
#[async_trait]
pub trait Lifecycle: HostView {
    /// Creates the empty disk that a restore fills. Blocks.
    ///
    /// # Errors
    /// [`DiskError`].
    fn create_disk(
        &self,
        path: &Path,
        disk: &DiskManifest,
        keep_disk_id: bool,
    ) -> Result<Box<dyn NewDisk>, DiskError> {
        new_image(path, disk, keep_disk_id)
    }

    /// Creates the empty differencing disk over `parent` that a restore of checkpoints fills.
    /// Blocks.
    ///
    /// # Errors
    /// [`DiskError`].
    fn create_child(&self, path: &Path, parent: &Path) -> Result<Box<dyn NewDisk>, DiskError> {
        new_child(path, parent)
    }

    /// Opens a disk that was being written when the agent died, to write the rest. `None` if such a
    /// disk has to be written from its start. Blocks.
    ///
    /// # Errors
    /// [`DiskError`].
    fn continue_disk(&self, path: &Path) -> Result<Option<Box<dyn NewDisk>>, DiskError> {
        Ok(Some(Box::new(DiskWriter::open(path)?)))
    }

    /// Opens a disk of a VM that is about to be replaced, which may still run. `None` if that cannot be
    /// read beside the VM. Blocks.
    fn open_old_disk(&self, disk: &DiskSeen) -> Option<Box<dyn ReadDisk>> {
        outrider_disk::open_disk(&disk.path).ok()
    }

    /// Extension of the file that a restore writes a disk to.
    fn disk_extension(&self, disk: &DiskManifest) -> &'static str {
        image_extension(disk)
    }

    /// Whether this configuration file of a recovery point is the one that [`Self::define_vm`]
    /// needs.
    fn is_definition(&self, file: &Path) -> bool {
        file.extension().is_some_and(|e| e.eq_ignore_ascii_case("vmcx"))
    }

    /// Checks the VM's definition before its disks are written. This check is optional: without it,
    /// the same errors appear later.
    async fn precheck_vm(&self, _new: &NewVm) -> Result<(), HypervisorError> {
        Ok(())
    }

    /// Does everything that [`Self::define_vm`] does except realizing the VM, under another GUID,
    /// and undoes it. This finds errors before the VM that is to be replaced is removed.
    async fn rehearse_vm(&self, _lease: &Lease, _new: &NewVm) -> Result<(), HypervisorError> {
        Ok(())
    }

    /// Defines a VM from restored files: imports a planned VM, adjusts its paths and settings,
    /// validates and realizes it, grants access rights, and adds it to the cluster. No planned VM
    /// remains after a failure.
    async fn define_vm(&self, lease: &Lease, new: &NewVm) -> Result<Defined, HypervisorError>;

    /// Repeats the steps of [`Self::define_vm`] that follow the realization: an earlier attempt may
    /// have died in between.
    async fn finish_vm(
        &self,
        _lease: &Lease,
        _vm: VmGuid,
        _new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError> {
        Ok(Vec::new())
    }

    /// Removes planned VMs whose files are in `folder`: an attempt that died left them.
    ///
    /// # Errors
    /// Also when one could not be removed.
    async fn forget_planned(&self, _lease: &Lease, _folder: &Path) -> Result<(), HypervisorError> {
        Ok(())
    }

    /// The realized VM of this host that has a disk or its definition in `folder`.
    async fn made_in(&self, folder: &Path) -> Result<Option<VmGuid>, HypervisorError> {
        let is_in = |vm: &&VmSeen| {
            vm.realized && vm.disks.iter().any(|disk| Path::new(&disk.path).starts_with(folder))
        };
        Ok(self.inventory().await?.vms.iter().find(is_in).map(|vm| vm.guid))
    }

    /// The configuration files that are deleted together with the VM's definition. Empty if the
    /// hypervisor lists them only in [`Self::set_aside`].
    ///
    /// # Errors
    /// Also when the file that defines the VM is not among them, because the VM could not be
    /// recovered without it.
    async fn config_of(&self, _vm: VmGuid) -> Result<Vec<PathBuf>, HypervisorError> {
        Ok(Vec::new())
    }

    /// Prepares a VM for replacement: marks it as stopped on purpose in its cluster, turns it off,
    /// removes its checkpoints, and waits for their merges. Only the saved state and the
    /// checkpoints are lost; `lost` gets a sentence for each, also when this fails midway.
    async fn set_aside(
        &self,
        lease: &Lease,
        vm: VmGuid,
        _lost: &mut Vec<String>,
    ) -> Result<SetAside, HypervisorError> {
        self.stop_vm(lease, vm).await?;
        Ok(SetAside::default())
    }

    /// Starts a VM.
    async fn start_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError>;

    /// Why [`Self::boot_vm`] cannot do this check for any VM. Called before a restore writes
    /// anything.
    fn boot_obstacle(&self, _check: &BootCheck) -> Option<&'static str> {
        Some("this hypervisor does not report whether a VM boots")
    }

    /// Starts a VM and watches it until it has booted, it ends, or the check times out. The VM then
    /// stays as it is, whatever the result.
    ///
    /// # Errors
    /// The VM could not be started or queried. A VM that does not boot is not an error.
    async fn boot_vm(
        &self,
        _lease: &Lease,
        vm: VmGuid,
        check: &BootCheck,
    ) -> Result<Booting, HypervisorError> {
        Err(HypervisorError::Odd {
            doing: format!("see whether VM {vm} boots"),
            detail: self.boot_obstacle(check).unwrap_or_default().into(),
        })
    }

    /// Stores a picture of a running VM's screen as `stem` plus the extension of its format, and
    /// returns that path. `None` if there is no picture; the log has the reason.
    async fn keep_screen(&self, _vm: VmGuid, _stem: &Path) -> Option<PathBuf> {
        None
    }

    /// Why [`Self::copy_into_guest`] cannot work for this VM now, and what to do.
    async fn guest_copy_obstacle(
        &self,
        _vm: VmGuid,
    ) -> Result<Option<&'static str>, HypervisorError> {
        Ok(Some(
            "only Hyper-V supports this; use `outrider files restore ... --tar - | ssh VM tar -xpC DIR`",
        ))
    }

    /// Copies a file of the host into a folder of a running guest, which is created if necessary. It
    /// keeps its name, and replaces a file of that name.
    async fn copy_into_guest(
        &self,
        _lease: &Lease,
        vm: VmGuid,
        _file: &Path,
        _folder: &str,
    ) -> Result<(), HypervisorError> {
        let why = self.guest_copy_obstacle(vm).await?.unwrap_or_default();
        Err(HypervisorError::GuestCopy { vm, why })
    }

    /// Turns a VM off at once (its disks are about to be replaced).
    async fn stop_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError>;

    /// Removes a VM's definition; its disks stay.
    async fn remove_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError>;

    /// Like [`Self::remove_vm`], and also removes what the hypervisor keeps of the VM outside its
    /// folder: logs, pictures, sockets.
    async fn discard_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.remove_vm(lease, vm).await
    }
}
