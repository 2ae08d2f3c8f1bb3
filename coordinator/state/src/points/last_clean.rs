//! The one rule that keeps a VM's last clean data. Retention, the notes on targets, `point delete`
//! and `target delete-points` all ask it.
//!
//! A *boundary* is a point after which a guest's files were encrypted, or may have been. The fabric
//! and each repository keep the last point that they have up to each boundary. If that one cannot be
//! relied on, they also keep the last one that can, and the damaged ones in between, which a repair
//! may bring back. Damage in one place never moves a boundary: the other places may be intact.
//!
//! Damage may be unnoticed, or happen tomorrow. So during an alarm, retention also keeps all that
//! precedes its boundary. That set cannot grow, and an operator may delete from it.
//!
//! The last clean point before an open finding is a boundary, too. While it is unknown, any earlier
//! point may be that one, so an operator may delete none of them.

use std::collections::BTreeMap;

use outrider_proto::ids::{PointId, VmKey};

use super::ancestry::Ancestry;
use super::{Point, order};
use crate::State;
use crate::offsite::{OffsiteCopy, Repository};
use crate::replay::OldRule;

/// Why a point or a copy may be the last clean one; the weakest reason first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CleanReason {
    /// It precedes an unusual change or a finding, and the later clean ones may have unnoticed damage.
    Fallback,
    /// An operator has held or locked a point, perhaps for that reason.
    Held,
    /// The VM has changed more than usual, but not enough for an alarm.
    Rise,
    /// A later backup is still being checked.
    OpenCheck,
    UnusualChange,
    /// It precedes an open finding, and nothing shows which point is the last clean one.
    UndatedFinding,
    /// It is the last clean one of a VM with an open finding, or with a point marked suspect.
    Finding,
}

impl CleanReason {
    /// For a point that precedes a finding.
    pub(crate) fn before_finding(is_last_clean_known: bool) -> Self {
        if is_last_clean_known { Self::Fallback } else { Self::UndatedFinding }
    }

    /// Whether it also stops an operator's deletion. `vm clear-change`, `scan dismiss` and `point
    /// mark` end exactly these reasons.
    pub fn binds_operators(self) -> bool {
        self >= Self::OpenCheck
    }
}

#[derive(Debug)]
struct Boundary<'s> {
    /// Copies may stay with the VM that was backed up when its points go to an heir.
    vms: [&'s VmKey; 2],
    /// The last listed point up to it.
    point: Option<&'s Point>,
    /// Its path, if only targets may still have the point itself.
    unlisted: Option<Ancestry>,
    reason: CleanReason,
}

impl<'s> Boundary<'s> {
    fn at(point: &'s Point, reason: CleanReason) -> Self {
        Self { vms: [&point.vm, point.origin()], point: Some(point), unlisted: None, reason }
    }

    /// The point whose ancestors all stay, if this is the boundary of an alarm.
    fn alarmed_point(&self) -> Option<&'s Point> {
        self.point.filter(|_| self.reason == CleanReason::UnusualChange)
    }
}

impl State {
    /// Why a point may be the last clean one of its VM.
    pub fn last_clean_reason(&self, point: &Point) -> Option<CleanReason> {
        self.change_reason(point).max(self.finding_reason(point))
    }

    /// The same without findings and marks.
    pub(crate) fn change_reason(&self, point: &Point) -> Option<CleanReason> {
        let has_stand_ins = !self.replays(OldRule::OnlyBoundariesStay);
        let is_kept_for = |last: &Point| {
            last.id == point.id
                || has_stand_ins && self.back_to_intact(last).iter().any(|kept| kept.id == point.id)
        };

        let precedes = |last: &Point| {
            order::is_later(last, point) && may_descend_from(last, point.ancestry.as_deref())
        };
        let reason_of = |boundary: &Boundary<'_>| {
            if boundary.point.is_some_and(is_kept_for) {
                return Some(boundary.reason);
            }
            let is_fallback = has_stand_ins && boundary.alarmed_point().is_some_and(precedes);
            is_fallback.then_some(CleanReason::Fallback)
        };

