//! The calls of a rollback. As on Hyper-V, only a checkpoint that is applied gives a new generation ID,
//! and change tracking does not see what is written to a disk at rest.

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    HypervisorError, ReplicaRole, RollbackFacts, RollbackHost, RollbackMark,
};
use outrider_proto::ids::VmGuid;

use super::Host;
use crate::world::vms::Instance;

const NO_CHECKPOINT: &str = "Hyper-V cannot make a checkpoint with a shared or pass-through disk";

impl Host {
    /// A VM that is to migrate during its rollback does so before one of these calls.
    pub(super) fn migrate_by_chance(&self) {
        if rand::random_ratio(1, 3) {
            self.vms.migrate_during_restore();
        }
    }

    async fn edit_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        change: impl FnOnce(&mut Instance),
    ) -> Result<(), HypervisorError> {
        self.migrate_by_chance();
        self.mutate(lease, || self.place_of(vm).map(|place| self.vms.edit(place, change))).await
    }
}

#[async_trait]
impl RollbackHost for Host {
    async fn rollback_facts(&self, vm: VmGuid) -> Result<RollbackFacts, HypervisorError> {
        let vm = self.instance(vm)?;
        let mut facts = RollbackFacts::default();

        if vm.is_replicated || vm.replica != ReplicaRole::None {
            facts.obstacle = Some(format!("VM {:?} takes part in Hyper-V Replica", vm.name));
        }
        if !vm.definition.shared_disks.is_empty() {
            facts.warnings.push(format!("the guest gets no new VM generation ID: {NO_CHECKPOINT}"));
        }
        Ok(facts)
    }

    async fn mark(
        &self,
        lease: &Lease,
        vm: VmGuid,
        mark: &RollbackMark,
    ) -> Result<(), HypervisorError> {
        if !self.instance(vm)?.definition.shared_disks.is_empty() {
            return Ok(());
        }

        self.edit_vm(lease, vm, |vm| vm.rollback_checkpoint = Some(mark.name.clone())).await?;
        self.edit_vm(lease, vm, |vm| vm.generation_id += 1).await?;
        self.remove_mark(lease, vm, mark).await
    }

    async fn remove_mark(
        &self,
        lease: &Lease,
        vm: VmGuid,
        mark: &RollbackMark,
    ) -> Result<(), HypervisorError> {
        let remove = |vm: &mut Instance| {
            vm.rollback_checkpoint.take_if(|name| *name == mark.name);
        };
        self.edit_vm(lease, vm, remove).await
    }
}
