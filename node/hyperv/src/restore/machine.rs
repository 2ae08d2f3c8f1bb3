//! Defines a VM that has no definition to import: that of a restored machine.

use std::path::Path;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{DefinedVm, HypervisorError, NewVm};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::Hardware;
use outrider_wmi::{Object, Value};
use uuid::Uuid;

use super::adapters;
use crate::HyperV;
use crate::backup::machine::{CONNECTION, switch_path};
use crate::error::unexpected;
use crate::inventory::disks::SCSI;
use crate::provider::Call;
use crate::vm::drives::{DriveLocation, DriveMedium};
use crate::wql::{RESOURCE, SETTINGS};

const IDE: &str = "Microsoft:Hyper-V:Emulated IDE Controller";
const ADAPTER: (&str, &str) =
    ("Msvm_SyntheticEthernetPortSettingData", "Microsoft:Hyper-V:Synthetic Ethernet Port");

pub(crate) fn is_first_ide(device: &Object) -> bool {
    device.str("ResourceSubType") == Some(IDE) && device.str("Address") == Some("0")
}

impl HyperV {
    /// Defines a VM without devices, which does not start with its host.
    pub(crate) async fn define_empty(
        &self,
        lease: &Lease,
        name: &str,
        generation: u32,
        hardware: &Hardware,
        folder: &Path,
    ) -> Result<VmGuid, HypervisorError> {
        let provider = &self.provider;
        let root = folder.display().to_string();
        let mut settings = Object::new(SETTINGS, "")
            .with("ElementName", name)
            .with("VirtualSystemSubType", format!("Microsoft:Hyper-V:SubType:{generation}"))
            .with("ConfigurationDataRoot", root.as_str())
            .with("SnapshotDataRoot", root.as_str())
            .with("SwapFileDataRoot", root.as_str())
            .with("AutomaticStartupAction", 2_u16);
        if generation == 2 {
            settings.set("SecureBootEnabled", hardware.secure_boot);
        }
        let memory =
            provider.default_device("Msvm_MemorySettingData", "Microsoft:Hyper-V:Memory").await?;
        let mib = hardware.memory_bytes >> 20;
        let memory = memory
            .with("VirtualQuantity", mib)
            .with("Reservation", mib)
            .with("DynamicMemoryEnabled", false);
        let processors = provider
            .default_device("Msvm_ProcessorSettingData", "Microsoft:Hyper-V:Processor")
            .await?;
        let processors = processors.with("VirtualQuantity", u64::from(hardware.processors));
        let call = Call::management(format!("define VM {name:?}"), "DefineSystem")
            .arg("SystemSettings", settings)
            .arg("ResourceSettings", vec![memory, processors]);
        provider
            .change(lease, call)
            .await?
            .read_back("it does not exist", || self.realized_vm_in(folder))
            .await
    }

    /// Adds a network adapter, and connects it to the switch with this object path.
    pub(crate) async fn add_adapter(
        &self,
        lease: &Lease,
        settings: &Object,
        properties: &[(&str, Value)],
        switch: Option<String>,
    ) -> Result<(), HypervisorError> {
        let id = ("VirtualSystemIdentifiers", vec![Uuid::new_v4().braced().to_string()].into());
        let port = self
            .provider
            .add_device(lease, &settings.path, ADAPTER, &[properties, &[id]].concat())
            .await?;
        let Some(switch) = switch else { return Ok(()) };
        let connection =
            [("Parent", Value::Ref(port.path)), ("HostResource", vec![Value::Ref(switch)].into())];
        let kind = (CONNECTION, "Microsoft:Hyper-V:Ethernet Connection");
        self.provider.add_device(lease, &settings.path, kind, &connection).await.map(drop)
    }

    pub(super) async fn define_machine(
        &self,
        lease: &Lease,
        new: &NewVm,
    ) -> Result<DefinedVm, HypervisorError> {
        let vm = self
            .define_empty(
                lease,
                &new.name,
                new.machine.generation,
                &new.machine.hardware,
                &new.folder,
            )
            .await?;
        if let Err(error) = self.equip_machine(lease, vm, new).await {
            self.destroy_system(lease, vm).await?;
            return Err(error);
        }
        Ok(DefinedVm { vm, adjustments: self.finish(lease, vm, new).await? })
    }

    /// Adds the disks and adapters that the VM lacks.
    pub(super) async fn equip_machine(
        &self,
        lease: &Lease,
        vm: VmGuid,
        new: &NewVm,
    ) -> Result<(), HypervisorError> {
        let settings = self.active_settings(vm).await?.ok_or(HypervisorError::NoSuchVm { vm })?;
        let devices = self.components(&settings).await?;
        let existing = devices
            .iter()
            .filter(|device| device.str("ResourceSubType") == Some(ADAPTER.1))
            .count();
        let scsi = match devices.iter().find(|device| device.str("ResourceSubType") == Some(SCSI)) {
            Some(found) => found.clone(),
            None => self.provider.add_device(lease, &settings.path, (RESOURCE, SCSI), &[]).await?,
        };
        for (number, (_, file)) in new.disks.iter().enumerate() {
            let boots_from_ide = number == 0 && new.machine.generation == 1;
            let controller = if boots_from_ide {
                devices.iter().find(|device| is_first_ide(device))
            } else {
                Some(&scsi)
            };
            let controller = controller
                .and_then(|device| device.str("InstanceID"))
                .ok_or_else(|| unexpected("attach a disk", "the VM lacks its controller"))?;
            let place =
                DriveLocation { controller: controller.into(), location: number.to_string() };
            self.put_into(lease, vm, &place, Some(DriveMedium::File(file))).await?;
        }
        let switches = self.switches().await?;
        for number in existing..new.machine.nics.len() {
            let choice = new.networks.choices.get(number).filter(|_| !new.networks.disconnect);
            let switch = choice.and_then(|(_, to)| adapters::find(&switches, to));
            self.add_adapter(lease, &settings, &[], switch.map(|switch| switch_path(&switch.id)))
                .await?;
        }
        Ok(())
    }
}
