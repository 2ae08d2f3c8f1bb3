//! The disks and the power state of standby VMs and their originals.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::DiskError;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::requirements::required;
use outrider_hypervisor::{DiskAccess, DiskAtRest, HypervisorError, NewVm, StandbyHost, StartPlan};
use outrider_proto::ids::VmGuid;
use outrider_qemu::image::writer;

use crate::backup::chain::chain_at_rest;
use crate::client::NO_DOMAIN;
use crate::definition::files::firmware_file;
use crate::error::LibvirtError;
use crate::xml::{child_attribute, child_text};
use crate::{Libvirt, blocking};

/// The networks and bridges of a domain's adapters.
pub(super) fn networks_of(xml: &str) -> Result<Vec<String>, LibvirtError> {
    let document = roxmltree::Document::parse(xml)?;
    let nics = document.descendants().filter(|it| it.has_tag_name("interface"));
    let names = nics.filter_map(|nic| {
        ["network", "bridge"].into_iter().find_map(|it| child_attribute(nic, "source", it))
    });
    Ok(names.map(str::to_owned).collect())
}

/// The memory that a guest has after its start, in bytes. libvirt reports each size in KiB.
fn memory_of(xml: &str) -> Result<u64, LibvirtError> {
    let document = roxmltree::Document::parse(xml)?;
    let size = |name| child_text(document.root_element(), name)?.trim().parse::<u64>().ok();
    let kib = size("currentMemory").or_else(|| size("memory"));
    Ok(kib.unwrap_or(0).saturating_mul(1024))
}

#[async_trait]
impl StandbyHost for Libvirt {
    async fn plan_new(&self, new: &NewVm) -> Result<StartPlan, HypervisorError> {
        let plan = self.host.plan(new, VmGuid::random(), PathBuf::new()).await?;
        let remedy = "another domain has it; rename or undefine that one";
        let missing = match self.host.client.find_domain(&new.name).await {
            Ok(()) => vec![required("free name", format!("{:?}", new.name), remedy)],
            Err(error) if error.code() == Some(NO_DOMAIN) => Vec::new(),
            Err(error) => return Err(LibvirtError::host("look up a name")(error).into()),
        };

        Ok(StartPlan {
            networks: networks_of(&plan.xml)?,
            missing,
            device_notes: plan.device_notes,
            vm_memory_bytes: memory_of(&plan.xml)?,
            host_memory_bytes: Some(self.host.client.host_memory_bytes().await?),
        })
    }

    async fn plan_start(&self, vm: VmGuid) -> Result<StartPlan, HypervisorError> {
        let (xml, host) =
            (self.host.client.inactive_xml(vm).await?, self.host.target_host().await?);
        // No file counts as restored.
        let existing = NewVm { folder: self.host.domain_dir(vm), ..NewVm::default() };
        let mut missing = self.host.missing_resources(&xml, &existing).await?;
        for lack in &mut missing {
            lack.prevents_start &= !xml.contains("startupPolicy='optional'");
        }
        let networks = networks_of(&xml)?;
        let absent =
            networks.iter().filter(|it| !host.networks.contains(it) && !host.bridges.contains(it));
        missing.extend(absent.map(|it| required("network", it, "create or start it")));
        Ok(StartPlan { networks, missing, ..StartPlan::default() })
    }

    async fn grow_disk(
        &self,
        lease: &Lease,
        vm: VmGuid,
        disk: &DiskAtRest,
        size: u64,
    ) -> Result<(), HypervisorError> {
        let domain = self.host.read_domain(vm).await?;
        if let Some(found) = domain.disks.iter().find(|it| it.slot == disk.slot) {
            let top = chain_at_rest(&self.host, &domain, found).await?.top;
            let image = top.source();
            lease.may_mutate()?;
            blocking(move || image.grow(size))
                .await
                .map_err(LibvirtError::file("enlarge", &top.path))?;
        }
        Ok(())
    }

    async fn firmware_file(
        &self,
        vm: VmGuid,
        name: &str,
    ) -> Result<Option<PathBuf>, HypervisorError> {
        Ok(firmware_file(&self.host.read_domain(vm).await?, name))
    }

    fn test_network_name(&self, test: &str) -> Option<String> {
        super::test_network::name(test)
    }

    async fn sync_test_networks(&self, lease: &Lease) -> Result<(), HypervisorError> {
        lease.may_mutate()?;
        Ok(self.host.sync_test_networks().await?)
    }

    fn standby_disk(&self, path: &Path) -> Arc<dyn DiskAccess> {
        Arc::new(writer::created_image(path))
    }

    fn can_grow_files(&self) -> bool {
        true
    }

    async fn grow_file(
        &self,
        lease: &Lease,
        path: &Path,
        size: u64,
    ) -> Result<(), HypervisorError> {
        let file = path.to_owned();
        lease.may_mutate()?;

        let grown = blocking(move || writer::grow(&file, size)).await;
        Ok(grown.map_err(LibvirtError::file("enlarge", path))?)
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
