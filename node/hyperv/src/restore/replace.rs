//! Prepares a VM for replacement by a restored one: offline in its cluster, turned off, without
//! checkpoints.

use std::path::PathBuf;
use std::time::Duration;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    DiskToReplace, HypervisorError, PowerState, VmOperation, VmState, VmToReplace,
};
use outrider_process::runtime::backoff::Backoff;
use outrider_proto::ids::VmGuid;
use outrider_wmi::Object;
use tokio::time::Instant;

use crate::backup::checkpoint::files_of;
use crate::backup::user_checkpoints::USER_CHECKPOINT;
use crate::wql::{SETTINGS, literal};
use crate::{HyperV, wql};

/// Longest time for which a VM that is to be replaced is kept down because it cannot be turned off.
const MAX_DOWNTIME: Duration = Duration::from_secs(60);

impl HyperV {
    pub(crate) async fn take_out_of_service(
        &self,
        lease: &Lease,
        vm: VmGuid,
        lost: &mut Vec<String>,
    ) -> Result<VmToReplace, HypervisorError> {
        let mut aside = VmToReplace {
            group: self.cluster.group_of(vm).await?.map(|(_, group)| group),
            ..VmToReplace::default()
        };
        let power = self.power(vm).await?;
        aside.was_running = power == PowerState::Running;
        // What would keep the VM from being turned off is waited for while it still runs.
        self.until_merged(lease, vm).await?;
        // Do this first: otherwise the cluster treats the stopped VM as failed and starts it again.
        self.take_offline(lease, vm).await?;
        let state = self.with_cached_cluster().vm_state(vm).await?;
        aside.name.clone_from(&state.vm.name);
        if state.vm.power != PowerState::Off {
            self.with_short_timeout().turn_off(lease, vm).await?;
            if power == PowerState::Saved {
                lost.push("the saved state of the VM that was replaced is gone".into());
            }
        }
        self.remove_all_checkpoints(lease, vm, lost).await?;
        let state = self.until_merged(lease, vm).await?;
        let disks = state.vm.disks.iter().filter(|d| !d.path.is_empty());
        aside.disks = disks
            .filter(|d| d.size > 0 || d.uncapturable.is_none())
            .map(|d| DiskToReplace {
                slot: d.slot.clone(),
                file: PathBuf::from(&d.path),
                id: d.disk_id,
            })
            .collect();
        aside.config = self.files_of_vm(vm).await?;
        Ok(aside)
    }

    /// Gives up soon when the VM is busy. For calls during which the VM is down.
    fn with_short_timeout(&self) -> Self {
        let mut brief = self.clone();
        brief.provider.times.busy_patience = brief.provider.times.busy_patience.min(MAX_DOWNTIME);
        brief
    }

    /// The files that define a VM and are deleted with its definition.
    pub(crate) async fn files_of_vm(&self, vm: VmGuid) -> Result<Vec<PathBuf>, HypervisorError> {
        let files = match self.active_settings(vm).await? {
            Some(settings) => files_of(&settings).await?,
            None => return Err(HypervisorError::NoSuchVm { vm }),
        };
        let defines =
            |file: &PathBuf| file.extension().is_some_and(|e| e.eq_ignore_ascii_case("vmcx"));
        if files.iter().any(defines) {
            return Ok(files);
        }
        Err(HypervisorError::UnexpectedResponse {
            doing: format!("find the definition of VM {vm}"),
            detail: "the file that it names (.vmcx) is not there, so the VM could not be brought back if it were replaced; \
                     restore under another name"
                .into(),
        })
    }

    pub(crate) async fn settings_by_type(
        &self,
        vm: VmGuid,
        kind: &str,
    ) -> Result<Vec<Object>, HypervisorError> {
        let wql = format!(
            "SELECT * FROM {SETTINGS} WHERE VirtualSystemIdentifier={} AND VirtualSystemType={}",
            literal(&wql::guid(vm.0)),
            literal(kind)
        );
        self.provider.query("read the settings of a VM", &wql).await
    }

    /// Removes all checkpoints, newest first. Adds a sentence to `lost` for each one that an
    /// administrator made.
    async fn remove_all_checkpoints(
        &self,
        lease: &Lease,
        vm: VmGuid,
        lost: &mut Vec<String>,
    ) -> Result<(), HypervisorError> {
        for checkpoint in self.recovery_checkpoints(vm).await? {
            self.remove_checkpoint(lease, vm, &checkpoint).await?;
        }
        let mut users = self.settings_by_type(vm, USER_CHECKPOINT).await?;
        users.sort_by(|a, b| b.str("CreationTime").cmp(&a.str("CreationTime")));
        for settings in users {
            self.until_merged(lease, vm).await?;
            let name = settings.str("ElementName").unwrap_or_default();
            let doing = format!("remove the checkpoint {name:?} of VM {vm}");
            self.destroy_snapshot(lease, &doing, &settings.path).await?;
            lost.push(format!("the checkpoint {name:?} of the VM that was replaced is gone"));
        }
        Ok(())
    }

    pub(crate) async fn until_merged(
        &self,
        lease: &Lease,
        vm: VmGuid,
    ) -> Result<VmState, HypervisorError> {
        let until = Instant::now() + self.provider.times.merge_wait;
        let mut backoff = Backoff::new(
            self.provider.times.busy_first,
            self.provider.times.busy_ceiling,
            Backoff::any_seed(),
        );
        loop {
            lease.may_mutate()?;
            let state = self.with_cached_cluster().vm_state(vm).await?;
            if state.operation != VmOperation::Merging && !state.busy {
                return Ok(state);
            }
            let pause = backoff.next_wait();
            if Instant::now() + pause >= until {
                return Err(HypervisorError::Timeout {
                    doing: format!("merge the checkpoints of VM {:?}", state.vm.name),
                    waited: self.provider.times.merge_wait,
                });
            }
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                lost = lease.lost() => return Err(lost.into()),
            }
        }
    }
}
