//! The hold on the last point with a disk that its VM has lost. Its text is stored.

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::source::derived_id;
use outrider_proto::windows_names;

use super::{V0_2, V0_4, V0_5, V0_6};
use crate::State;
use crate::facts::DiskInfo;
use crate::points::Point;
use crate::points::imports::job_of;
use crate::retention::missing_disks::{describe_missing, missing};

pub(super) fn hold(state: &mut State, vm: &VmKey, id: PointId, now: u64) {
    state.hold_disks_missing_by(describe, vm, id, now);
}

pub(super) fn warning(state: &State, id: PointId) -> Option<String> {
    state.warning_of_disks_missing_by(describe, id)
}

fn describe(state: &State, earlier: &Point, later: &Point) -> Option<String> {
    if state.predates(V0_2) {
        return None;
    }
    if !state.predates(V0_6) {
        return describe_missing(state, earlier, later);
    }
    if is_restored_with_all_disks(state, earlier, later) {
        return None;
    }

    let knows_omissions = !state.predates(V0_5);
    let is_machine = !earlier.workload_kind().profile().has_definition;
    let has_switched = earlier.origin() != later.origin()
        && [earlier, later].iter().any(|point| state.standbys.vms.contains_key(point.origin()));

    let has_id_of_slot = |old: &DiskInfo| {
        let derived = derived_id(earlier.origin().guid.0, old.slot.as_bytes());
        !state.predates(V0_4) && is_machine && old.id == derived.to_string()
    };
    let is_there = |old: &DiskInfo| {
        let fits = |new: &DiskInfo| new.slot == old.slot && new.size_bytes >= old.size_bytes;
        later.excluded_disks.iter().any(|excluded| excluded.id == old.id)
            || (has_switched || has_id_of_slot(old)) && later.disks.iter().any(fits)
    };
    let describe_lost = |old: &DiskInfo| {
        let is_other = |new: &DiskInfo| new.slot == old.slot && !earlier.disks.contains(new);
        let fate = if later.disks.iter().any(is_other) {
            "was replaced or shrunk"
        } else if knows_omissions && later.omitted.iter().any(|omitted| omitted.slot == old.slot) {
            "could not be backed up"
        } else {
            "has disappeared"
        };
        format!("the disk at {} {fate}", windows_names::slot(&old.slot))
    };

    let mut later_disks = later.disks.to_vec();
    if knows_omissions && is_machine && !later.omitted.is_empty() {
        later_disks
            .retain(|new| earlier.disks.iter().any(|old| old.id == new.id && old.slot == new.slot));
    }
    let lost_disks = missing(&earlier.disks, &later_disks).into_iter().filter(|old| !is_there(old));
    let mut losses = Vec::from_iter(lost_disks.map(describe_lost));

    for new in later.disks.iter().filter(|new| later.has_damaged_volume(&new.slot)) {
        let was_sound = |old: &DiskInfo| old.id == new.id && !earlier.has_damaged_volume(&old.slot);
        if knows_omissions && earlier.disks.iter().any(was_sound) {
            losses.push(format!("the volume {} has recorded errors", new.slot));
        }
    }
    (!losses.is_empty()).then(|| losses.join(" and "))
}

fn is_restored_with_all_disks(state: &State, earlier: &Point, later: &Point) -> bool {
    if state.predates(V0_4) || earlier.origin() == later.origin() {
        return false;
    }

    let is_imported = !state.predates(V0_5) && earlier.job == job_of(earlier.id);
    let is_restored = state.jobs.iter().any(|job| job.restored_vm.as_ref() == Some(later.origin()));

    let anonymous = |disk: &DiskInfo| DiskInfo { id: String::new(), ..disk.clone() };
    let before = Vec::from_iter(earlier.disks.iter().map(anonymous));
    let after = Vec::from_iter(later.disks.iter().chain(&later.excluded_disks).map(anonymous));
    (is_imported || is_restored) && missing(&before, &after).is_empty()
}
