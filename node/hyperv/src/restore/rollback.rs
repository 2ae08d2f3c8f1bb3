//! Prepares a VM for a rollback.
//!
//! No method sets the VM generation ID. According to Microsoft's specification, it changes when a VM is
//! imported, is failed over to a replica, or has a checkpoint applied. Only the last of these leaves the
//! VM registered. So the agent creates a checkpoint of the VM while it is off, applies it at once, and
//! removes it again. No data changes, and the merge has nothing to copy.

use async_trait::async_trait;
use outrider_hypervisor::facts::UserCheckpointType;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    Checkpoint, HypervisorError, PowerState, RollbackFacts, RollbackHost, RollbackMark, VmDisk,
    is_outrider_name,
};
use outrider_proto::ids::{CheckpointId, VmGuid};
use outrider_proto::risk::Risk;
use outrider_wmi::Object;
use serde::{Deserialize, Serialize};

use crate::backup::checkpoint::{SERVICE, checkpoint};
use crate::backup::user_checkpoints::USER_CHECKPOINT;
use crate::error::unexpected;
use crate::inventory::disks::described;
use crate::provider::{Call, poll};
use crate::{HyperV, wql};

const CHECKPOINT_TYPE: &str = "UserSnapshotType";
/// Values of that property.
const CHECKPOINTS_DISABLED: u16 = 2;
const STANDARD_CHECKPOINTS: u16 = 5;
/// A value of SnapshotType.
const FULL_SNAPSHOT: u32 = 2;

/// The VM before its checkpoint is made.
#[derive(Serialize, Deserialize)]
struct StateBefore {
    checkpoints: Vec<CheckpointId>,
    has_checkpoints_disabled: bool,
    /// The files that it writes to, without their folders.
    leaf_names: Vec<String>,
}

impl StateBefore {
    fn of(mark: &RollbackMark) -> Result<Self, HypervisorError> {
        serde_json::from_str(&mark.state_before)
            .map_err(|error| unexpected("read the record of a rollback", error.to_string()))
    }
}

#[async_trait]
impl RollbackHost for HyperV {
    async fn rollback_facts(&self, vm: VmGuid) -> Result<RollbackFacts, HypervisorError> {
        let state = self.with_cached_cluster().vm_state(vm).await?;
        let name = &state.vm.name;
        let mut facts = RollbackFacts::default();

        let checkpoints = self.recovery_checkpoints(vm).await?;
        if let Some(foreign) = checkpoints.iter().find(|made| !is_outrider_name(&made.name)) {
            facts.obstacle = Some(format!(
                "VM {name:?} has the backup checkpoint {:?}, which is not named as Outrider's: \
                 wait until that backup has ended, or see `outrider host orphans`",
                foreign.name
            ));
        }
        if !state.facts.replication.is_empty() {
            facts.obstacle = Some(format!(
                "VM {name:?} takes part in Hyper-V Replica, which would not see the rollback's \
                 writes: run Remove-VMReplication first, and enable it again afterwards"
            ));
        }

        if let Some(reason) = checkpoint_obstacle(&state.vm.disks) {
            let harm = format!(
                "the guest of VM {name:?} would get no new VM generation ID, because {reason}, so \
                 a domain controller would not notice the rollback, and damage its directory: use \
                 `outrider restore --overwrite` instead"
            );
            facts.risk = Some(Risk::new(harm, "--force"));
            facts.warnings.push(format!("the guest of VM {name:?} gets no new VM generation ID"));
        } else if state.facts.user_snapshots == UserCheckpointType::Disabled {
            facts.remarks.push(
                "checkpoints are enabled for a moment, to give the guest a new VM generation ID"
                    .into(),
            );
        }
        if state.facts.vtpm {
            facts.remarks.push(
                "the TPM keeps its present state, so BitLocker asks for its recovery key if the \
                 TPM was cleared or the boot files were updated since the recovery point"
                    .into(),
            );
        }
        Ok(facts)
    }

