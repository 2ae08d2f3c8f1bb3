//! Rollbacks. A VM that is off exists only as a definition in the sockets folder, so the agent writes one
//! before it ends the VM's QEMU.

use std::io;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    DiskAccess, DiskAtRest, HypervisorError, InPlaceHost, RollbackFacts, RollbackHost, RollbackMark,
};
use outrider_proto::ids::VmGuid;
use uuid::Uuid;

use crate::definition::generation_id::{self, GenerationId};
use crate::definition::{DefinedDisk, VmDefinition};
use crate::error::QemuError;
use crate::image::overlay::backing_chain;
use crate::image::source::ImageSource;
use crate::monitor::commands;
use crate::restore::defined_vms::{write_new, write_over};
use crate::{Qemu, disk_id};

#[async_trait]
impl InPlaceHost for Qemu {
    async fn disks_at_rest(&self, vm: VmGuid) -> Result<Vec<DiskAtRest>, HypervisorError> {
        let definition = self.next_start(vm).await?;
        let mut disks = Vec::new();

        for disk in &definition.disks {
            let image = image_of(&definition, disk);
            let chain = backing_chain(&image.path, &image.format).await;
            let chain = chain.map_err(inaccessible(&image.path))?;
            let Some(top) = chain.first() else { continue };

            if top.encrypted || !chain.iter().all(|layer| Path::new(&layer.filename).is_absolute())
            {
                return Err(HypervisorError::Unsupported {
                    doing: format!("open {} while its VM is off", image.path.display()),
                    remedy: "it is encrypted, or not all of its images are local files",
                });
            }

            disks.push(DiskAtRest {
                slot: disk.slot.clone(),
                id: Some(disk_id(vm, &disk.slot)),
                path: image.path.clone(),
                size: top.virtual_size,
                can_grow: false,
                keeps_tracking: top.stores_bitmaps(&image.format) && top.snapshots.is_empty(),
                access: Arc::new(image),
            });
        }
        Ok(disks)
    }

    async fn power_off(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        if self.fleet.find(vm).is_none() {
            return Ok(());
        }
        let definition = self.next_start(vm).await?;

        lease.may_mutate()?;
        match self.definition(vm) {
            Some((path, _)) => write_over(path, &definition)?,
            None => write_new(&definition)?,
        }
        Ok(Self::power_off(self, vm).await?)
    }

    async fn hidden_disk(
        &self,
        vm: VmGuid,
        slot: &str,
        path: &Path,
    ) -> Result<Arc<dyn DiskAccess>, HypervisorError> {
        let (_, definition) = self.definition(vm).ok_or(HypervisorError::NoSuchVm { vm })?;
        let disk = definition.disks.iter().find(|disk| disk.slot == slot);
        let disk = disk.ok_or_else(|| inaccessible(path)(io::ErrorKind::NotFound.into()))?;

        Ok(Arc::new(ImageSource { path: path.to_owned(), ..image_of(&definition, disk) }))
    }
}

#[async_trait]
impl RollbackHost for Qemu {
    async fn rollback_facts(&self, vm: VmGuid) -> Result<RollbackFacts, HypervisorError> {
        let definition = self.next_start(vm).await?;
        let name = &definition.name;
        let mut facts = RollbackFacts::default();

        if self.fleet.find(vm).is_some_and(|machine| machine.is_libvirt_domain) {
            facts.obstacle = Some(format!(
                "VM {name:?} belongs to libvirt, which alone can start it again: set \
                 `hypervisor = \"libvirt\"` for this host's agent"
            ));
        }
        match GenerationId::of(&definition.argv) {
            GenerationId::Automatic => {}
            GenerationId::Absent => facts.remarks.push(
                "the VM has no generation ID, which a domain controller needs to notice a \
                 rollback: start such a VM with `-device vmgenid`"
                    .into(),
            ),
            GenerationId::Fixed(_) => facts.warnings.push(format!(
                "VM {name:?} gets a new generation ID only when Outrider starts it: change the \
                 guid of its vmgenid device in your own command line, too"
            )),
        }
        Ok(facts)
    }

    /// Dirty bitmaps can be read only while QEMU runs.
    async fn halt(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        let Some(machine) = self.fleet.find(vm) else { return Ok(()) };
        lease.may_mutate()?;
        machine.qmp.execute(commands::stop()).await.map_err(QemuError::from)?;
        Ok(())
    }

    async fn mark(
        &self,
        lease: &Lease,
        vm: VmGuid,
        _mark: &RollbackMark,
    ) -> Result<(), HypervisorError> {
        let (path, mut definition) = self.definition(vm).ok_or(HypervisorError::NoSuchVm { vm })?;
        generation_id::renew(&mut definition.argv, Uuid::new_v4());
        lease.may_mutate()?;
        Ok(write_over(path, &definition)?)
    }
}

impl Qemu {
    /// The definition with which the VM starts again as it is now. It lists the disks that backups read.
    async fn next_start(&self, vm: VmGuid) -> Result<VmDefinition, HypervisorError> {
        let Some(machine) = self.fleet.find(vm) else {
            let known = self.definition(vm).map(|(_, definition)| definition);
            return known.ok_or(HypervisorError::NoSuchVm { vm });
        };

        let disks = machine.disks().await.map_err(QemuError::from)?;
        let captured_disks = disks
            .iter()
            .filter(|disk| disk.is_guest_disk() && disk.is_own() && disk.uncapturable.is_none());
        let definition = self.running(&machine, captured_disks).for_recovery();

        let vm = machine.name.clone();
        Ok(definition.map_err(|reason| QemuError::NotReplaced { vm, reason })?)
    }
}

fn image_of(definition: &VmDefinition, disk: &DefinedDisk) -> ImageSource {
    let path = definition.cwd.join(&disk.path);
    ImageSource { path, format: disk.format.clone(), passphrase: None }
}

fn inaccessible(path: &Path) -> impl FnOnce(io::Error) -> HypervisorError + use<> {
    let path = path.to_owned();
    move |error| QemuError::File { doing: "open", path, reason: error.to_string() }.into()
}
