//! Prepares a domain for a rollback.

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, RollbackFacts, RollbackHost, RollbackMark};
use outrider_proto::ids::VmGuid;
use roxmltree::Document;
use uuid::Uuid;

use crate::Libvirt;
use crate::client::DomainState;
use crate::error::LibvirtError;
use crate::xml::{XmlEdits, child};

#[async_trait]
impl RollbackHost for Libvirt {
    async fn rollback_facts(&self, vm: VmGuid) -> Result<RollbackFacts, HypervisorError> {
        let domain = self.host.read_domain(vm).await?;
        let mut facts = RollbackFacts { hides_devices: true, ..RollbackFacts::default() };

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
        _mark: &RollbackMark,
    ) -> Result<(), HypervisorError> {
        let xml = self.host.client.inactive_xml(vm).await?;
        if let Some(renewed_xml) = with_generation_id(&xml, Uuid::new_v4())? {
            lease.may_mutate()?;
            self.host.client.define(vm, &renewed_xml).await?;
        }
        Ok(())
    }
}

/// `None` if the domain has no generation ID.
fn with_generation_id(xml: &str, id: Uuid) -> Result<Option<String>, LibvirtError> {
    let document = Document::parse(xml)?;
    let Some(element) = child(document.root_element(), "genid") else { return Ok(None) };

    let mut edits = XmlEdits::default();
    edits.replace(element, format!("<genid>{id}</genid>"));
    Ok(Some(edits.apply(xml)))
}
