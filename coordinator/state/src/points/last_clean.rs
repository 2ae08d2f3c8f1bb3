//! The one rule that keeps a VM's last clean data. Retention, the notes on targets, `point delete`
//! and `target delete-points` all ask it.
//!
//! A *boundary* is a point after which a guest's files were encrypted, or may have been. The fabric
//! and each repository keep the last point that they have up to each boundary. If that one cannot be
//! relied on, they also keep the last one that can.

use std::collections::BTreeMap;

use outrider_proto::ids::{PointId, VmKey};

use super::Point;
use crate::offsite::{OffsiteCopy, Repository};
use crate::{State, levels};

/// Why a point or a copy may be the last clean one; the weakest reason first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CleanReason {
    /// An operator has held or locked a point, perhaps for that reason.
    Held,
    /// The VM has changed more than usual, but not enough for an alarm.
    Rise,
    /// A later backup is still being checked.
    OpenCheck,
    UnusualChange,
}

impl CleanReason {
    /// Whether it also stops an operator's deletion. `vm clear-change` ends exactly these reasons.
    pub fn binds_operators(self) -> bool {
        self >= Self::OpenCheck
    }
}

impl State {
    /// Why a point may be the last clean one of its VM.
    pub fn last_clean_reason(&self, point: &Point) -> Option<CleanReason> {
        let has_stand_ins = self.members.level >= levels::OPEN_ASSESSMENTS;
        let is_kept_for = |boundary: &Point| {
            boundary.id == point.id || has_stand_ins && self.last_intact(boundary).id == point.id
        };

        let boundaries = self.boundaries(&point.vm).into_iter();
        boundaries.filter(|(boundary, _)| is_kept_for(boundary)).map(|(_, reason)| reason).max()
    }

    /// The point to restore for a boundary: itself, or the last intact one before it if it is damaged.
    pub fn last_intact<'s>(&'s self, boundary: &'s Point) -> &'s Point {
        if self.missing(&boundary.id) == 0 {
            return boundary;
        }

        let history = self.history(&boundary.vm).into_iter().rev();
        let mut earlier_points = history.skip_while(|point| point.id != boundary.id);
        let is_ancestor =
            |point: &Point| boundary.ancestry.as_ref().is_none_or(|own| !own.excludes(point));
        earlier_points.find(|point| self.is_good(point) && is_ancestor(point)).unwrap_or(boundary)
    }

    /// The copies in a repository that may be the last clean ones there. A boundary may have no copy
    /// itself.
    pub fn last_clean_copies(&self, repository: &Repository) -> BTreeMap<PointId, CleanReason> {
        let boundaries = self.all_boundaries();
        let mut histories: BTreeMap<&VmKey, Vec<(PointId, &OffsiteCopy)>> = BTreeMap::new();
        for &(boundary, _) in &boundaries {
            histories.extend([&boundary.vm, boundary.origin()].map(|vm| (vm, Vec::new())));
        }
        for (id, copy) in repository.copies.iter().filter(|(_, copy)| !copy.deleted) {
            if let Some(history) = histories.get_mut(&copy.vm) {
                history.push((*id, copy));
            }
        }
        for (vm, history) in &mut histories {
            // A longer run of WAL files has all that a superseded one has.
            if vm.is_log() {
                let superseded = self.superseded_copies(repository, vm);
                history.retain(|(id, _)| !superseded.contains(id));
            }
            history.sort_by_key(|(_, copy)| copy.taken_ms);
        }

        let mut kept_copies = BTreeMap::new();
        for (boundary, reason) in boundaries {
            // Copies may stay with the VM that was backed up when its points go to an heir.
            for vm in [&boundary.vm, boundary.origin()] {
                let history = &histories[vm];
                let end = history.partition_point(|(_, copy)| copy.taken_ms <= boundary.taken_ms);

                for id in self.copies_kept_for(boundary, &history[..end], repository) {
                    let strongest = kept_copies.entry(id).or_insert(reason);
                    *strongest = reason.max(*strongest);
                }
            }
        }
        kept_copies
    }

    /// Chooses among the copies up to a boundary, oldest first. Those of another branch may hold an
    /// earlier attack, so one of them is kept only if nothing better exists.
    fn copies_kept_for(
        &self,
        boundary: &Point,
        copies: &[(PointId, &OffsiteCopy)],
        repository: &Repository,
    ) -> Vec<PointId> {
        let is_ancestor = |copy: &OffsiteCopy| {
            let both = boundary.ancestry.as_ref().zip(copy.ancestry.as_ref());
            both.and_then(|(own, other)| own.descends_from(other)) != Some(false)
        };
        let is_reliable =
            |id: &PointId| !repository.damaged.contains(id) && !self.verdict(id).is_suspect();

        let last = copies.iter().rfind(|(_, copy)| is_ancestor(copy));
        let reliable = copies.iter().rfind(|(id, copy)| is_ancestor(copy) && is_reliable(id));
        let reliable = reliable.or_else(|| copies.iter().rfind(|(id, _)| is_reliable(id)));
        last.into_iter().chain(reliable).map(|(id, _)| *id).collect()
    }

    /// The boundaries of all VMs. Held points count, because a target may lack their copies.
    fn all_boundaries(&self) -> Vec<(&Point, CleanReason)> {
        let held_points = self.held_points().filter_map(|id| self.points.get(id));
        let mut boundaries = Vec::from_iter(held_points.map(|point| (point, CleanReason::Held)));

        let rising = self.changes.histories.iter().filter(|(_, history)| history.rise.is_some());
        let changed = self.unusual_changes().map(|(held, _)| &held.vm);
        for vm in rising.map(|(vm, _)| vm).chain(self.changes.pending.keys()).chain(changed) {
            boundaries.extend(self.boundaries(vm));
        }
        boundaries
    }

    /// The boundaries that the checks of a VM's backups have found.
    fn boundaries(&self, vm: &VmKey) -> Vec<(&Point, CleanReason)> {
        let mut boundaries = Vec::new();
        for (held, _) in self.unusual_changes().filter(|(held, _)| held.vm == *vm) {
            boundaries.push((held.id, CleanReason::UnusualChange));
        }
        if let Some(rise) = self.changes.histories.get(vm).and_then(|history| history.rise) {
            boundaries.push((rise.after, CleanReason::Rise));
        }

        // Each unchecked backup may be the first encrypted one, so the point before each counts.
        if let Some((first, assessment)) = self.changes.pending.get(vm) {
            let queued = self.changes.queued.get(vm).into_iter().flatten();
            let mut compared = Vec::from_iter(assessment.compare_with);
            compared.push(*first);
            compared.extend(queued);
            compared.pop();
            boundaries.extend(compared.into_iter().map(|id| (id, CleanReason::OpenCheck)));
        }

        let boundaries = boundaries.into_iter();
        boundaries.filter_map(|(id, reason)| Some((self.points.get(&id)?, reason))).collect()
    }
}
