//! Brings a group back to one site after a planned switch has moved only some of its VMs.

use outrider_proto::ids::VmKey;
use outrider_proto::rpc::StandbyOperation as Kind;
use serde::{Deserialize, Serialize};

use super::{Operation, Standby, StandbyResult};
use crate::State;
use crate::access::audit::LEADER;
use crate::replay;

/// Why an operation has begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Occasion {
    /// An operator or the leader has asked for it.
    Request,
    /// It brings a VM back to its group, after the switch of another one has failed.
    Reunion,
}

impl Standby {
    /// Whether its failover began because a failback had failed: its own, or one of its group.
    pub fn follows_failed_failback(&self) -> bool {
        let (Some(failover), Some(last)) = (&self.failover, &self.last_operation) else {
            return false;
        };
        let has_failed = last.operation() == Kind::Failback && !last.failure.is_empty();
        let occasion = self.last_occasion.unwrap_or_else(|| replay::occasion_of(last));
        let has_returned = occasion == Occasion::Reunion;
        (has_failed || has_returned) && last.began_unix_ms <= failover.since_ms
    }

    /// Whether the VM is where a planned switch of this kind leads.
    pub fn is_on_new_side(&self, kind: Kind) -> bool {
        self.active().is_some() == (kind == Kind::PlannedFailover)
    }
}

impl State {
    /// Does nothing before the last operation of the group has ended. A VM that has started on its
    /// new side may have written there, so it returns by a whole switch in the other direction.
    pub(super) fn reunite_group(&mut self, ended: &Operation, now: u64) {
        let mut running = self.standbys.vms.values().flat_map(|standby| &standby.operation);
        if !ended.needs_all || running.any(|operation| operation.id == ended.id) {
            return;
        }

        let id = ended.id.to_string();
        let mut moved_vms = Vec::new();
        let mut failed_name = None;
        for (vm, standby) in &self.standbys.vms {
            let result = standby.last_operation.as_ref().filter(|result| result.id == id);
            let Some(StandbyResult { failure, order, stopped_unix_ms, .. }) = result else {
                continue;
            };

            let side = self.vms.get(standby.active().unwrap_or(vm));
            let was_off = *stopped_unix_ms == 0 && standby.was_withdrawn;
            let is_down = standby.interrupted_ms.is_some()
                && !was_off
                && side.is_none_or(|side| !side.state.is_running());
            if failure.is_empty() {
                moved_vms.push((vm.clone(), *order));
            } else if is_down {
                // The old site may be lost, so what runs on the new one stays there.
                return;
            } else if !standby.is_on_new_side(ended.kind) && !standby.was_withdrawn {
                failed_name = Some(standby.name.clone());
            }
        }

        let Some(failed_name) = failed_name else { return };
        let kind =
            if ended.kind == Kind::Failback { Kind::PlannedFailover } else { Kind::Failback };
        // With the same id, whoever waits for the switch also waits for the return.
        let mut way_back = Operation::new(ended.id, kind, None);
        way_back.began_ms = now;
        way_back.occasion = Some(Occasion::Reunion);
        way_back.is_shared = moved_vms.len() > 1;
        way_back.options.turn_off = ended.options.turn_off;
        way_back.log.warnings.push(format!(
            "Outrider began this {kind} to keep the group on one site, because the {} of VM \
             {failed_name:?} failed: correct the problem of that VM, or add --partial to move the \
             others",
            ended.kind
        ));

        for (vm, order) in moved_vms {
            self.begin_return(&vm, Operation { order, ..way_back.clone() }, now);
        }
    }

    /// A VM that cannot return stays where it is, and the status reports the divided group.
    fn begin_return(&mut self, vm: &VmKey, operation: Operation, now: u64) {
        let Ok(steps) = operation.plan(vm, self) else { return };
        let steps = replay::old_steps(self, vm, &operation).unwrap_or(steps);
        let standby = &self.standbys.vms[vm];
        if self.is_standby_lost(standby) || self.has_excluded_disk(standby) {
            return;
        }

        let name = &standby.name;
        let object = format!("{} of {name}, to keep its group on one site", operation.kind);
        self.audit_event(LEADER, "operate standby", object, now);
        self.replace_operation(vm, Operation { steps, ..operation }, now);
    }

    /// Whether a standby that has taken over has a disk that a failback would not copy back.
    pub fn has_excluded_disk(&self, standby: &Standby) -> bool {
        standby.active().is_some_and(|active| self.count_excluded_disks(active) > 0)
    }

    /// How many of the disks that a VM has now are excluded from its backups.
    pub fn count_excluded_disks(&self, vm: &VmKey) -> usize {
        let excluded_disks = self.excluded_disks(vm);
        let disks = self.vms.get(vm).into_iter().flat_map(|vm| &vm.disks);
        disks.filter(|disk| excluded_disks.iter().any(|excluded| excluded.id == disk.id)).count()
    }
}
