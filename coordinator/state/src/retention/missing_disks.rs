//! Holds the last recovery point with a disk that its VM no longer has, or that is damaged now.
//!
//! Backups of a VM go on succeeding when a disk is detached or swapped by mistake. Without the hold,
//! retention would soon expire every point that contains the disk.

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::source::derived_id;
use outrider_proto::windows_names;

use super::Hold;
use crate::State;
use crate::facts::DiskInfo;
use crate::points::Point;
use crate::points::imports::job_of;

/// Who holds such points.
const HOLDER: &str = "the disk check";

/// Names the disks of the first point that the second one lacks.
pub(crate) type DiskComparison = fn(&State, &Point, &Point) -> Option<String>;

impl State {
    /// Compares the disks of a point that was just added with those of its neighbours in the VM's
    /// history. Only a recovery adds points before others.
    pub(crate) fn hold_missing_disks(&mut self, vm: &VmKey, id: PointId, now: u64) {
        self.hold_disks_missing_by(describe_missing, vm, id, now);
    }

    pub(crate) fn hold_disks_missing_by(
        &mut self,
        describe_missing: DiskComparison,
        vm: &VmKey,
        id: PointId,
        now: u64,
    ) {
        if !vm.profile().has_disks {
            return;
        }
        let Some((before, point, after)) = self.neighbours(vm, id) else { return };
        let lost_before = before.map(|before| (before.id, describe_missing(self, before, point)));
        let lost_after = after.and_then(|after| describe_missing(self, point, after));
        match lost_before {
            Some((before, Some(what))) => self.hold_for_disks(before, &what, now),
            // This point has the disks, too, and takes the hold over.
            Some((before, None)) if lost_after.is_some() && self.is_held_for_disks(before) => {
                self.retention.holds.remove(&before);
            }
            _ => {}
        }
        if let Some(what) = lost_after {
            self.hold_for_disks(id, &what, now);
        }
    }

    /// The warning for the backup that made this point, if it lacks disks of the point before.
    pub(crate) fn missing_disks_warning(&self, id: PointId) -> Option<String> {
        self.warning_of_disks_missing_by(describe_missing, id)
    }

    pub(crate) fn warning_of_disks_missing_by(
        &self,
        describe_missing: DiskComparison,
        id: PointId,
    ) -> Option<String> {
        let point = self.points.get(&id).filter(|it| it.vm.profile().has_disks)?;
        let before = self.neighbours(&point.vm, id)?.0?;
        let (what, held) = (describe_missing(self, before, point)?, before.id);
        self.retention.holds.contains_key(&held).then(|| {
            format!(
                "{what} since the previous backup; recovery point {held} is the last one with that data and is held. If this is \
                 intended, run `outrider point release {held}`"
            )
        })
    }

    /// What has become of the disks for which `earlier` is still held, if `later` lacks them.
    pub(crate) fn held_disks_missing(&self, earlier: &Point, later: &Point) -> Option<String> {
        self.is_held_for_disks(earlier.id).then(|| describe_missing(self, earlier, later))?
    }

    fn hold_for_disks(&mut self, id: PointId, what: &str, at_ms: u64) {
        let why = format!("{what} afterwards; `outrider point release` ends the hold");
        self.retention.holds.entry(id).or_insert(Hold {
            by: HOLDER.to_owned(),
            why,
            at_ms,
            former_copy: None,
        });
    }

    fn is_held_for_disks(&self, id: PointId) -> bool {
        self.retention.holds.get(&id).is_some_and(|hold| hold.by == HOLDER)
    }

    fn neighbours(
        &self,
        vm: &VmKey,
        id: PointId,
    ) -> Option<(Option<&Point>, &Point, Option<&Point>)> {
        let history = self.history(vm);
        let at = history.iter().position(|point| point.id == id)?;
        Some((history[..at].last().copied(), history[at], history.get(at + 1).copied()))
    }
}

