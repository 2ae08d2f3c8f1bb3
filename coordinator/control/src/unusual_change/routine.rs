//! Decides which backup the leader compares in the background, and what follows from the result. Pure.
//!
//! This finds what the figures of a backup do not show: deleted files, and sparse writes to
//! deduplicated ones. A VM that has several new backups is compared once, by its newest, so a leader
//! that falls behind does less work for each.

use std::collections::BTreeMap;

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::rpc::FileChanges;
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::points::unusual_change::{
    ChangeCause, MassDeletion, RoutineAlarm, RoutineProgress, RoutineResult,
};

use super::limit_bytes;

/// A VM's first comparison reaches this many backups back. Every retention policy keeps as many.
const FIRST_BACKUPS: usize = 3;
/// A deletion is still going on if a backup adds this share of the folder's files to it.
const ONGOING_PERCENT: u64 = 5;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutineComparison {
    pub vm: VmKey,
    /// `None` if there is nothing to compare, so that only the progress is recorded.
    pub earlier: Option<PointId>,
    pub point: PointId,
    number: u64,
    /// Whether earlier backups that were never compared lie between the two.
    skips_backups: bool,
}

/// The leader's memory. A new leader does without it.
#[derive(Debug, Default)]
pub struct RoutineComparisons {
    /// The backups of these VMs are compared one by one up to this number, to find the first bad one.
    searches: BTreeMap<VmKey, u64>,
}

impl RoutineComparisons {
    /// The comparison of the VM that has waited longest, of those that are `ready`.
    pub fn next(&self, state: &State, ready: impl Fn(&VmKey) -> bool) -> Option<RoutineComparison> {
        let mut due_vms = Vec::from_iter(state.vms.keys().filter(|vm| is_due(state, vm)));
        due_vms.sort_by_cached_key(|vm| compared_number(state, vm));
        due_vms.into_iter().filter(|vm| ready(vm)).find_map(|vm| self.plan(state, vm))
    }

    fn plan(&self, state: &State, vm: &VmKey) -> Option<RoutineComparison> {
        let mut backups = state.history(vm);
        backups.retain(|point| is_comparable(state, point));
        let without_comparison = |point: &Point| RoutineComparison {
            vm: vm.clone(),
            earlier: None,
            point: point.id,
            number: point.number,
            skips_backups: false,
        };
        let Some(progress) = state.changes.routine.get(vm) else {
            let first = backups.get(backups.len().saturating_sub(FIRST_BACKUPS))?;
            return Some(without_comparison(first));
        };

        let new_backups = &backups[backups.partition_point(|old| old.number <= progress.number)..];
        let mut unreported = new_backups.iter().filter(|new| state.change_before(new).is_none());
        let is_searching = self.searches.get(vm).is_some_and(|last| *last > progress.number);
        let Some(point) = (if is_searching { unreported.next() } else { unreported.next_back() })
        else {
            return Some(without_comparison(new_backups.last()?));
        };

        // After a restore or a change of keys, the baseline may be of no use.
        let default_domain = state.keys.as_ref().map(|keys| keys.default_domain);
        let ancestors = Vec::from_iter(backups.iter().filter(|other| {
            other.number < point.number
                && other.domain.or(default_domain) == point.domain.or(default_domain)
                && point.ancestry.as_ref().is_none_or(|own| !own.excludes(other))
        }));
        let earlier = (ancestors.iter().find(|other| other.id == progress.baseline))
            .or_else(|| ancestors.iter().rfind(|other| other.number <= progress.number))
            .or(ancestors.first());

        Some(RoutineComparison {
            earlier: earlier.map(|earlier| earlier.id),
            skips_backups: new_backups.first().is_some_and(|first| first.id != point.id),
            ..without_comparison(point)
        })
    }

    /// What to record. `files` is `None` if there were none to compare. Returns `None` if the
    /// backups in between have to be compared first.
    pub fn conclude(
        &mut self,
        state: &State,
        comparison: &RoutineComparison,
        files: Option<FileChanges>,
    ) -> Option<RoutineResult> {
        let RoutineComparison { vm, earlier, point, number, skips_backups } = comparison;
        let progress = RoutineProgress { number: *number, baseline: *point, deleted_files: 0 };
        let mut result = RoutineResult { point: *point, progress, alarm: None };
        self.searches.retain(|vm, last| *last > compared_number(state, vm));

        if let Some((earlier, files)) = earlier.zip(files) {
            let known = state.changes.routine.get(vm).filter(|known| known.baseline == earlier);
            let known_deletions = known.map_or(0, |known| known.deleted_files);
            let new_deletions = files.deleted_files.saturating_sub(known_deletions);

            if let Some(cause) = cause_of_alarm(state, vm, &files) {
                result.alarm = Some(RoutineAlarm { after: earlier, cause });
            } else if new_deletions * 100 > files.folder_files * ONGOING_PERCENT {
                result.progress.baseline = earlier;
                result.progress.deleted_files = files.deleted_files;
            }
        }

        if *skips_backups && (result.alarm.is_some() || result.progress.baseline != *point) {
            self.searches.insert(vm.clone(), *number);
            return None;
        }
        Some(result)
    }
}

/// The oldest backup of a VM that waits for its comparison, once these have begun.
pub fn oldest_waiting<'s>(state: &'s State, vm: &VmKey) -> Option<&'s Point> {
    let progress = state.changes.routine.get(vm).filter(|_| is_due(state, vm))?;
    let new_backups = state.points.of(vm).filter(|point| point.number > progress.number);
    new_backups.filter(|point| is_comparable(state, point)).min_by_key(|point| point.number)
}

fn cause_of_alarm(state: &State, vm: &VmKey, files: &FileChanges) -> Option<ChangeCause> {
    let FileChanges { encrypted_bytes, deleted_files, folder_files, .. } = *files;
    let limit_bytes = state.changes.histories.get(vm).map(|own| limit_bytes(own, &own.days));
    if let Some(limit_bytes) = limit_bytes.filter(|limit| encrypted_bytes >= *limit) {
        return Some(ChangeCause::Encryption { excess_bytes: encrypted_bytes, limit_bytes });
    }

    let deletion = MassDeletion { deleted_files, folder_files };
    (deleted_files > folder_files / 2).then_some(ChangeCause::Deletion(deletion))
}

/// A pending assessment goes first.
fn is_due(state: &State, vm: &VmKey) -> bool {
    vm.profile().has_disks
        && state.unassessed_point(vm).is_none()
        && state.latest(vm).is_some_and(|latest| latest.number > compared_number(state, vm))
}

fn compared_number(state: &State, vm: &VmKey) -> u64 {
    state.changes.routine.get(vm).map_or(0, |progress| progress.number)
}

/// Imported points, and those that a recovery has found, have no number.
fn is_comparable(state: &State, point: &Point) -> bool {
    point.number > 0 && state.missing(&point.id) == 0 && state.suspicion(point).is_none()
}
