//! Unfinished jobs in the order in which they may start, so that no decision has to read them all.

use std::ops::Bound::{Excluded, Unbounded};

use imbl::{OrdMap, OrdSet};
use outrider_proto::ids::{GroupId, JobId};

use super::{Job, Work};

/// The position of a job. The oldest jobs come first, and among the jobs of one run those of VMs
/// whose newest recovery point is oldest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition {
    created_ms: u64,
    newest_point_ms: u64,
    pub job: JobId,
}

/// An index of the unfinished jobs. It is not stored, but rebuilt from the jobs.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct JobQueue {
    /// Jobs without an attempt, by group.
    fresh: OrdMap<Option<GroupId>, OrdSet<QueuePosition>>,
    begun: OrdSet<QueuePosition>,
    pub(super) restores: OrdSet<JobId>,
}

impl JobQueue {
    pub fn of<'j>(jobs: impl Iterator<Item = &'j Job>) -> Self {
        let mut lineup = Self::default();
        jobs.filter(|job| !job.has_ended()).for_each(|job| lineup.update(job));
        lineup
    }

    /// Records that a job was created, leased or ended.
    pub(super) fn update(&mut self, job: &Job) {
        let Job { id, created_ms, newest_point_ms, group, .. } = *job;
        let place = QueuePosition { created_ms, newest_point_ms, job: id };
        let (open, begun) = (!job.has_ended(), !job.attempts.is_empty() || !job.is_limited());
        set(
            &mut self.restores,
            id,
            open && matches!(job.work, Work::Restore(_) | Work::Standby(_)),
        );
        set(&mut self.begun, place, open && begun);
        let fresh = self.fresh.entry(group).or_default();
        set(fresh, place, open && !begun);
        if fresh.is_empty() {
            self.fresh.remove(&group);
        }
    }

    /// Jobs that run or wait for another attempt, and those that need no slot.
    pub fn begun(&self) -> impl Iterator<Item = JobId> {
        self.begun.iter().map(|place| place.job)
    }

    /// The groups with jobs that have not begun.
    pub fn groups(&self) -> impl Iterator<Item = Option<GroupId>> {
        self.fresh.keys().copied()
    }

    /// The first job of a group that has not begun, after a given one.
    pub fn next(
        &self,
        group: Option<GroupId>,
        after: Option<QueuePosition>,
    ) -> Option<QueuePosition> {
        let later = (after.map_or(Unbounded, Excluded), Unbounded);
        self.fresh.get(&group)?.range(later).next().copied()
    }
}

fn set<T: Ord + Clone>(all: &mut OrdSet<T>, one: T, present: bool) {
    if present {
        all.insert(one);
    } else {
        all.remove(&one);
    }
}
