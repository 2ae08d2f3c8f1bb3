//! What standby VMs and failovers need beyond a restore.

#![expect(clippy::missing_errors_doc, reason = "all of them fail with the hypervisor or the file")]

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::DiskError;
use outrider_proto::ids::VmGuid;

use crate::lease::Lease;
use crate::{HypervisorError, NewDisk};

/// Updates the disks of VMs that are off, and keeps VMs off.
#[async_trait]
pub trait StandbyHost: Send + Sync {
    /// Opens a disk to overwrite parts of it. After a crash, the same writes must repair it. Blocks.
    fn open_for_update(&self, path: &Path) -> Result<Box<dyn NewDisk>, DiskError>;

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
