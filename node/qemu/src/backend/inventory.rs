//! The VMs of this host, as the agent sees them.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_hypervisor::facts::{
    GuestFacts, GuestKind, ServiceState, StorageVolume, VmFacts, VolumeAccess, allocated_bytes,
};
use outrider_hypervisor::{
    HostInventory, Hypervisor, HypervisorError, Inventory, InventoryEvent, VmOperation, VmState,
};
use outrider_proto::ids::VmGuid;
use outrider_proto::model::Capabilities;
use tokio::sync::mpsc;

use crate::Qemu;
use crate::checkpoint::reverts::REVERT_WARNING;
use crate::checkpoint::scratch::free_bytes;
use crate::error::QemuError;

#[async_trait]
impl HostInventory for Qemu {
    fn name(&self) -> &'static str {
        "qemu"
    }

    fn capabilities(&self) -> Capabilities {
        // A VM is known by its process, which it lacks while it is off.
        Capabilities {
            lists_stopped_vms: false,
            shared_storage: false,
            restores: vec![self.name().into()],
            stable_disk_ids: false,
            features: self.features(),
        }
    }

    async fn inventory(&self) -> Result<Inventory, HypervisorError> {
        let mut vms = Vec::new();
        for machine in self.fleet.machines() {
            match machine.summary().await {
                Ok(seen) => vms.push(seen),
                Err(e) if e.is_gone() => {}
                // The VM may only hang, so the inventory keeps its last known state.
                Err(e) => {
                    tracing::warn!(vm = machine.name, error = %e, "a VM does not answer");
                    vms.extend(machine.last());
                }
            }
        }
        vms.extend(self.fleet.without_machine());
        for defined in self.defined_only(&vms) {
            vms.push(defined);
        }
        Ok(Inventory { vms, ..Inventory::default() })
    }

    async fn set_original(&self, vm: VmGuid, images: Vec<PathBuf>) {
        self.fleet.set_original(vm, images);
    }

    async fn watch(&self) -> Result<mpsc::Receiver<InventoryEvent>, HypervisorError> {
        Ok(self.fleet.listen())
    }

    async fn artifacts(
        &self,
    ) -> Result<Vec<outrider_hypervisor::orphans::VmArtifacts>, HypervisorError> {
        let mut vms = Vec::new();
        for machine in self.fleet.machines() {
            match self.checkpoints_of().artifacts(&machine).await {
                Ok(found) => vms.extend(Some(found).filter(|vm| !vm.is_empty())),
                Err(e) if e.is_gone() => {}
                Err(e) => return Err(QemuError::from(e).into()),
            }
        }
        Ok(vms)
    }

    async fn vm(&self, vm: VmGuid) -> Result<VmState, HypervisorError> {
        let machine = self.machine(vm)?;
        if machine.is_migrating() {
            machine.query_migration().await;
        }
        let (seen, is_lent) = machine.summary_and_export().await.map_err(QemuError::from)?;
        let free = free_bytes(&self.scratch).map_err(|e| QemuError::Scratch {
            path: self.scratch.clone(),
            reason: e.to_string(),
        })?;
        let captured = seen.disks.iter().filter(|d| d.uncapturable.is_none());
        let taken = captured.map(|d| allocated_bytes(Path::new(&d.path), d.size)).sum();
        Ok(VmState {
            vm: seen,
            busy: is_lent,
            operation: match machine.is_migrating() {
                true => VmOperation::Migrating,
                false if is_lent => VmOperation::Hydrating,
                false => VmOperation::None,
            },
            facts: VmFacts {
                guest: guest(machine.agent_socket().is_some()),
                caveat: machine.is_libvirt_domain.then_some(REVERT_WARNING),
                ..VmFacts::default()
            },
            volumes: vec![StorageVolume {
                folder: self.scratch.clone(),
                free,
                disk_bytes: taken,
                access: VolumeAccess::Unknown,
                usual: VolumeAccess::Unknown,
            }],
        })
    }

    async fn storage_roots(&self) -> Result<Vec<(PathBuf, u64)>, HypervisorError> {
        let roots = self.config.images.iter();
        Ok(roots.filter_map(|r| Some((r.clone(), free_bytes(r).ok()?))).collect())
    }
}

/// A guest agent freezes the mounted file systems. It does not report whether applications took
/// part.
fn guest(has_agent: bool) -> GuestFacts {
    let backup = if has_agent { ServiceState::Running } else { ServiceState::NoContact };
    GuestFacts { kind: GuestKind::QemuAgent, backup, ..GuestFacts::default() }
}
