//! The disks and the power state of standby VMs and their originals.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::DiskError;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, NewDisk, StandbyHost};
use outrider_proto::ids::VmGuid;
use outrider_qemu::image::writer;

use crate::Libvirt;

#[async_trait]
impl StandbyHost for Libvirt {
    fn open_for_update(&self, path: &Path) -> Result<Box<dyn NewDisk>, DiskError> {
        writer::open(path)
    }

    fn create_overlay(&self, stem: &Path, parent: &Path) -> Result<PathBuf, DiskError> {
        let path = stem.with_extension("qcow2");
        writer::create_overlay(&path, parent).map(|()| path)
    }

    async fn request_shutdown(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        Ok(self.host.client.shut_down(vm).await?)
    }

    async fn autostart(&self, vm: VmGuid) -> Result<Option<u16>, HypervisorError> {
        Ok(self.host.client.autostart(vm).await?.then_some(1))
    }

    async fn set_autostart(
        &self,
        lease: &Lease,
        vm: VmGuid,
        action: Option<u16>,
    ) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        self.host.make_persistent(vm).await?;
        Ok(self.host.client.set_autostart(vm, action.is_some()).await?)
    }
}
