//! Finds and removes what an interrupted definition of a VM left in its folder.

use std::path::Path;
use std::sync::Arc;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Hypervisor, HypervisorError, VmSummary};
use outrider_proto::ids::VmGuid;

/// Removes planned VMs whose files are in `folder`.
pub(crate) async fn remove(
    hypervisor: &Arc<dyn Hypervisor>,
    lease: &Lease,
    folder: &Path,
) -> Result<(), HypervisorError> {
    match hypervisor.planned_vms() {
        Some(planned) => planned.remove_planned(lease, folder).await,
        None => Ok(()),
    }
}

/// The realized VM of this host that has files in `folder`.
pub(crate) async fn realized_in(
    hypervisor: &Arc<dyn Hypervisor>,
    folder: &Path,
) -> Result<Option<VmGuid>, HypervisorError> {
    if let Some(planned) = hypervisor.planned_vms() {
        return planned.realized_in(folder).await;
    }
    let is_in = |vm: &&VmSummary| {
        vm.realized && vm.disks.iter().any(|disk| Path::new(&disk.path).starts_with(folder))
    };
    Ok(hypervisor.inventory().await?.vms.iter().find(is_in).map(|vm| vm.guid))
}
