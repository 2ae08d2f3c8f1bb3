//! Operations on one VM: power state, drives, and its guest.

pub(crate) mod drives;
pub(crate) mod guest_files;
pub(crate) mod heartbeat;
pub(crate) mod power;
pub(crate) mod screen;

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    BootCheck, BootReport, BootTest, GuestFileCopy, HypervisorError, RestoreTarget, SavedState,
};
use outrider_proto::ids::VmGuid;

use crate::HyperV;

#[async_trait]
impl SavedState for HyperV {
    async fn save_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.save(lease, vm).await
    }

    async fn resume_vm(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.start(lease, vm).await
    }
}

#[async_trait]
impl BootTest for HyperV {
    fn boot_obstacle(&self, check: &BootCheck) -> Option<&'static str> {
        heartbeat::obstacle(check)
    }

    async fn boot_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        check: &BootCheck,
    ) -> Result<BootReport, HypervisorError> {
        self.start_vm(lease, vm).await?;
        self.wait_for_heartbeat(lease, vm, check).await
    }

    async fn save_screenshot(&self, vm: VmGuid, stem: &Path) -> Option<PathBuf> {
        let failed = |error: &dyn std::error::Error| {
            tracing::warn!(%vm, %error, "no picture of the VM's screen is kept");
        };
        let path = stem.with_added_extension("bmp");
        let picture = self.screen(vm).await.map_err(|error| failed(&error)).ok()?;
        tokio::fs::write(&path, picture).await.map_err(|error| failed(&error)).ok()?;
        Some(path)
    }
}

#[async_trait]
impl GuestFileCopy for HyperV {
    async fn guest_copy_obstacle(
        &self,
        vm: VmGuid,
    ) -> Result<Option<&'static str>, HypervisorError> {
        match self.file_service(vm).await {
            Err(HypervisorError::GuestCopy { why, .. }) => Ok(Some(why)),
            found => found.map(|_| None),
        }
    }

    async fn copy_into_guest(
        &self,
        lease: &Lease,
        vm: VmGuid,
        file: &Path,
        folder: &str,
    ) -> Result<(), HypervisorError> {
        self.copy_file(lease, vm, file, folder).await
    }
}
