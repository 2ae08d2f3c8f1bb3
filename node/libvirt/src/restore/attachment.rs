//! Adds a restored disk to a domain, on virtio, which needs no controller and can be plugged while it runs.

use std::path::Path;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{DiskAttachment, DiskKey, HypervisorError};
use outrider_proto::ids::VmGuid;

use super::{allow_traversal, folder_of};
use crate::definition::hyperv::{driver, letters};
use crate::definition::image_source;
use crate::domain::Disk;
use crate::{Host, Libvirt, blocking};

#[async_trait]
impl DiskAttachment for Libvirt {
    /// libvirt shows whether a PCI slot is free only when it attaches.
    async fn check_attachment(&self, vm: VmGuid) -> Result<(), HypervisorError> {
        Ok(self.host.read_domain(vm).await.map(drop)?)
    }

    async fn attach_disk(
        &self,
        lease: &Lease,
        vm: VmGuid,
        file: &Path,
        sector_bytes: Option<u32>,
    ) -> Result<(), HypervisorError> {
        self.host.attach_disk(lease, vm, file, sector_bytes, None).await
    }
}

impl Host {
    pub(super) async fn attach_disk(
        &self,
        lease: &Lease,
        vm: VmGuid,
        file: &Path,
        sector_bytes: Option<u32>,
        key: Option<&DiskKey>,
    ) -> Result<(), HypervisorError> {
        let client = &self.client;
        let disks = self.all_disks(vm).await?;
        if disks.iter().flat_map(Disk::images).any(|image| Path::new(&image.path) == file) {
            return Ok(());
        }
        let mut targets = (0..=disks.len()).map(|index| format!("vd{}", letters(index)));
        let target = targets
            .rfind(|name| disks.iter().all(|disk| disk.target != *name))
            .expect("there are more names than disks");
        let sector = sector_bytes.unwrap_or(512);
        let xml = format!(
            "<disk type='file' device='disk'>{}{}<target dev='{target}' bus='virtio'/>\
             <blockio logical_block_size='{sector}' physical_block_size='{sector}'/></disk>",
            driver(file, false),
            image_source(file, key)
        );
        let folder = folder_of(file).to_owned();
        blocking(move || allow_traversal(&folder)).await?;
        let live = client.state(vm).await?.is_active();
        let stored = client.is_persistent(vm).await?;
        lease.may_mutate()?;
        client.attach_device(vm, &xml, live, stored).await?;
        Ok(self.refresh(vm).await.map(drop)?)
    }
}
