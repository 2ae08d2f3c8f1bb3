//! The interface for restores: creates disks, defines VMs from them, and replaces existing VMs.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::{DiskError, ReadDisk};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;
use outrider_proto::rpc::RestoreEffects;

use crate::cluster_role::ClusterRole;
use crate::lease::Lease;
use crate::{
    DefinedVm, HostInventory, HypervisorError, NewDisk, NewVm, SharedDisk, VmDisk, VmFiles,
    VmToReplace,
};

/// Defines, starts, stops and removes VMs.
#[async_trait]
pub trait RestoreTarget: HostInventory {
    /// Why a restored VM cannot have this folder or file; `None` if it can.
    fn path_obstacle(&self, _path: &Path) -> Option<String> {
        None
    }

    /// What the operator has to arrange for a VM in this folder, before it starts.
    fn folder_warning(&self, _folder: &Path) -> Option<String> {
        None
    }

    /// Creates the empty disk that a restore writes. Blocks.
    ///
    /// # Errors
    /// [`DiskError`].
    fn create_disk(
        &self,
        path: &Path,
        disk: &DiskManifest,
        keep_disk_id: bool,
    ) -> Result<Box<dyn NewDisk>, DiskError>;

    /// Opens a disk that was being written when the agent died, to write the rest. `None` if such a
    /// disk has to be written from its start. Blocks.
    ///
    /// # Errors
    /// [`DiskError`].
    fn continue_disk(&self, path: &Path) -> Result<Option<Box<dyn NewDisk>>, DiskError>;

    /// Opens a disk of a VM that is about to be replaced, which may still run. `None` if that cannot be
    /// read beside the VM. Blocks.
    fn open_old_disk(&self, disk: &VmDisk) -> Option<Box<dyn ReadDisk>>;

    /// Extension of the file that a restore writes a disk to.
    fn disk_extension(&self, disk: &DiskManifest) -> &'static str;

    /// Whether this configuration file of a recovery point is the one that [`Self::define_vm`]
    /// needs.
    fn is_definition(&self, file: &Path) -> bool;

    /// What this host lacks for the VM, which disks change their kind, and which files besides those
    /// of a replaced VM are in its way. Changes nothing, and works before any file is written.
    async fn restore_effects(&self, _new: &NewVm) -> Result<RestoreEffects, HypervisorError> {
        Ok(RestoreEffects::default())
    }

    /// The files of a VM, which may run.
    async fn vm_files(&self, vm: VmGuid) -> Result<VmFiles, HypervisorError> {
        let disks = self.vm(vm).await?.vm.disks.iter().map(Into::into).collect();
        Ok(VmFiles { disks, state: Vec::new() })
    }

    /// The disks of `old_vm` that no recovery point can hold, as far as `new` can take them over.
    async fn shared_disks(
        &self,
        _old_vm: VmGuid,
        _new: &NewVm,
    ) -> Result<Vec<SharedDisk>, HypervisorError> {
        Ok(Vec::new())
    }

    /// The names of the resources in a VM's cluster role that are not the VM's own, such as a second VM
    /// or a cluster disk. [`Self::remove_vm`] would remove them with the role.
    async fn other_role_resources(&self, _vm: VmGuid) -> Result<Vec<String>, HypervisorError> {
        Ok(Vec::new())
    }

    /// Those of `files` that a VM other than `except` may use, as a disk or as a backing file.
    async fn files_in_use(
        &self,
        files: &[PathBuf],
        _except: Option<VmGuid>,
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        Ok(files.to_vec())
    }

    /// Checks the VM's definition before its disks are written. This check is optional: without it,
    /// the same errors appear later.
    async fn precheck_vm(&self, _new: &NewVm) -> Result<(), HypervisorError> {
        Ok(())
    }

    /// Does everything that [`Self::define_vm`] does except registering the VM, under another GUID,
    /// and undoes it. This finds errors before the VM that is to be replaced is removed.
    async fn rehearse_vm(&self, lease: &Lease, new: &NewVm) -> Result<(), HypervisorError>;

    /// Defines a VM from restored files: adjusts its paths and settings, validates it, and
    /// registers it with the hypervisor and its cluster. No half-defined VM remains after a failure.
    async fn define_vm(&self, lease: &Lease, new: &NewVm) -> Result<DefinedVm, HypervisorError>;

    /// Prepares a VM for replacement: marks it as stopped on purpose in its cluster, and turns it off.
    /// No disk is merged, which could take hours or fail. `lost` gets a sentence for a saved state and
    /// whatever else is lost, also when this fails midway.
    async fn prepare_replacement(
        &self,
        lease: &Lease,
        vm: VmGuid,
        lost: &mut Vec<String>,
    ) -> Result<VmToReplace, HypervisorError>;

    /// Removes the checkpoints of a VM that is off, and waits until its disks have their data.
    async fn merge_checkpoints(&self, _lease: &Lease, _vm: VmGuid) -> Result<(), HypervisorError> {
        Ok(())
    }

    /// The cluster role that has outlived the VM with this GUID. [`Self::remove_vm`] removes it.
    ///
    /// # Errors
    /// Also if another host owns that role.
    async fn role_of_lost_vm(&self, _vm: VmGuid) -> Result<Option<ClusterRole>, HypervisorError> {
        Ok(None)
    }

    /// Gives an existing VM the cluster role that `new` describes, if any. Returns a sentence for each
    /// setting that the role lacks. It can be repeated.
    async fn ensure_role(
        &self,
        _lease: &Lease,
        _vm: VmGuid,
        _new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError> {
        Ok(Vec::new())
    }

    /// Starts a VM.
    async fn start_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError>;

    /// Turns a VM off at once (its disks are about to be replaced).
    async fn stop_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError>;

    /// Removes a VM's definition; its disks stay.
    async fn remove_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError>;

    /// Like [`Self::remove_vm`], and also removes what the hypervisor keeps of the VM outside its
    /// folder: logs, pictures, sockets.
    async fn discard_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError>;
}
