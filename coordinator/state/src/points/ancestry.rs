//! From which recovery point the data of each point descends (docs/internals/ancestry.md).
//!
//! The backups of an instance form a *line*. A restore, a failover or a failback begins a new line
//! at the point that the disks came from. Each point has its whole path through these lines, so no
//! answer depends on the points in between, on commit numbers or on clocks.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use outrider_proto::ids::{JobId, PointId, VmKey};
use serde::{Deserialize, Serialize};

use super::Point;
use super::imports::job_of;
use crate::State;
use crate::jobs::{AttemptReport, Restore, Work};
use crate::standby::Step;

/// A path forgets the lines before these. Its relation to their points is then unknown.
const MAX_LINES: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinePosition {
    /// The first point of the line.
    pub line: PointId,
    /// 0 for that point.
    pub index: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ancestry {
    /// The previous backup of the same disks, or the point that they were written from.
    pub parent: Option<PointId>,
    /// The last ancestor on each line, oldest line first. A point counts as its own last ancestor.
    pub path: Vec<LinePosition>,
}

/// What the disks of an instance continue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSource {
    /// Its path ends with its parent.
    pub(crate) ancestry: Ancestry,
    /// Whether the disks were written from that point, so that their next backup begins a line.
    is_written: bool,
    pub(crate) since_ms: u64,
    /// Whether only change tracking says that the disks hold that point, as after a quick rollback.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_assumed: bool,
}

impl Ancestry {
    /// Whether this is `other`, or continues its data. `None` if the two have no known relation.
    pub fn descends_from(&self, other: &Self) -> Option<bool> {
        let position = other.path.last()?;
        self.shares_line_with(&other.path).then(|| self.includes(position))
    }

    /// Whether `point` is known to be no ancestor.
    pub fn excludes(&self, point: &Point) -> bool {
        point.ancestry.as_deref().and_then(|other| self.descends_from(other)) == Some(false)
    }

    pub(crate) fn includes(&self, position: &LinePosition) -> bool {
        self.path.iter().any(|last| last.line == position.line && last.index >= position.index)
    }

    pub(crate) fn shares_line_with(&self, path: &[LinePosition]) -> bool {
        self.path.iter().any(|own| path.iter().any(|other| other.line == own.line))
    }

    /// The path of a point's parent.
    pub fn of_parent(&self) -> Option<Self> {
        let mut path = self.path.clone();
        let last = path.pop()?;
        path.extend(last.index.checked_sub(1).map(|index| LinePosition { index, ..last }));
        (!path.is_empty()).then_some(Self { parent: None, path })
    }

    /// The path of the ancestor at this position.
    pub(crate) fn up_to(&self, position: LinePosition) -> Option<Self> {
        let (lines, _) = self.rank(&position)?;
        Some(Self { parent: None, path: [&self.path[..lines], &[position]].concat() })
    }

    /// Orders the ancestors, oldest first. `None` for any other point.
    pub(crate) fn rank_of(&self, other: Option<&Self>) -> Option<(usize, u64)> {
        self.rank(other?.path.last()?)
    }

    fn rank(&self, position: &LinePosition) -> Option<(usize, u64)> {
        let lines = self.path.iter().position(|last| last.line == position.line)?;
        self.includes(position).then_some((lines, position.index))
    }

    /// The point that follows an ancestor on this path.
    pub(crate) fn step_after(&self, from: LinePosition) -> Option<LinePosition> {
        let mut rest = self.path.iter().skip_while(|last| last.line != from.line);
        let last = rest.next().filter(|last| last.index >= from.index)?;
        if last.index > from.index {
            return Some(LinePosition { index: from.index + 1, ..from });
        }
        rest.next().map(|next| LinePosition { line: next.line, index: 0 })
    }
}

impl Point {
    /// A point without a recorded ancestry is a line by itself.
    pub(crate) fn path(&self) -> Vec<LinePosition> {
        match &self.ancestry {
            Some(ancestry) => ancestry.path.clone(),
            None => vec![LinePosition { line: self.id, index: 0 }],
        }
    }
}

impl DiskSource {
    fn new(point: &Point, is_written: bool, since_ms: u64) -> Self {
        let ancestry = Ancestry { parent: Some(point.id), path: point.path() };
        Self { ancestry, is_written, since_ms, is_assumed: false }
    }
}

impl State {
    /// The nearest ancestor of a point that is still kept. If none is known, the last backup before
    /// it that may be one.
    pub fn previous_point(&self, point: &Point) -> Option<&Point> {
        let ancestry = point.ancestry.as_deref();
        let others = self.points.of(&point.vm).filter(|other| other.id != point.id);
        let ancestors =
            others.filter_map(|other| Some((ancestry?.rank(other.path().last()?)?, other)));
        if let Some((_, nearest)) = ancestors.max_by_key(|(rank, _)| *rank) {
            return Some(nearest);
        }

        let mut earlier = self.history(&point.vm);
        earlier.retain(|other| other.taken_ms < point.taken_ms);
        earlier.into_iter().rfind(|other| !ancestry.is_some_and(|own| own.excludes(other)))
    }

    /// What the disks of an instance descend from now. `None` if that is unknown.
    pub fn ancestry_of_disks(&self, vm: &VmKey) -> Option<Ancestry> {
        self.disk_source(vm).map(|source| source.ancestry)
    }