        self.boundaries(&point.vm).iter().filter_map(reason_of).max()
    }

    /// The point to restore for a boundary: itself, or else the last intact one before it.
    pub fn last_intact<'s>(&'s self, boundary: &'s Point) -> &'s Point {
        self.back_to_intact(boundary).pop().filter(|point| self.is_good(point)).unwrap_or(boundary)
    }

    /// A point and its ancestors, newest first, as far as the first that can be relied on.
    pub fn back_to_intact<'s>(&'s self, last: &'s Point) -> Vec<&'s Point> {
        if self.is_good(last) {
            return vec![last];
        }

        let history = self.history(&last.vm).into_iter().rev();
        let earlier_points = history.skip_while(|point| point.id != last.id);
        let is_ancestor =
            |point: &&Point| last.ancestry.as_ref().is_none_or(|own| !own.excludes(point));
        let mut points = Vec::from_iter(earlier_points.filter(is_ancestor));
        if let Some(intact) = points.iter().position(|point| self.is_good(point)) {
            points.truncate(intact + 1);
        }
        points
    }

    /// The last listed point of a VM on a path.
    pub(super) fn last_listed_on(&self, vm: &VmKey, path: &Ancestry) -> Option<&Point> {
        let points = self.points.of(vm);
        let ranked =
            points.filter_map(|point| Some((path.rank_of(point.ancestry.as_deref())?, point)));
        ranked.max_by_key(|(rank, _)| *rank).map(|(_, point)| point)
    }

    /// The copies in a repository that may be the last clean ones there. A boundary may have no copy
    /// itself.
    pub fn last_clean_copies(&self, repository: &Repository) -> BTreeMap<PointId, CleanReason> {
        let boundaries = self.all_boundaries();
        let mut histories: BTreeMap<&VmKey, Vec<(PointId, &OffsiteCopy)>> = BTreeMap::new();
        for boundary in &boundaries {
            histories.extend(boundary.vms.map(|vm| (vm, Vec::new())));
        }
        for (vm, history) in &mut histories {
            let copies = repository.copies.of(vm).filter(|(_, copy)| !copy.deleted);
            history.extend(copies.map(|(id, copy)| (*id, copy)));

            // A longer run of WAL files has all that a superseded one has.
            if vm.is_log() {
                let superseded = self.superseded_copies(repository, vm);
                history.retain(|(id, _)| !superseded.contains(id));
            }
            history.sort_by_key(|(_, copy)| copy.taken_ms);
        }

        let mut kept_copies = BTreeMap::new();
        for boundary in &boundaries {
            let Some(last) = boundary.alarmed_point() else { continue };
            for (id, copy) in boundary.vms.into_iter().flat_map(|vm| &histories[vm]) {
                if copy.taken_ms <= last.taken_ms
                    && may_descend_from(last, copy.ancestry.as_deref())
                {
                    kept_copies.insert(*id, CleanReason::Fallback);
                }
            }
        }

        for (id, reason) in self.copies_before_findings(repository) {
            let strongest = kept_copies.entry(id).or_insert(reason);
            *strongest = reason.max(*strongest);
        }

        for Boundary { vms, point, unlisted, reason } in boundaries {
            for history in vms.map(|vm| &histories[vm]) {
                let of_point = point.map(|point| self.copies_kept_for(point, history, repository));
                let of_path =
                    unlisted.as_ref().map(|path| self.copies_kept_on(path, history, repository));

                for id in of_point.into_iter().chain(of_path).flatten() {
                    let strongest = kept_copies.entry(id).or_insert(reason);
                    *strongest = reason.max(*strongest);
                }
            }
        }
        kept_copies
    }

    /// Chooses among a VM's copies, oldest first. Those of another branch may hold an earlier attack,
    /// so one of them is kept only if nothing better exists.
    fn copies_kept_for(
        &self,
        boundary: &Point,
        history: &[(PointId, &OffsiteCopy)],
        repository: &Repository,
    ) -> Vec<PointId> {
        let end = history.partition_point(|(_, copy)| copy.taken_ms <= boundary.taken_ms);
        let copies = &history[..end];
        let is_ancestor = |copy: &OffsiteCopy| may_descend_from(boundary, copy.ancestry.as_deref());
        let is_reliable = |id: &PointId| self.is_reliable_copy(id, repository);

        let ancestors = copies.iter().rev().filter(|(_, copy)| is_ancestor(copy));
        let mut kept = self.back_to_reliable(ancestors.map(|(id, _)| *id), repository);
        if !kept.iter().any(is_reliable) {
            kept.extend(copies.iter().map(|(id, _)| *id).rfind(is_reliable));
        }
        kept
    }

    /// The same for a boundary of which only the path is known.
    fn copies_kept_on(
        &self,
        path: &Ancestry,
        history: &[(PointId, &OffsiteCopy)],
        repository: &Repository,
    ) -> Vec<PointId> {
        let copies = history.iter();
        let ranked =
            copies.filter_map(|(id, copy)| Some((path.rank_of(copy.ancestry.as_deref())?, *id)));
        let ancestors = BTreeMap::from_iter(ranked);
        self.back_to_reliable(ancestors.into_values().rev(), repository)
    }

    /// The first of these copies, and those that are not suspect as far as the first reliable one.
    fn back_to_reliable(
        &self,
        newest_first: impl Iterator<Item = PointId>,
        repository: &Repository,
    ) -> Vec<PointId> {
        let mut kept = Vec::new();
        for id in newest_first {
            if kept.is_empty() || !self.verdict(&id).is_suspect() {
                kept.push(id);
            }
            if self.is_reliable_copy(&id, repository) {
                break;
            }
        }
        kept
    }

    fn is_reliable_copy(&self, id: &PointId, repository: &Repository) -> bool {
        !repository.damaged.contains(id) && !self.verdict(id).is_suspect()
    }

    /// The boundaries of all VMs. Held points count, because a target may lack their copies.
    fn all_boundaries(&self) -> Vec<Boundary<'_>> {
        let held_points = self.held_points().filter_map(|id| self.points.get(id));
        let mut boundaries =
            Vec::from_iter(held_points.map(|point| Boundary::at(point, CleanReason::Held)));

        let rising = self.changes.histories.iter().filter(|(_, history)| history.rise.is_some());
        let changed = self.unusual_changes().map(|(held, _)| &held.vm);
        for vm in rising.map(|(vm, _)| vm).chain(self.changes.pending.keys()).chain(changed) {
            boundaries.extend(self.boundaries(vm));
        }

        for vm in self.exposed_vms() {
            let kept = self.points_kept_for_findings(vm).into_iter();
            let clean = kept.filter(|(_, reason)| *reason == CleanReason::Finding);
            let points = clean.filter_map(|(id, _)| self.points.get(&id));
            boundaries.extend(points.map(|point| Boundary::at(point, CleanReason::Finding)));
        }
        boundaries
    }

    /// The boundaries that the checks of a VM's backups have found.
    fn boundaries<'s>(&'s self, vm: &'s VmKey) -> Vec<Boundary<'s>> {
        let mut boundaries = Vec::new();
        let mut add = |id: Option<PointId>, path: Option<Ancestry>, reason| {
            let listed = id.and_then(|id| self.points.get(&id));
            boundaries.extend(listed.map(|point| Boundary::at(point, reason)));

            let is_other = |path: &Ancestry| {
                listed.is_none_or(|point| point.path().last() != path.path.last())
            };
            if let Some(path) = path.filter(is_other) {
                let point = self.last_listed_on(vm, &path);
                let vms = [vm, point.map_or(vm, Point::origin)];
                boundaries.push(Boundary { vms, point, unlisted: Some(path), reason });
            }
        };

        for (held, change) in self.unusual_changes().filter(|(held, _)| held.vm == *vm) {
            add(Some(held.id), None, CleanReason::UnusualChange);
            for path in &change.unlisted_clean {
                add(None, Some(path.clone()), CleanReason::UnusualChange);
            }
        }
        if let Some(rise) = self.changes.histories.get(vm).and_then(|history| history.rise) {
            let path = rise.clean_path(self.ancestry_of_disks(vm).as_ref());
            add(Some(rise.after), path, CleanReason::Rise);
        }

        if let Some((first, assessment)) = self.changes.pending.get(vm) {
            add(assessment.compare_with, None, CleanReason::OpenCheck);
            if let Some(rise) = assessment.history.rise {
                let later = self.points.get(first).and_then(|point| point.ancestry.as_deref());
                add(Some(rise.after), rise.clean_path(later), CleanReason::OpenCheck);
            }

            // Each unchecked backup may be the first encrypted one, so the point before each counts.
            let mut previous = None;
            for point in self.unassessed_points(vm) {
                add(previous.replace(point.id), None, CleanReason::OpenCheck);
                if let Some(ancestry) = &point.ancestry {
                    add(ancestry.parent, ancestry.of_parent(), CleanReason::OpenCheck);
                }
            }
        }
        boundaries
    }
}

/// Also true if either ancestry is unknown.
fn may_descend_from(point: &Point, earlier: Option<&Ancestry>) -> bool {
    let both = point.ancestry.as_deref().zip(earlier);
    both.and_then(|(own, other)| own.descends_from(other)) != Some(false)
}
