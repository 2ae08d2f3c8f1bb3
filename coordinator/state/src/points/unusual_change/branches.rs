//! Which points and which disks descend from an unusual change, and what clearing it does to them.
//!
//! Where the ancestry is unknown, all later points of the VM count as changed.

use std::collections::BTreeSet;

use outrider_proto::ids::{PointId, VmKey};

use super::UnusualChange;
use crate::offsite::PointVerdict;
use crate::points::ancestry::Ancestry;
use crate::points::{Point, order};
use crate::threats::ThreatOutcome;
use crate::{Outcome, State};

const SUSPICION: &str = "it was taken between an unusual change and the replacement of its VM, \
                         and may hold encrypted files; restore another point";

const UNCHECKED: &str = "its VM was set back before its check for encrypted files had finished, so \
                         it may hold such files; restore another point";

/// What `vm clear-change` does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Clearance {
    /// The held points of the changes that end.
    pub released: Vec<PointId>,
    /// The points that become suspect, also deleted ones and those that only targets still have.
    pub marked: BTreeSet<PointId>,
    /// The held point of a change that stays.
    pub still_held: Option<PointId>,
}

impl UnusualChange {
    /// Whether data of this ancestry has the change. `None` if that is unknown.
    fn reaches(&self, held: &Point, ancestry: Option<&Ancestry>) -> Option<bool> {
        let ancestry = ancestry.filter(|_| !self.beginnings.is_empty())?;
        if self.beginnings.iter().any(|beginning| ancestry.includes(beginning)) {
            return Some(true);
        }
        ancestry.shares_line_with(&held.path()).then_some(false)
    }
}

impl State {
    /// The uncleared change of a VM, with the point that it holds: the one that the VM's disks have,
    /// or else the last one that a restore or a failover has left behind.
    pub fn unusual_change_of(&self, vm: &VmKey) -> Option<(&Point, &UnusualChange)> {
        let of_vm = self.unusual_changes().filter(|(held, _)| held.vm == *vm);
        let last_noticed = of_vm.max_by_key(|(_, change)| change.noticed_ms)?;
        self.change_on_disks(vm).filter(|(held, _)| held.vm == *vm).or(Some(last_noticed))
    }

    /// The uncleared change that the disks of an instance have now.
    pub fn change_on_disks(&self, vm: &VmKey) -> Option<(&Point, &UnusualChange)> {
        self.change_in(vm, self.ancestry_of_disks(vm).as_ref())
    }

    /// The uncleared change that a new backup of a VM has, given its ancestry.
    pub fn change_in(
        &self,
        vm: &VmKey,
        ancestry: Option<&Ancestry>,
    ) -> Option<(&Point, &UnusualChange)> {
        self.find_change(vm, ancestry, |_| true)
    }

    /// The uncleared change from which a point descends.
    pub fn change_before(&self, point: &Point) -> Option<(&Point, &UnusualChange)> {
        self.find_change(&point.vm, point.ancestry.as_deref(), |held| order::is_later(point, held))
    }

    /// Only merged histories have several on one branch; the earliest counts then.
    fn find_change(
        &self,
        vm: &VmKey,
        ancestry: Option<&Ancestry>,
        is_later_than: impl Fn(&Point) -> bool,
    ) -> Option<(&Point, &UnusualChange)> {
        let found =
            self.unusual_changes().filter(|(held, change)| match change.reaches(held, ancestry) {
                Some(is_reached) => is_reached && self.is_of_workload(held, vm),
                None => held.vm == *vm && is_later_than(held),
            });
        found.min_by_key(|(held, _)| held.taken_ms)
    }

    /// Whether a key names an instance or a branch of the point's workload. A restored copy descends
    /// from the same points, but is judged by itself.
    fn is_of_workload(&self, point: &Point, vm: &VmKey) -> bool {
        let lineage = self.workloads.lineage(point.origin());
        point.vm == *vm
            || lineage.is_some_and(|lineage| {
                lineage.instances.contains(vm)
                    || lineage.branches.iter().any(|branch| branch.vm == *vm)
            })
    }

