//! The disks and the power state of standby VMs and their originals.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::DiskError;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, NewDisk, StandbyHost};
use outrider_proto::ids::VmGuid;
use outrider_qemu::image::writer;

use crate::Libvirt;
use crate::error::LibvirtError;
use crate::xml::{child_attribute, child_text};

#[async_trait]
impl StandbyHost for Libvirt {
    fn open_for_update(&self, path: &Path) -> Result<Box<dyn NewDisk>, DiskError> {
        writer::open(path)
    }

    fn create_overlay(&self, stem: &Path, parent: &Path) -> Result<PathBuf, DiskError> {
        let path = stem.with_extension("qcow2");
        writer::create_overlay(&path, parent).map(|()| path)
    }

    /// Not the whole definition, to which an upgrade of libvirt adds defaults.
    async fn hardware_fingerprint(&self, vm: VmGuid) -> Result<String, HypervisorError> {
        let xml = self.host.client.inactive_xml(vm).await?;
        let document = roxmltree::Document::parse(&xml).map_err(LibvirtError::from)?;
        let sizes =
            ["memory", "currentMemory", "vcpu"].map(|it| child_text(document.root_element(), it));
        let nics =
            document.descendants().filter(|it| it.has_tag_name("interface")).flat_map(|nic| {
                [("mac", "address"), ("source", "network"), ("source", "bridge"), ("link", "state")]
                    .map(|(element, name)| child_attribute(nic, element, name))
            });
        Ok(sizes.into_iter().chain(nics).flatten().collect::<Vec<_>>().join(" "))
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