/// Names the disks of `earlier` that `later` lacks, or has only with damage. `None` if it has or
/// excludes them all.
pub(crate) fn describe_missing(state: &State, earlier: &Point, later: &Point) -> Option<String> {
    let describe = |disk: &DiskInfo| {
        let swapped =
            later.disks.iter().any(|new| new.slot == disk.slot && !earlier.disks.contains(new));
        let is_left_out = later.omitted.iter().any(|omitted| omitted.slot == disk.slot);
        let fate = if swapped {
            "was replaced or shrunk"
        } else if is_left_out {
            "could not be backed up"
        } else {
            "has disappeared"
        };
        format!("the disk at {} {fate}", windows_names::slot(&disk.slot))
    };
    let is_backed_up =
        |disk: &&DiskInfo| later.excluded_disks.iter().all(|other| other.id != disk.id);
    // The job of a restore in another fabric is not known here.
    let is_imported = earlier.job == job_of(earlier.id);
    // A restore under a new GUID gives the disks new ids, and may rename their slots.
    let is_restored = earlier.origin() != later.origin()
        && (is_imported
            || state.jobs.iter().any(|job| job.restored_vm.as_ref() == Some(later.origin())));
    let anonymous = |disk: &DiskInfo| DiskInfo { id: String::new(), ..disk.clone() };
    if is_restored {
        let before = Vec::from_iter(earlier.disks.iter().map(anonymous));
        let after = Vec::from_iter(later.disks.iter().chain(&later.excluded_disks).map(anonymous));
        if missing(&before, &after).is_empty() {
            return None;
        }
    }
    // On libvirt the ids of disks follow from that of their VM, which a failover changes.
    let has_switched = earlier.origin() != later.origin()
        && [earlier, later].iter().any(|it| state.standbys.vms.contains_key(it.origin()));
    // In the points of 0.3 and before, the id of a volume is derived from its mount point.
    let has_id_of_slot = |old: &DiskInfo| {
        !earlier.workload_kind().profile().has_definition
            && old.id == derived_id(earlier.origin().guid.0, old.slot.as_bytes()).to_string()
    };
    let is_same = |old: &DiskInfo| {
        (has_switched || has_id_of_slot(old))
            && later
                .disks
                .iter()
                .any(|new| new.slot == old.slot && new.size_bytes >= old.size_bytes)
    };

    // While a machine's point lacks a volume, one with its id in a new place may be its clone.
    let may_have_clones =
        !earlier.workload_kind().profile().has_definition && !later.omitted.is_empty();
    let mut later_disks = later.disks.to_vec();
    if may_have_clones {
        later_disks
            .retain(|new| earlier.disks.iter().any(|old| old.id == new.id && old.slot == new.slot));
    }

    let missing = missing(&earlier.disks, &later_disks)
        .into_iter()
        .filter(|disk| is_backed_up(disk) && !is_same(disk));
    let mut missing = Vec::from_iter(missing);
    if has_switched && state.standbys.vms.contains_key(later.origin()) {
        remove_failed_back(&mut missing, earlier, later);
    }
    let mut missing: Vec<_> = missing.into_iter().map(describe).collect();

    let was_sound = |new: &DiskInfo| {
        earlier.disks.iter().any(|old| old.id == new.id && !earlier.has_damaged_volume(&old.slot))
    };
    let damaged =
        later.disks.iter().filter(|new| later.has_damaged_volume(&new.slot) && was_sound(new));
    missing.extend(damaged.map(|new| format!("the volume {} has recorded errors", new.slot)));
    (!missing.is_empty()).then(|| missing.join(" and "))
}

/// A failback writes a disk that the standby has gained to an empty one of the original, which has
/// another id, and may have another slot.
fn remove_failed_back(missing: &mut Vec<&DiskInfo>, of_standby: &Point, of_original: &Point) {
    let is_added = |new: &&DiskInfo| {
        of_standby.disks.iter().all(|old| old.id != new.id && old.slot != new.slot)
    };
    let mut added_disks = Vec::from_iter(of_original.disks.iter().filter(is_added));
    added_disks.sort_by_key(|new| new.size_bytes);

    missing.retain(|old| {
        let position = added_disks.iter().position(|new| new.size_bytes >= old.size_bytes);
        position.map(|position| added_disks.remove(position)).is_none()
    });
}

/// A disk is still there if one with its id is at least as large, in whichever slot. Copies of a file
/// share an id, so each later disk stands for one earlier disk, by preference the one in its slot.
pub(crate) fn missing<'d>(earlier: &'d [DiskInfo], later: &[DiskInfo]) -> Vec<&'d DiskInfo> {
    let mut missing: Vec<&DiskInfo> = earlier.iter().collect();
    let mut unmatched: Vec<&DiskInfo> = later.iter().collect();
    for any_slot in [false, true] {
        missing.retain(|old| {
            let same = |new: &&DiskInfo| {
                new.id == old.id
                    && new.size_bytes >= old.size_bytes
                    && (any_slot || new.slot == old.slot)
            };
            unmatched.iter().position(same).map(|at| unmatched.swap_remove(at)).is_none()
        });
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_may_move_or_grow_but_not_vanish_or_be_swapped() {
        let disk = |id: &str, size_bytes, slot: &str| DiskInfo {
            id: id.to_owned(),
            size_bytes,
            slot: slot.to_owned(),
        };
        let earlier = [disk("a", 5, "0"), disk("b", 5, "1"), disk("b", 5, "2")];
        let table: [(Vec<DiskInfo>, &[&str]); 5] = [
            (vec![disk("b", 5, "0"), disk("a", 9, "1"), disk("b", 5, "7"), disk("c", 1, "3")], &[]),
            (vec![disk("a", 5, "0"), disk("b", 5, "2")], &["1"]),
            (vec![disk("x", 5, "0"), disk("b", 5, "1"), disk("b", 5, "2")], &["0"]),
            (vec![disk("a", 4, "0"), disk("b", 5, "1"), disk("b", 5, "2")], &["0"]),
            (vec![], &["0", "1", "2"]),
        ];
        for (later, expected) in table {
            let slots: Vec<_> = missing(&earlier, &later).iter().map(|d| d.slot.as_str()).collect();
            assert_eq!(slots, expected, "{later:?}");
        }
    }
}