    async fn state_before_mark(&self, vm: VmGuid) -> Result<String, HypervisorError> {
        let checkpoint_type = self.own_settings(vm).await?.u64(CHECKPOINT_TYPE);
        let state = StateBefore {
            checkpoints: self.own_checkpoints(vm).await?.iter().map(|made| made.id).collect(),
            has_checkpoints_disabled: checkpoint_type == Some(CHECKPOINTS_DISABLED.into()),
            leaf_names: self.leaf_names(vm).await?,
        };
        Ok(serde_json::to_string(&state).expect("texts and flags serialize"))
    }

    async fn mark(
        &self,
        lease: &Lease,
        vm: VmGuid,
        mark: &RollbackMark,
    ) -> Result<(), HypervisorError> {
        if checkpoint_obstacle(&self.attached_disks(vm).await?).is_some() {
            return Ok(());
        }
        let before = StateBefore::of(mark)?;
        if before.has_checkpoints_disabled {
            self.set_checkpoint_type(lease, vm, STANDARD_CHECKPOINTS).await?;
        }

        let made = self.create_own_checkpoint(lease, vm, &before).await?;
        let named = self.name_checkpoint(lease, made, &mark.name).await?;
        self.apply_own_checkpoint(lease, vm, &named).await?;
        self.remove_mark(lease, vm, mark).await
    }

    async fn remove_mark(
        &self,
        lease: &Lease,
        vm: VmGuid,
        mark: &RollbackMark,
    ) -> Result<(), HypervisorError> {
        let before = StateBefore::of(mark)?;
        let state = self.until_merged(lease, vm).await?;

        let mut new_checkpoints = self.own_checkpoints(vm).await?;
        new_checkpoints.retain(|made| !before.checkpoints.contains(&made.id));
        let is_untouched = state.vm.power == PowerState::Off && new_checkpoints.len() == 1;

        // The agent may have died before it could name its checkpoint, which then has Hyper-V's name.
        let default_prefix = format!("{} - ", state.vm.name);
        let own = new_checkpoints.iter().find(|made| {
            made.name == mark.name || is_untouched && made.name.starts_with(&default_prefix)
        });
        if let Some(own) = own {
            let doing = format!("remove the checkpoint {:?} of VM {vm}", own.name);
            self.destroy_snapshot(lease, &doing, &own.path).await?;

            if new_checkpoints.len() == 1 {
                self.await_leaves(lease, vm, &before).await?;
            }
            self.until_merged(lease, vm).await?;
        }
        self.restore_checkpoint_type(lease, vm, &before).await
    }
}

impl HyperV {
    pub(super) async fn own_settings(&self, vm: VmGuid) -> Result<Object, HypervisorError> {
        self.active_settings(vm).await?.ok_or(HypervisorError::NoSuchVm { vm })
    }

    async fn own_checkpoints(&self, vm: VmGuid) -> Result<Vec<Checkpoint>, HypervisorError> {
        let settings = self.settings_by_type(vm, USER_CHECKPOINT).await?;
        Ok(settings.iter().filter_map(checkpoint).collect())
    }

    async fn attached_disks(&self, vm: VmGuid) -> Result<Vec<VmDisk>, HypervisorError> {
        Ok(described(&self.components(&self.own_settings(vm).await?).await?))
    }

    async fn leaf_names(&self, vm: VmGuid) -> Result<Vec<String>, HypervisorError> {
        let disks = self.attached_disks(vm).await?;
        let names = disks.iter().filter_map(|disk| disk.path.rsplit(['/', '\\']).next());
        Ok(names.map(str::to_lowercase).collect())
    }

