//! A rollback or a failback renames the disks of a VM while it writes them, so the host reports them
//! without an id or a size. No event follows their return, and such a report would last for minutes.

use outrider_state::State;
use outrider_state::inventory::vms::VmReport;

/// Puts the known facts in the place of each unreadable disk, if the VM's disks may be hidden now.
pub(super) fn keep_known_facts(report: &mut VmReport, state: &State) {
    let key = &report.vm;
    let is_rolled_back = state.jobs.active(key).is_some_and(|job| job.rollback().is_some());
    let is_switched = state.standbys.vms.get(key).is_some_and(|it| it.operation.is_some());
    let Some(vm) = state.vms.get(key).filter(|_| is_rolled_back || is_switched) else { return };

    for disk in report.disks.iter_mut().filter(|disk| disk.id.is_empty()) {
        if let Some(known_disk) = vm.disks.iter().find(|known| known.slot == disk.slot) {
            disk.clone_from(known_disk);
        }
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::JobId;
    use outrider_proto::rpc::StandbyOperation;
    use outrider_state::Change;
    use outrider_state::facts::DiskInfo;
    use outrider_state::standby::{Operation, StandbyChange};
    use outrider_state::testing::{World, sighting};

    use super::*;

    #[test]
    fn an_unreadable_disk_keeps_its_facts_only_while_it_may_be_hidden() {
        let mut world = World::new();
        let vm = world.vm(1, "hv1");
        let report_of = |id: &str, size_bytes| VmReport {
            disks: vec![DiskInfo { id: id.into(), size_bytes, slot: "0".into() }],
            ..sighting(&vm, "vm1")
        };
        world.apply(Change::VmSeen(report_of("system", 8).into()));
        let addition = StandbyChange::Add { vm: vm.clone(), host: "hv2".into() };
        world.apply(Change::Standby(Box::new(addition)));

        let mut report = report_of("", 0);
        keep_known_facts(&mut report, &world.state);
        assert_eq!(report, report_of("", 0));

        let failback = Operation::new(JobId::random(), StandbyOperation::Failback, None);
        world.state.standbys.vms.get_mut(&vm).expect("added").operation = Some(failback);
        keep_known_facts(&mut report, &world.state);
        assert_eq!(report, report_of("system", 8));

        let mut report = report_of("another", 4);
        keep_known_facts(&mut report, &world.state);
        assert_eq!(report, report_of("another", 4));
    }
}
