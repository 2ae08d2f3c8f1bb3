//! Asks Hyper-V whether a planned VM fits this host.

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, NewVm, RetryHint};
use outrider_wmi::NS_CIM;

use super::adjust::set_disks;
use super::planned::PlannedVm;
use crate::HyperV;

impl HyperV {
    pub(super) async fn validate_without_disks(
        &self,
        lease: &Lease,
        new: &NewVm,
    ) -> Result<(), HypervisorError> {
        let bare = NewVm {
            disks: Vec::new(),
            checkpoints: None,
            restored_checkpoints: Vec::new(),
            ..new.clone()
        };
        let planned = self.import(lease, &bare, false).await?;
        let checked = async {
            let settings = planned.settings().await?;
            let parts = self.provider.components("read the planned VM", &settings.path).await?;
            match set_disks(&planned, &parts, &[], false, "the VM").await {
                // The real import does not need this step, so its refusal must not stop a restore.
                Err(error @ HypervisorError::Refused { .. }) => {
                    tracing::warn!(%error, "cannot validate the VM before its disks are written");
                    return Ok(());
                }
                removed => removed?,
            };
            self.adjust(&planned, &bare).await?;
            self.validate(&planned).await.map(drop)
        };
        checked.await.and(planned.remove().await)
    }

    /// Returns what was changed so that the VM passes. Windows may see fewer processors than the
    /// hypervisor, so they are reduced only after a refusal.
    pub(super) async fn validate(
        &self,
        planned: &PlannedVm<'_>,
    ) -> Result<Option<String>, HypervisorError> {
        let refusal = match planned.validate().await {
            Err(refusal @ HypervisorError::Refused { retry: RetryHint::Never, .. }) => refusal,
            result => return result.map(|()| None),
        };
        let doing = "reduce the processors of the planned VM";
        let parts = self.provider.components(doing, &planned.settings().await?.path).await?;
        let processors = parts.into_iter().find(|it| it.class == "Msvm_ProcessorSettingData");
        let Some((processors, limit)) = processors.zip(self.logical_processors().await) else {
            return Err(refusal);
        };
        let wanted = processors.u64("VirtualQuantity").filter(|it| *it > limit).ok_or(refusal)?;
        let fewer = [processors.with("VirtualQuantity", limit)];
        self.provider.modify_devices(planned.lease, doing, &fewer, &["VirtualQuantity"]).await?;
        planned.validate().await?;
        Ok(Some(format!("its {wanted} processors were reduced to the {limit} of this host")))
    }

    /// `None` if unknown.
    pub(super) async fn logical_processors(&self) -> Option<u64> {
        let wql = "SELECT NumberOfLogicalProcessors FROM Win32_ComputerSystem";
        let host = self.provider.wmi.query(NS_CIM, wql).await.ok()?.pop()?;
        host.u64("NumberOfLogicalProcessors").filter(|count| *count > 0)
    }
}
