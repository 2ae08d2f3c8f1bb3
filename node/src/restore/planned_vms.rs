//! Finds and removes what an interrupted definition of a VM left in its folder.

use std::path::Path;

use outrider_hypervisor::{HypervisorError, VmSummary};
use outrider_proto::ids::VmGuid;

use super::RestoreContext;

/// Removes planned VMs whose files are in `folder`.
pub(super) async fn remove(context: &RestoreContext, folder: &Path) -> Result<(), HypervisorError> {
    match context.hypervisor.planned_vms() {
        Some(planned) => planned.remove_planned(&context.lease, folder).await,
        None => Ok(()),
    }
}

/// The realized VM of this host that has files in `folder`.
pub(super) async fn realized_in(
    context: &RestoreContext,
    folder: &Path,
) -> Result<Option<VmGuid>, HypervisorError> {
    if let Some(planned) = context.hypervisor.planned_vms() {
        return planned.realized_in(folder).await;
    }
    let is_in = |vm: &&VmSummary| {
        vm.realized && vm.disks.iter().any(|disk| Path::new(&disk.path).starts_with(folder))
    };
    Ok(context.hypervisor.inventory().await?.vms.iter().find(is_in).map(|vm| vm.guid))
}