    async fn create_own_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        before: &StateBefore,
    ) -> Result<Checkpoint, HypervisorError> {
        // If the job is cancelled now, its undo must find the checkpoint, so it has to wait for it.
        let _until_it_is_there = lease.begin_call();
        let call =
            Call::service(format!("create a checkpoint of VM {vm}"), SERVICE, "CreateSnapshot")
                .reference("AffectedSystem", &wql::vm_path(vm))
                .arg("SnapshotType", FULL_SNAPSHOT);
        let change = self.provider.change(lease, call).await?;

        let mut new_checkpoints = change
            .read_back("there is no new checkpoint", || async {
                let mut checkpoints = self.own_checkpoints(vm).await?;
                checkpoints.retain(|made| !before.checkpoints.contains(&made.id));
                Ok((!checkpoints.is_empty()).then_some(checkpoints))
            })
            .await?;

        match new_checkpoints.pop() {
            Some(made) if new_checkpoints.is_empty() => Ok(made),
            _ => Err(HypervisorError::Unsupported {
                doing: format!("tell the rollback's checkpoint of VM {vm} from another new one"),
                remedy: "remove the checkpoint that you have not made, and repeat the rollback",
            }),
        }
    }

    /// Applying a checkpoint replaces the VM's child files, which shows that it has happened.
    async fn apply_own_checkpoint(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint: &Checkpoint,
    ) -> Result<(), HypervisorError> {
        let leaf_names = self.leaf_names(vm).await?;
        let doing = format!("apply the checkpoint {:?} of VM {vm}", checkpoint.name);
        let call =
            Call::service(doing, SERVICE, "ApplySnapshot").reference("Snapshot", &checkpoint.path);

        // Hyper-V refuses this while the VM runs. Waiting for its shutdown would discard its writes.
        self.require_off(vm).await?;
        let _until_it_is_applied = lease.begin_call();
        let change = self.provider.change_unless(lease, call, || self.require_off(vm)).await?;
        change
            .confirm("the VM has the same files as before", || async {
                Ok(self.leaf_names(vm).await? != leaf_names)
            })
            .await
    }

    async fn require_off(&self, vm: VmGuid) -> Result<(), HypervisorError> {
        if self.power(vm).await? == PowerState::Off {
            return Ok(());
        }
        Err(HypervisorError::Unsupported {
            doing: format!("roll VM {vm} back, because it was started meanwhile"),
            remedy: "leave it off, and repeat the rollback",
        })
    }

    /// A merge begins a moment after its checkpoint is gone, so an idle VM does not show its end.
    async fn await_leaves(
        &self,
        lease: &Lease,
        vm: VmGuid,
        before: &StateBefore,
    ) -> Result<(), HypervisorError> {
        let waited = self.provider.times.hypervisor_job;
        let merged = poll(waited, || async {
            lease.check()?;
            let is_merged = self.leaf_names(vm).await? == before.leaf_names;
            Ok::<_, HypervisorError>(is_merged.then_some(()))
        });
        if merged.await?.is_none() {
            let doing = format!("merge the rollback's checkpoint of VM {vm}");
            return Err(HypervisorError::Timeout { doing, waited });
        }
        Ok(())
    }

    async fn restore_checkpoint_type(
        &self,
        lease: &Lease,
        vm: VmGuid,
        before: &StateBefore,
    ) -> Result<(), HypervisorError> {
        if before.has_checkpoints_disabled {
            self.set_checkpoint_type(lease, vm, CHECKPOINTS_DISABLED).await?;
        }
        Ok(())
    }

    async fn set_checkpoint_type(
        &self,
        lease: &Lease,
        vm: VmGuid,
        checkpoint_type: u16,
    ) -> Result<(), HypervisorError> {
        let settings = self.own_settings(vm).await?.with(CHECKPOINT_TYPE, checkpoint_type);
        let doing = format!("set the checkpoint type of VM {vm}");
        self.provider.modify_system(lease, &doing, &settings, &[CHECKPOINT_TYPE]).await
    }
}

/// Only a backup checkpoint can leave a disk out, and that kind cannot be applied.
fn checkpoint_obstacle(disks: &[VmDisk]) -> Option<String> {
    disks.iter().find_map(|disk| {
        let reason = disk.uncapturable?;
        Some(format!("Hyper-V cannot make a checkpoint with its disk at {} ({reason})", disk.slot))
    })
}
