//! What standby VMs and failovers need beyond a restore.

#![expect(clippy::missing_errors_doc, reason = "all of them fail with the hypervisor or the file")]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::DiskError;
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::MissingResource;

use crate::lease::Lease;
use crate::{DiskAccess, DiskAtRest, HypervisorError, InPlaceHost, NewVm};

/// How a VM would start on this host.
#[derive(Debug, Default)]
pub struct StartPlan {
    /// What its adapters are connected to.
    pub networks: Vec<String>,
    /// What the host lacks.
    pub missing: Vec<MissingResource>,
    /// One sentence for each device of the original that the VM does not get.
    pub device_notes: Vec<String>,
    /// The memory that the VM needs to start; 0 if unknown.
    pub vm_memory_bytes: u64,
    /// All memory of the host, whether it is free or not.
    pub host_memory_bytes: Option<u64>,
}

/// Updates the disks of VMs that are off, and keeps VMs off.
#[async_trait]
pub trait StandbyHost: InPlaceHost {
    /// For a VM that is not defined yet, beyond [`crate::RestoreTarget::restore_effects`].
    async fn plan_new(&self, _new: &NewVm) -> Result<StartPlan, HypervisorError> {
        Ok(StartPlan::default())
    }

    /// For an existing VM.
    async fn plan_start(&self, _vm: VmGuid) -> Result<StartPlan, HypervisorError> {
        Ok(StartPlan::default())
    }

    /// Enlarges a disk of a VM that is off to `size` bytes.
    async fn grow_disk(
        &self,
        _lease: &Lease,
        _vm: VmGuid,
        disk: &DiskAtRest,
        size: u64,
    ) -> Result<(), HypervisorError> {
        let doing = format!("enlarge {} to {size} bytes", disk.path.display());
        Err(HypervisorError::Unsupported { doing, remedy: "resize it yourself" })
    }

    /// Where the VM keeps what a recovery point has under this name, if that is UEFI variables or
    /// TPM state.
    async fn firmware_file(
        &self,
        _vm: VmGuid,
        _name: &str,
    ) -> Result<Option<PathBuf>, HypervisorError> {
        Ok(None)
    }

    /// Gives a VM that is off the key protector that opens its new TPM state.
    async fn adopt_key_protector(
        &self,
        _lease: &Lease,
        _vm: VmGuid,
        _protector: &[u8],
    ) -> Result<(), HypervisorError> {
        Ok(())
    }

    /// The name of a network that this host can make for the VMs of one test.
    fn test_network_name(&self, _test: &str) -> Option<String> {
        None
    }

    /// Creates the test networks that defined VMs name, and removes the others.
    async fn sync_test_networks(&self, _lease: &Lease) -> Result<(), HypervisorError> {
        Ok(())
    }

    /// A standby's disk that is not encrypted.
    fn standby_disk(&self, path: &Path) -> Arc<dyn DiskAccess>;

    /// Whether [`Self::grow_file`] works.
    fn can_grow_files(&self) -> bool {
        false
    }

    /// Enlarges a disk file that no VM uses to `size` bytes, unless it has that size.
    async fn grow_file(
        &self,
        _lease: &Lease,
        path: &Path,
        size: u64,
    ) -> Result<(), HypervisorError> {
        let doing = format!("enlarge {} to {size} bytes", path.display());
        Err(HypervisorError::Unsupported { doing, remedy: "resize it yourself" })
    }

    /// Creates a disk that reads from `parent` and keeps its writes to itself. Returns its file, which is
    /// `stem` with an extension. Blocks.
    fn create_overlay(&self, stem: &Path, parent: &Path) -> Result<PathBuf, DiskError>;

    /// The VM's memory, processors and network adapters, as a text that changes only with them.
    async fn hardware_fingerprint(&self, vm: VmGuid) -> Result<String, HypervisorError>;

    /// Lets the VM open the files in its folder.
    async fn grant_access(&self, _vm: VmGuid, _folder: &Path) -> std::io::Result<()> {
        Ok(())
    }

    /// Takes that away from all VMs that were registered in this folder.
    async fn revoke_access(&self, _folder: &Path) -> std::io::Result<()> {
        Ok(())
    }

    /// Asks the guest to shut down, and need not wait for it.
    async fn request_shutdown(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError>;

    /// What the VM does when its host starts, as the backend's own number. `None`: nothing.
    async fn autostart(&self, vm: VmGuid) -> Result<Option<u16>, HypervisorError>;

    /// Sets that. With `None`, no cluster starts a VM that is off either, and a running one stays defined
    /// when it stops.
    async fn set_autostart(
        &self,
        lease: &Lease,
        vm: VmGuid,
        action: Option<u16>,
    ) -> Result<(), HypervisorError>;
}
