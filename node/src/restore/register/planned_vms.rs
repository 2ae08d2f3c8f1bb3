//! Finds and removes what an interrupted definition of a VM left in its folder.

use std::path::Path;
use std::sync::Arc;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Hypervisor, HypervisorError, VmDisk, VmSummary};
use outrider_proto::ids::VmGuid;

use crate::restore::RestoreContext;
use crate::restore::progress::file::ProgressFile;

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

/// The VM of an attempt that has died, or has got no answer, before it could record it.
pub(crate) async fn find_unrecorded(
    context: &RestoreContext,
    folder: &Path,
    progress: &ProgressFile,
) -> Result<Option<VmGuid>, HypervisorError> {
    let hypervisor = &context.hypervisor;

    // First, so that a VM that was realized meanwhile is found below.
    remove(hypervisor, &context.lease, folder).await?;

    let places = progress.places(folder);
    if let Some(planned_vms) = hypervisor.planned_vms() {
        for place in &places {
            if let Some(vm) = planned_vms.realized_in(place).await? {
                return Ok(Some(vm));
            }
        }
        return Ok(None);
    }

    // Without planned VMs, one that is defined and has never run is not realized.
    let is_restored =
        |disk: &VmDisk| places.iter().any(|place| Path::new(&disk.path).starts_with(place));
    let vms = hypervisor.inventory().await?.vms;
    Ok(vms.iter().find(|vm| vm.disks.iter().any(is_restored)).map(|vm| vm.guid))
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
