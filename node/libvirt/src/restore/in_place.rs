//! The disks of a domain that is off, for failbacks and rollbacks.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{DiskAccess, DiskAtRest, HypervisorError, InPlaceHost};
use outrider_proto::ids::VmGuid;
use outrider_qemu::disk_id;
use outrider_qemu::image::source::ImageSource;
use roxmltree::Document;

use crate::Libvirt;
use crate::backup::chain::{Chain, chain_at_rest, passphrase_of};
use crate::domain::{Disk, Domain};
use crate::error::LibvirtError;
use crate::xml::{XmlEdits, child};

/// Ends the name of a device in a domain's XML while it is written.
const HIDDEN_SUFFIX: &str = ".outrider-rollback";

#[async_trait]
impl InPlaceHost for Libvirt {
    async fn disks_at_rest(&self, vm: VmGuid) -> Result<Vec<DiskAtRest>, HypervisorError> {
        let (domain, mut disks) = (self.host.read_domain(vm).await?, Vec::new());
        let next = self.host.resolve_domain(&self.host.client.inactive_xml(vm).await?).await?;
        for disk in domain.captured_disks() {
            if next.disks.iter().all(|it| it.top.path != disk.top.path) {
                return Err(HypervisorError::Unsupported {
                    doing: format!("keep disk {} after a shutdown", disk.target),
                    remedy: "it is attached only until the VM stops: attach it with \
                             `virsh attach-disk --config`, too",
                });
            }
            let Chain { top, .. } = match chain_at_rest(&self.host, &domain, disk).await {
                Err(LibvirtError::NeedsRunning { target, reason, .. }) => {
                    return Err(HypervisorError::Unsupported {
                        doing: format!("open disk {target} while its VM is off: {reason}"),
                        remedy: "a standby has to fail over with --unplanned, and fail back with \
                                 --to-host",
                    });
                }
                chain => chain?,
            };
            let path = PathBuf::from(&top.path);
            disks.push(DiskAtRest {
                slot: disk.slot.clone(),
                id: Some(disk_id(vm, &disk.slot)),
                can_grow: matches!(top.format.as_str(), "qcow2" | "raw")
                    && tokio::fs::metadata(&path).await.is_ok_and(|it| it.is_file()),
                keeps_tracking: top.stores_bitmaps() && !top.has_internal_snapshots(),
                path,
                size: top.size(),
                access: Arc::new(top.source()),
            });
        }
        Ok(disks)
    }

    async fn power_off(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        self.host.make_persistent(vm).await?;
        self.host.destroy(vm).await?;
        if self.host.client.has_managed_save(vm).await? {
            self.host.client.remove_managed_save(vm).await?;
        }
        Ok(self.host.refresh(vm).await.map(drop)?)
    }

    async fn hide_device(
        &self,
        lease: &Lease,
        vm: VmGuid,
        slot: &str,
        is_hidden: bool,
    ) -> Result<(), HypervisorError> {
        let xml = self.host.client.inactive_xml(vm).await?;
        let changed_xml = with_hidden_source(&xml, slot, is_hidden)?;

        if changed_xml != xml {
            lease.may_mutate()?;
            self.host.client.define(vm, &changed_xml).await?;
        }
        Ok(())
    }

    async fn hidden_disk(
        &self,
        vm: VmGuid,
        slot: &str,
        path: &Path,
    ) -> Result<Arc<dyn DiskAccess>, HypervisorError> {
        let domain = Domain::parse(&self.host.client.inactive_xml(vm).await?)?;
        let disk = domain.disks.iter().find(|disk| disk.slot == slot).ok_or_else(|| {
            HypervisorError::UnexpectedResponse {
                doing: format!("find the disk {} of VM {:?}", path.display(), domain.name),
                detail: format!("the domain has no disk {slot} any more; attach it again"),
            }
        })?;

        let passphrase = passphrase_of(&self.host, &domain, disk).await?;
        let format = disk.top.format.clone();
        Ok(Arc::new(ImageSource { path: path.to_owned(), format, passphrase }))
    }

    /// A pool that was refreshed while a volume had another name has forgotten that volume.
    async fn rescan_disks(&self, vm: VmGuid) -> Result<(), HypervisorError> {
        let domain = Domain::parse(&self.host.client.inactive_xml(vm).await?)?;

        for (pool, volume) in domain.disks.iter().filter_map(|disk| disk.top.volume.as_ref()) {
            // An inactive pool looks for its volumes when it starts.
            if self.host.client.volume_path(pool, volume).await.is_err()
                && let Err(error) = self.host.client.refresh_pool(pool).await
            {
                tracing::warn!(pool, %error, "cannot refresh a storage pool");
            }
        }
        Ok(self.host.refresh(vm).await.map(drop)?)
    }
}

fn with_hidden_source(xml: &str, slot: &str, is_hidden: bool) -> Result<String, LibvirtError> {
    let document = Document::parse(xml)?;
    let mut disks = document.descendants().filter(|node| node.has_tag_name("disk"));
    let disk = disks.find(|node| Disk::parse(*node).is_some_and(|disk| disk.slot == slot));
    let Some(source) = disk.and_then(|disk| child(disk, "source")) else { return Ok(xml.into()) };

    let mut edits = XmlEdits::default();
    for attribute in ["dev", "file", "volume"] {
        let Some(name) = source.attribute(attribute) else { continue };
        match name.strip_suffix(HIDDEN_SUFFIX) {
            None if is_hidden => {
                edits.set_attribute(source, attribute, format!("{name}{HIDDEN_SUFFIX}"));
            }
            Some(own_name) if !is_hidden => edits.set_attribute(source, attribute, own_name),
            _ => {}
        }
    }
    Ok(edits.apply(xml))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hidden_device_comes_back_with_the_same_xml() {
        let xml = "<domain><devices>\
            <disk><source dev='/dev/vg/a'/><target dev='vda' bus='virtio'/></disk>\
            <disk><source dev='/dev/vg/b'/><target dev='vdb' bus='virtio'/></disk>\
            </devices></domain>";

        let hidden = with_hidden_source(xml, "virtio-disk1", true).expect("parsed");
        assert_eq!(hidden, xml.replace("/dev/vg/b", "/dev/vg/b.outrider-rollback"));
        assert_eq!(with_hidden_source(&hidden, "virtio-disk1", true).expect("parsed"), hidden);
        assert_eq!(with_hidden_source(&hidden, "virtio-disk1", false).expect("parsed"), xml);
    }
}