    /// What clearing would do now. One command never ends both a change that the VM's disks have and
    /// one that they have left behind: `expected` prefers the former, and otherwise the latter ends.
    pub fn clearance(&self, vm: &VmKey, expected: bool) -> Clearance {
        let disks = self.ancestry_of_disks(vm);
        let of_vm = self.unusual_changes().filter(|(held, _)| held.vm == *vm);
        let (mut ending, mut staying): (Vec<_>, Vec<_>) = of_vm.partition(|(held, change)| {
            change.reaches(held, disks.as_ref()).unwrap_or(true) == expected
        });
        if ending.is_empty() {
            std::mem::swap(&mut ending, &mut staying);
        }
        ending.sort_by_key(|(held, _)| held.taken_ms);

        let mut clearance = Clearance {
            released: ending.iter().map(|(held, _)| held.id).collect(),
            marked: BTreeSet::new(),
            still_held: staying.first().map(|(held, _)| held.id),
        };
        if !expected {
            for (held, change) in ending {
                clearance.marked.extend(self.discarded_points(held, change));
            }
        }
        clearance
    }

    pub(crate) fn clear_unusual_change(&mut self, vm: &VmKey, expected: bool, now: u64) -> Outcome {
        let Clearance { released, marked, .. } = self.clearance(vm, expected);
        if released.is_empty() {
            return Outcome::Done;
        }
        for id in marked {
            self.suspect(id, PointVerdict { suspicion: SUSPICION.into(), ..Default::default() });
        }

        for held in released {
            let change = self.changes.unusual.remove(&held);
            let has_ancestry = change.is_some_and(|change| !change.beginnings.is_empty());
            let instances =
                if has_ancestry { self.workloads.instances(vm) } else { std::slice::from_ref(vm) };

            for instance in instances {
                let Some(history) = self.changes.histories.get_mut(instance) else { continue };
                // Another branch may have a rise of its own.
                let is_other = |after: PointId| after != held && self.points.contains_key(&after);
                if has_ancestry && history.rise.is_none_or(|rise| is_other(rise.after)) {
                    continue;
                }
                if expected {
                    history.rise = None;
                } else {
                    history.discard_rise();
                }
            }
        }

        self.changes.unusual.retain(|held, _| self.points.contains_key(held));

        let outcome = if expected { ThreatOutcome::Expected } else { ThreatOutcome::Cleared };
        self.record_threats_as(&outcome, now);
        Outcome::Done
    }

    /// The unchecked points that a restore or a failover has left behind. An operator who finds the
    /// VM's files intact has seen nothing of theirs.
    pub fn abandoned_unassessed(&self, vm: &VmKey) -> BTreeSet<PointId> {
        let Some(disks) = self.ancestry_of_disks(vm) else { return BTreeSet::new() };
        let abandoned = self.unassessed_points(vm).filter(|point| disks.excludes(point));
        abandoned.map(|point| point.id).collect()
    }

    pub(super) fn suspect_abandoned_points(&mut self, vm: &VmKey) {
        for id in self.abandoned_unassessed(vm) {
            self.suspect(id, PointVerdict { suspicion: UNCHECKED.into(), ..Default::default() });
        }
    }

    /// The points that have a change, and whose data the workload no longer continues.
    fn discarded_points(&self, held: &Point, change: &UnusualChange) -> BTreeSet<PointId> {
        let instance = if self.vms.contains_key(&held.vm) {
            &held.vm
        } else {
            self.workloads.current(held.origin())
        };
        let disks = self.ancestry_of_disks(instance);
        let disks = disks.filter(|disks| change.reaches(held, Some(disks)).is_some());

        let mut discarded = BTreeSet::new();
        for point in self.replaced_points_after(held) {
            let is_reached = change.reaches(held, point.ancestry.as_deref());
            if is_reached.is_none() || is_reached == Some(true) && disks.is_none() {
                discarded.insert(point.id);
            }
        }
        let Some(disks) = disks else { return discarded };

        let points = self.stored_points().map(|point| (point.id, &point.vm, &point.ancestry));
        let copies = self.offsite.own_copies().map(|(id, copy)| (*id, &copy.vm, &copy.ancestry));
        for (id, vm, ancestry) in points.chain(copies) {
            let Some(ancestry) = ancestry.as_deref() else { continue };
            if change.reaches(held, Some(ancestry)) == Some(true)
                && disks.descends_from(ancestry) != Some(true)
                && self.is_of_workload(held, vm)
            {
                discarded.insert(id);
            }
        }
        discarded
    }

    /// For unknown ancestry: the later points whose VM or whose disks were replaced since.
    fn replaced_points_after(&self, held: &Point) -> Vec<&Point> {
        // A VM that is gone has a new incarnation, too, and needs its newest point.
        let vm = self.vms.get(&held.vm).filter(|vm| vm.gone_since_ms.is_none());
        let Some(vm) = vm else { return Vec::new() };

        let history = self.history(&held.vm).into_iter();
        let later = history.skip_while(|point| point.id != held.id).skip(1);
        later
            .filter(|point| *point.origin() != held.vm || point.incarnation != vm.incarnation)
            .collect()
    }
}
