//! The disks and the power state of standby VMs and their originals.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::DiskError;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::requirements::required;
use outrider_hypervisor::{
    DiskAccess, DiskAtRest, HypervisorError, NetworkMapping, NewVm, PowerState, StandbyHost,
    StartPlan, new_child,
};
use outrider_process::runtime::blocking;
use outrider_proto::ids::VmGuid;
use outrider_proto::standby::is_standby_name;

use super::adapters::{lacks_switch, start_plan};
use super::in_place::Leaf;
use crate::HyperV;
use crate::backup::machine::adapters;
use crate::provider::Call;

/// A value of AutomaticStartupAction.
const NO_START: u16 = 2;

impl HyperV {
    /// The agent gives an idle standby no cluster role, so a failing cluster must not hold it up.
    pub(super) async fn is_unclustered_standby(&self, vm: VmGuid) -> Result<bool, HypervisorError> {
        let system = self.system(vm).await?;
        Ok(system.is_some_and(|it| it.str("ElementName").is_some_and(is_standby_name))
            && !matches!(self.cluster.without_retries().vm_resource(vm).await, Ok(Some(_))))
    }
}

#[async_trait]
impl StandbyHost for HyperV {
    async fn plan_new(&self, new: &NewVm) -> Result<StartPlan, HypervisorError> {
        Ok(StartPlan {
            vm_memory_bytes: new.machine.hardware.memory_bytes,
            host_memory_bytes: self.host_quantity("TotalPhysicalMemory").await,
            ..start_plan(&new.machine.nics, &self.switches().await?, &new.networks)
        })
    }

    async fn plan_start(&self, vm: VmGuid) -> Result<StartPlan, HypervisorError> {
        let settings = self.active_settings(vm).await?.ok_or(HypervisorError::NoSuchVm { vm })?;
        let (switches, unmapped) = (self.switches().await?, NetworkMapping::default());
        let nics = adapters(&self.components(&settings).await?, &switches);
        let asked = nics.iter().filter_map(|it| it.switch.as_ref());
        let absent = asked.filter(|it| lacks_switch(it, &switches, &unmapped));
        let missing = absent.map(|it| required("network", &it.name, "create it, or move the VM"));
        Ok(StartPlan { missing: missing.collect(), ..start_plan(&nics, &switches, &unmapped) })
    }

    async fn grow_disk(
        &self,
        lease: &Lease,
        _vm: VmGuid,
        disk: &DiskAtRest,
        size: u64,
    ) -> Result<(), HypervisorError> {
        self.grow_file(lease, &disk.path, size).await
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
        let path = path.display().to_string();
        let doing = format!("enlarge {path} to {size} bytes");
        let call = Call::service(&doing, "Msvm_ImageManagementService", "ResizeVirtualHardDisk")
            .arg("Path", path.as_str())
            .arg("MaxInternalSize", size);
        let has_grown = || async {
            let settings = self.disk_settings(&path).await?;
            Ok::<_, HypervisorError>(settings.u64("MaxInternalSize") >= Some(size))
        };

        if has_grown().await? {
            return Ok(());
        }
        self.provider.change(lease, call).await?.confirm("it is smaller", has_grown).await
    }

    async fn firmware_file(
        &self,
        vm: VmGuid,
        name: &str,
    ) -> Result<Option<PathBuf>, HypervisorError> {
        let is_guest_state =
            |file: &Path| file.extension().is_some_and(|it| it.eq_ignore_ascii_case("vmgs"));
        if !is_guest_state(name.as_ref()) {
            return Ok(None);
        }
        Ok(self.files_of_vm(vm).await?.into_iter().rfind(|it| is_guest_state(it)))
    }

    async fn adopt_key_protector(
        &self,
        lease: &Lease,
        vm: VmGuid,
        protector: &[u8],
    ) -> Result<(), HypervisorError> {
        self.set_key_protector(lease, vm, protector).await
    }

    fn standby_disk(&self, path: &Path) -> Arc<dyn DiskAccess> {
        Arc::new(Leaf::hidden(path))
    }

    /// Not named `.avhdx`: Hyper-V might take that for a checkpoint's, and merge it.
    fn create_overlay(&self, stem: &Path, parent: &Path) -> Result<PathBuf, DiskError> {
        let path = stem.with_extension(parent.extension().unwrap_or_default());
        new_child(&path, parent)?.finish().map(|()| path)
    }

    async fn hardware_fingerprint(&self, vm: VmGuid) -> Result<String, HypervisorError> {
        self.fingerprint_of(vm).await
    }

    async fn grant_access(&self, vm: VmGuid, folder: &Path) -> std::io::Result<()> {
        let (files, folder) = (self.files.clone(), folder.to_owned());
        blocking::spawn(move || files.grant(vm.0, &folder)).await?
    }

    async fn revoke_access(&self, folder: &Path) -> std::io::Result<()> {
        let (files, folder) = (self.files.clone(), folder.to_owned());
        blocking::spawn(move || files.reset_acl(&folder)).await?
    }

    async fn request_shutdown(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.shut_down(lease, vm).await
    }

    async fn autostart(&self, vm: VmGuid) -> Result<Option<u16>, HypervisorError> {
        Ok(self.start_action(vm).await?.filter(|action| *action != NO_START))
    }

    async fn set_autostart(
        &self,
        lease: &Lease,
        vm: VmGuid,
        action: Option<u16>,
    ) -> Result<(), HypervisorError> {
        if action.is_none()
            && self.power(vm).await? == PowerState::Off
            && !self.is_unclustered_standby(vm).await?
        {
            self.take_offline(lease, vm).await?;
            // The cluster may have started it again, and then saves it.
            self.turn_off(lease, vm).await?;
        }
        match self.autostart(vm).await? == action {
            true => Ok(()),
            false => self.set_start_action(lease, vm, action.unwrap_or(NO_START)).await,
        }
    }
}
