//! Saves a VM for the moment of a checkpoint, when its guest cannot be quiesced.

use async_trait::async_trait;
use outrider_proto::ids::VmGuid;

use crate::HypervisorError;
use crate::lease::Lease;

/// Saves and resumes running VMs.
#[async_trait]
pub trait SavedState: Send + Sync {
    /// Saves a running VM for a short time, through its cluster group if it has one; returns when
    /// it is saved.
    ///
    /// # Errors
    /// Also when this hypervisor could do so only with an interruption beyond the save itself.
    async fn save_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError>;

    /// Resumes a VM that [`Self::save_vm`] saved, in the same way; a running VM is not an error.
    async fn resume_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError>;
}
