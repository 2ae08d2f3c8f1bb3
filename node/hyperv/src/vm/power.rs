//! Saves a VM for a short time. A clustered VM is saved only through its cluster
//! resource: the cluster treats a VM that stops by itself as failed, and starts it again. Other VMs
//! are saved directly.

use std::time::Duration;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, PowerState};
use outrider_process::runtime::backoff::Backoff;
use outrider_proto::ids::VmGuid;
use outrider_wmi::Object;
use tokio::time::Instant;

use crate::cluster::group::RESOURCE_TIMEOUT_SECS;
use crate::error::Refusal;
use crate::restore::import::RUN;
use crate::{HyperV, wql};

/// RequestedState: save.
const SAVE: u32 = 6;
const FIRST_LOOK: Duration = Duration::from_millis(20);
const LONGEST_LOOK: Duration = Duration::from_secs(2);

impl HyperV {
    pub(crate) async fn save(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        let Some(resource) = self.vm_resource(vm).await? else {
            self.request_state(lease, vm, SAVE, "save").await?;
            return self.until(vm, PowerState::Saved, "save").await;
        };
        let action = resource.object("PrivateProperties").and_then(|p| p.u64("OfflineAction"));
        if action != Some(1) {
            return Err(HypervisorError::from(Refusal {
                doing: format!("save VM {vm} through its cluster resource"),
                code: 5955,
                reason: format!(
                    "taking it offline would not save the VM (OfflineAction {})",
                    action.map_or("none".to_owned(), |a| a.to_string())
                ),
                remedy: "set the resource's cluster-controlled offline action to Save",
            }));
        }
        self.cluster_call(lease, vm, &resource, "TakeOffline", "save").await?;
        self.until(vm, PowerState::Saved, "save").await
    }

    pub(crate) async fn resume(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        if self.power_of(vm).await? == PowerState::Running {
            return Ok(());
        }
        match self.vm_resource(vm).await? {
            None => self.request_state(lease, vm, RUN, "resume").await?,
            Some(resource) => {
                self.cluster_call(lease, vm, &resource, "BringOnline", "resume").await?;
            }
        }
        self.until(vm, PowerState::Running, "resume").await
    }

    async fn cluster_call(
        &self,
        lease: &Lease,
        vm: VmGuid,
        resource: &Object,
        method: &str,
        verb: &str,
    ) -> Result<(), HypervisorError> {
        let doing = format!("{verb} VM {vm} through its cluster resource");
        let args = vec![("TimeOut".to_owned(), RESOURCE_TIMEOUT_SECS.into())];
        self.cluster_change(lease, &doing, &resource.path, method, args).await
    }

    async fn power_of(&self, vm: VmGuid) -> Result<PowerState, HypervisorError> {
        let system = self.system(vm).await?.ok_or(HypervisorError::NoSuchVm { vm })?;
        let view = crate::cluster::ClusterView::default();
        Ok(crate::inventory::list::seen(&system, vm, &view).power)
    }

    async fn until(
        &self,
        vm: VmGuid,
        wanted: PowerState,
        verb: &str,
    ) -> Result<(), HypervisorError> {
        let end = Instant::now() + self.times.hypervisor_job;
        let mut backoff = Backoff::new(FIRST_LOOK, LONGEST_LOOK, Backoff::any_seed());
        while self.power_of(vm).await? != wanted {
            let pause = backoff.next_wait();
            if Instant::now() + pause >= end {
                return Err(HypervisorError::Timeout {
                    doing: format!("{verb} VM {}", wql::guid(vm.0)),
                    waited: self.times.hypervisor_job,
                });
            }
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }
}