    /// Whether a restore has taken the disks of an instance back behind this point, and no backup
    /// has followed.
    pub fn is_rolled_back(&self, vm: &VmKey, point: &Point) -> bool {
        self.disk_sources.get(vm).is_some_and(|source| {
            source.is_written
                && source.since_ms >= point.committed_ms
                && source.ancestry.excludes(point)
        })
    }

    /// The points of all instances for which [`Self::is_rolled_back`] holds.
    pub(crate) fn rolled_back_points(&self) -> BTreeSet<PointId> {
        let written = self.disk_sources.iter().filter(|(_, source)| source.is_written);
        let points = written
            .flat_map(|(vm, _)| self.points.of(vm).filter(|point| self.is_rolled_back(vm, point)));

        points.map(|point| point.id).collect()
    }

    /// When a restore wrote the disks of an instance, if no backup has followed.
    pub(super) fn written_ms(&self, vm: &VmKey) -> Option<u64> {
        self.disk_sources.get(vm).filter(|source| source.is_written).map(|source| source.since_ms)
    }

    /// Whether the next backup has to compare all data, because a quick rollback has not.
    pub fn awaits_comparison(&self, vm: &VmKey) -> bool {
        self.disk_sources.get(vm).is_some_and(|source| source.is_assumed)
    }

    fn disk_source(&self, vm: &VmKey) -> Option<DiskSource> {
        if !vm.profile().has_disks {
            return None;
        }

        // Without a record, it was last backed up by 0.4 or before, or in another realm.
        self.disk_sources.get(vm).cloned().or_else(|| {
            let last = self.history(vm).pop().filter(|last| last.origin().guid == vm.guid)?;
            Some(DiskSource::new(last, true, last.taken_ms))
        })
    }

    /// Gives a new backup its ancestry, before it is added.
    pub(crate) fn record_ancestry(&mut self, point: &mut Point) {
        let instance = point.origin().clone();
        if !instance.profile().has_disks {
            return;
        }

        let source = self.disk_source(&instance);
        let continues_line = source.as_ref().is_some_and(|source| !source.is_written);
        let mut ancestry = source.map(|source| source.ancestry).unwrap_or_default();
        match ancestry.path.last_mut() {
            Some(last) if continues_line => last.index = last.index.saturating_add(1),
            _ => ancestry.path.push(LinePosition { line: point.id, index: 0 }),
        }
        ancestry.path.drain(..ancestry.path.len().saturating_sub(MAX_LINES));

        point.ancestry = Some(Arc::new(ancestry));
        self.disk_sources.insert(instance, DiskSource::new(point, false, point.taken_ms));
    }

    /// A root record has no ancestry. A backup that the state has missed continues the last one that
    /// it knows; the place of an earlier one stays unknown.
    pub(crate) fn recover_ancestry(&mut self, point: &mut Point) {
        let source = self.disk_sources.get(point.origin());
        let is_later = source.is_some_and(|source| source.since_ms < point.taken_ms);
        if is_later && point.ancestry.is_none() && point.job != job_of(point.id) {
            self.record_ancestry(point);
        }
    }

    /// The ancestry of a point that returns from a target, if the state still knows its copy.
    pub(crate) fn ancestry_of_copy(&self, id: PointId) -> Option<Arc<Ancestry>> {
        let mut copies = self.offsite.targets.values().flat_map(|target| target.copies_of(id));
        copies.find_map(|(_, _, copy)| copy.ancestry.clone())
    }

    /// Notes whose disks a restore or a failback has written.
    pub(crate) fn note_written_disks(&mut self, id: JobId, report: &AttemptReport, now: u64) {
        let Some(job) = self.jobs.get(id) else { return };
        let own_vm = report.data_safe.then_some(&job.vm);
        let is_assumed = job.rollback().is_some_and(Restore::is_quick_rollback);
        let (vm, point) = match &job.work {
            Work::Restore(restore)
                if restore.is_duplicate() && report.restored_vm.as_ref() == Some(&job.vm) =>
            {
                return;
            }
            Work::Restore(restore) if restore.is_rollback() => {
                (report.restored_vm.as_ref(), Some(restore.point))
            }
            Work::Restore(restore) if restore.leaves_vm() => {
                let vm = report.restored_vm.as_ref().or(own_vm.filter(|_| job.in_place));
                (vm, Some(restore.point))
            }
            // It was given up too late to be undone.
            Work::Restore(restore) if restore.undo.is_some() => {
                (report.restored_vm.as_ref(), Some(restore.point))
            }
            Work::Standby(work) if matches!(work.step, Step::WriteBack | Step::Revert) => {
                (own_vm, work.point())
            }
            _ => return,
        };

        if let (Some(vm), Some(point)) = (vm.cloned(), point) {
            self.note_disk_source(&vm, point, now);
            if let Some(source) = self.disk_sources.get_mut(&vm) {
                source.is_assumed = is_assumed;
            }
        }
    }

    /// Records that the disks of an instance now hold the data of a point.
    pub(crate) fn note_disk_source(&mut self, vm: &VmKey, point: PointId, now: u64) {
        let Some(point) = self.stored_point(&point).filter(|_| vm.profile().has_disks) else {
            return;
        };
        let source = DiskSource::new(point, true, now);

        // A recovery must not lose that the VM has left its later data behind.
        self.workloads.revision += 1;
        self.disk_sources.insert(vm.clone(), source);
    }
}
