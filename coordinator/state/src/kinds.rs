//! The kind of each workload, and what can be done with it now.

use outrider_proto::ids::VmKey;
use outrider_proto::workload::{HistoryShape, WorkloadAction, WorkloadKind};

use crate::State;
use crate::facts::DiskInfo;
use crate::inventory::vms::Vm;
use crate::points::Point;

impl State {
    /// Also known of a workload of which only recovery points are left.
    pub fn kind_of(&self, key: &VmKey) -> WorkloadKind {
        let by_host = || {
            let host = self.hosts.get(self.vms.get(key)?.host.as_ref()?)?;
            (!host.capabilities().runs_vms()).then_some(WorkloadKind::Machine)
        };
        match key.implied_kind() {
            WorkloadKind::Vm => {
                let own = self.points.of(key).find(|point| point.origin() == key);
                own.map(Point::workload_kind).or_else(by_host).unwrap_or(WorkloadKind::Vm)
            }
            WorkloadKind::Stream if self.log_key(key).is_some() => WorkloadKind::Database,
            kind => kind,
        }
    }

    /// The actions of its kind that its state and its latest point allow.
    pub fn actions_of(&self, key: &VmKey, vm: &Vm) -> Vec<WorkloadAction> {
        use WorkloadAction::{BackUp, Compare, ExcludeDisk, Forget, Standby};
        let (kind, is_gone) = (self.kind_of(key), vm.gone_since_ms.is_some());
        let host = vm.host.as_ref().and_then(|host| self.hosts.get(host));
        let own = [
            (BackUp, vm.is_workable() && !vm.traits.is_pushed),
            (Compare, vm.is_workable()),
            (ExcludeDisk, host.is_some_and(|host| host.capabilities().stable_disk_ids)),
            (Standby, !is_gone),
            (Forget, is_gone || !kind.profile().is_inventoried),
        ];
        let own = own.into_iter().filter(|(action, allowed)| *allowed && kind.supports(*action));
        let of_point = self.latest(key).map(|it| kind.point_actions(it.vm_obstacle().is_none()));
        let is_switched =
            self.workloads.lineage(key).is_some() && self.failover_refusal(key).is_some();
        let all = own.map(|(action, _)| action).chain(of_point.into_iter().flatten());
        all.filter(|action| !is_switched || *action != WorkloadAction::RestoreInPlace).collect()
    }

    /// Bytes of its disks, of its latest stream, or of all files of its log.
    pub fn size_of(&self, key: &VmKey, vm: &Vm) -> u64 {
        let size = |disks: &[DiskInfo]| -> u64 { disks.iter().map(|disk| disk.size_bytes).sum() };
        match key.profile().history {
            HistoryShape::Scheduled => size(&vm.disks),
            HistoryShape::HostDriven => self.latest(key).map_or(0, |point| size(&point.disks)),
            HistoryShape::Log => self.points.totals(key).disk_bytes(),
        }
    }
}
