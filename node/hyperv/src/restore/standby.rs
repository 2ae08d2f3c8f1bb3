//! The disks and the power state of standby VMs and their originals.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_disk::{DiskError, DiskWriter};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, NewDisk, PowerState, StandbyHost, new_child};
use outrider_proto::ids::VmGuid;
use outrider_proto::standby::is_standby_name;

use crate::HyperV;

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
    fn open_for_update(&self, path: &Path) -> Result<Box<dyn NewDisk>, DiskError> {
        Ok(Box::new(DiskWriter::open(path)?))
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
        tokio::task::spawn_blocking(move || files.grant(vm.0, &folder)).await?
    }

    async fn revoke_access(&self, folder: &Path) -> std::io::Result<()> {
        let (files, folder) = (self.files.clone(), folder.to_owned());
        tokio::task::spawn_blocking(move || files.reset_acl(&folder)).await?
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
