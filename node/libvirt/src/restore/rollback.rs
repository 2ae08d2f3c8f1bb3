//! Prepares a domain for a rollback.

use std::io;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{DiskAccess, HypervisorError, RollbackFacts, RollbackHost, RollbackMark};
use outrider_proto::ids::VmGuid;
use outrider_qemu::image::source::ImageSource;
use roxmltree::Document;
use uuid::Uuid;

use crate::backup::chain::passphrase_of;
use crate::client::DomainState;
use crate::domain::{Disk, Domain};
use crate::error::LibvirtError;
use crate::xml::{XmlEdits, child};
use crate::{Host, Libvirt, blocking};

/// Ends the name of a device in a domain's XML while a rollback writes to it.
const HIDDEN_SUFFIX: &str = ".outrider-rollback";

#[async_trait]
impl RollbackHost for Libvirt {
    async fn rollback_facts(&self, vm: VmGuid) -> Result<RollbackFacts, HypervisorError> {
        let domain = self.host.read_domain(vm).await?;
        let mut facts = RollbackFacts { hides_devices: true, ..RollbackFacts::default() };

        for disk in domain.captured_disks() {
            let image = unkeyed_image(disk, disk.top.path.as_ref());
            facts.keep_obstacle = facts.keep_obstacle.or(image.snapshot_obstacle());

            if disk.top.secret.is_some() {
                facts.remarks.push(format!(
                    "the data for the encrypted disk {} waits unencrypted in a file beside it \
                     until it is written",
                    disk.target
                ));
            }
        }

        if with_generation_id(&self.host.client.inactive_xml(vm).await?, Uuid::nil())?.is_none() {
            facts.remarks.push(
                "the VM has no generation ID, which a domain controller needs to notice a \
                 rollback: add <genid/> to the XML of such a VM"
                    .into(),
            );
        }
        if domain.tpm_version.is_some() {
            facts.remarks.push("the TPM keeps its present state".into());
        }
        if !self.host.client.is_persistent(vm).await? {
            facts.remarks.push("the transient domain becomes a persistent one".into());
        }
        Ok(facts)
    }

    /// The dirty bitmap of a raw image lasts only while its QEMU runs.
    async fn halt(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        if self.host.client.state(vm).await? == DomainState::Running {
            lease.may_mutate()?;
            self.host.client.suspend(vm).await?;
        }
        Ok(self.host.refresh(vm).await.map(drop)?)
    }

    async fn mark(
        &self,
        lease: &Lease,
        vm: VmGuid,
        mark: &RollbackMark,
    ) -> Result<(), HypervisorError> {
        let xml = self.host.client.inactive_xml(vm).await?;
        if let Some(renewed_xml) = with_generation_id(&xml, Uuid::new_v4())? {
            lease.may_mutate()?;
            self.host.client.define(vm, &renewed_xml).await?;
        }

        if mark.kept_slots.is_empty() {
            return Ok(());
        }
        let create = self.host.for_kept_images(lease, vm, mark, ImageSource::create_snapshot);
        self.host.snapshot_while_off(vm, create).await
    }

    async fn remove_mark(
        &self,
        lease: &Lease,
        vm: VmGuid,
        mark: &RollbackMark,
    ) -> Result<(), HypervisorError> {
        self.host.for_kept_images(lease, vm, mark, ImageSource::remove_snapshot).await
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
        Ok(Arc::new(ImageSource { passphrase, ..unkeyed_image(disk, path) }))
    }
}

impl Host {
    async fn for_kept_images(
        &self,
        lease: &Lease,
        vm: VmGuid,
        mark: &RollbackMark,
        change: fn(&ImageSource, &str) -> io::Result<()>,
    ) -> Result<(), HypervisorError> {
        let domain = self.read_domain(vm).await?;

        for disk in domain.disks.iter().filter(|disk| mark.kept_slots.contains(&disk.slot)) {
            let passphrase = passphrase_of(self, &domain, disk).await?;
            let image = ImageSource { passphrase, ..unkeyed_image(disk, disk.top.path.as_ref()) };
            let name = mark.name.clone();

            lease.may_mutate()?;
            let changed = blocking(move || change(&image, &name)).await;
            changed.map_err(LibvirtError::file("change the snapshots of", &disk.top.path))?;
        }
        Ok(())
    }
}

fn unkeyed_image(disk: &Disk, path: &Path) -> ImageSource {
    ImageSource { path: path.to_owned(), format: disk.top.format.clone(), passphrase: None }
}

/// `None` if the domain has no generation ID.
fn with_generation_id(xml: &str, id: Uuid) -> Result<Option<String>, LibvirtError> {
    let document = Document::parse(xml)?;
    let Some(element) = child(document.root_element(), "genid") else { return Ok(None) };

    let mut edits = XmlEdits::default();
    edits.replace(element, format!("<genid>{id}</genid>"));
    Ok(Some(edits.apply(xml)))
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
