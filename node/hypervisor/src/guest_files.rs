//! Copies restored files into a running guest.

use std::path::Path;

use async_trait::async_trait;
use outrider_proto::ids::VmGuid;

use crate::HypervisorError;
use crate::lease::Lease;

/// Copies files into a guest without using the guest's network.
#[async_trait]
pub trait GuestFileCopy: Send + Sync {
    /// Why [`Self::copy_into_guest`] cannot work for this VM now, and what to do.
    async fn guest_copy_obstacle(
        &self,
        vm: VmGuid,
    ) -> Result<Option<&'static str>, HypervisorError>;

    /// Copies a file of the host into a folder of a running guest, which is created if necessary. It
    /// keeps its name, and replaces a file of that name.
    async fn copy_into_guest(
        &self,
        lease: &Lease,
        vm: VmGuid,
        file: &Path,
        folder: &str,
    ) -> Result<(), HypervisorError>;
}
