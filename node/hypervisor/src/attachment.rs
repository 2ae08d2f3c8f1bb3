//! Adds disks to existing VMs.

use std::path::Path;

use async_trait::async_trait;
use outrider_proto::ids::VmGuid;

use crate::HypervisorError;
use crate::lease::Lease;

/// Attaches disk files to VMs, whether they run or not.
#[async_trait]
pub trait DiskAttachment: Send + Sync {
    /// Fails if the VM is not on this host, or has no free place for a disk.
    async fn check_attachment(&self, vm: VmGuid) -> Result<(), HypervisorError>;

    /// Attaches the file at a free place, unless the VM has it already. `sector_bytes` is for formats that do not
    /// record their logical sector size.
    async fn attach_disk(
        &self,
        lease: &Lease,
        vm: VmGuid,
        file: &Path,
        sector_bytes: Option<u32>,
    ) -> Result<(), HypervisorError>;
}
