//! The disks with which a side starts after a switch, as far as the coordinators know them. Pure.

use outrider_proto::ids::VmKey;
use outrider_proto::rpc::PlanItem;
use outrider_state::State;
use outrider_state::facts::DiskInfo;
use outrider_state::points::Point;
use outrider_state::standby::{Operation, PresentDisk, Standby};

use crate::instances::present;

/// What the hosts cannot say of disks and networks, because they judge an earlier point.
pub(super) fn plan_items(state: &State, key: &VmKey, operation: &Operation) -> Vec<PlanItem> {
    let running = state.standbys.vms[key].active().unwrap_or(key);
    let chosen = operation.point.and_then(|id| state.points.get(&id));
    let Some(point) = chosen.or(state.latest(running)) else { return Vec::new() };
    let mapped = operation
        .options
        .switches
        .iter()
        .map(|switch| format!("{} for {}", switch.to, switch.from));
    let mut items = Vec::from_iter(mapped.map(|text| PlanItem::new("network", text)));
    if chosen.is_some() || !operation.options.to_host.is_empty() {
        let folder = if chosen.is_some() { "the standby's" } else { "the host's default" };
        items.extend(point.disks.iter().map(|disk| {
            let text = format!("{}: {} bytes, in {folder} folder", disk.slot, disk.size_bytes);
            PlanItem::new("disk", text)
        }));
    }
    if !operation.options.to_host.is_empty() {
        let text = format!(
            "all disks are rebuilt in the default folder of host {}: if they belong on other \
             volumes, move them with the hypervisor's tools after the failback",
            operation.options.to_host
        );
        let warnings = rebuilt_disk_warnings(state, &state.standbys.vms[key]);
        for warning in [text].into_iter().chain(warnings) {
            items.push(PlanItem::new(PlanItem::WARNING, warning));
        }
    }
    items
}

/// A rebuilt original has the disks with which the failover began, whatever the standby has now.
pub(super) fn rebuilt_disk_warnings(state: &State, standby: &Standby) -> Vec<String> {
    let running = standby.active().and_then(|active| present(state, active));
    let Some((start, running)) = state.standby_point(standby).zip(running) else {
        return Vec::new();
    };
    let is_among = |disk: &DiskInfo, others: &[DiskInfo]| {
        others.iter().any(|other| other.id == disk.id || other.slot == disk.slot)
    };

    let mut warnings = Vec::new();
    for PresentDisk { slot, size_bytes } in present_disks(state, standby) {
        if running.disks.iter().any(|disk| disk.slot == slot && !is_among(disk, &start.disks)) {
            warnings.push(format!(
                "the rebuilt original will lack the standby's new disk {slot}, so the failback \
                 will stop before the shutdown: attach an empty one of {size_bytes} bytes then, and \
                 repeat the failback"
            ));
        }
    }
    for removed in start.disks.iter().filter(|disk| !is_among(disk, &running.disks)) {
        warnings.push(format!(
            "the rebuilt original will have disk {} with its data from before the failover, \
             although the standby no longer has it: detach it there afterwards",
            removed.slot
        ));
    }
    warnings
}

/// An undo writes nothing to an original whose disks were replaced for a failback, or were lost.
pub(super) fn lost_disk_harms(state: &State, original: &VmKey) -> Vec<String> {
    let standby = &state.standbys.vms[original];
    // The disks of a rebuilt original may have new ids.
    let is_comparable = standby.failover.is_some() && standby.lost_original.is_none();
    let start = state.standby_point(standby).filter(|point| point.origin() == original);
    let Some((start, vm)) = start.zip(present(state, original)).filter(|_| is_comparable) else {
        return Vec::new();
    };

    let is_lost = |disk: &&DiskInfo| vm.disks.iter().all(|own| own.id != disk.id);
    let harm = |disk: &DiskInfo| {
        format!(
            "the original no longer has the disk that was in slot {} at the failover: if it needs \
             that disk's data, put the disk back, or run `outrider standby failback`",
            disk.slot
        )
    };
    start.disks.iter().filter(is_lost).map(harm).collect()
}

/// The disks that the next backup of a standby that has taken over will read.
pub(super) fn present_disks(state: &State, standby: &Standby) -> Vec<PresentDisk> {
    let Some(active) = standby.active() else { return Vec::new() };
    let own = state.latest(active).filter(|point| point.origin() == active);
    let missing = own.map(Point::missing_disks).unwrap_or_default();
    let all = present(state, active).into_iter().flat_map(|vm| &vm.disks);
    all.filter(|disk| missing.iter().all(|other| other.slot != disk.slot))
        .map(|disk| PresentDisk { slot: disk.slot.clone(), size_bytes: disk.size_bytes })
        .collect()
}
