//! Decides in which order pending jobs may start.
//!
//! Jobs that have begun come first, because they hold a growing checkpoint. Then each start goes to
//! the group with the fewest running jobs, so that a large group does not keep others waiting.
//! Within a group, jobs start in the order of their [`QueuePosition`]s.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use outrider_proto::ids::GroupId;
use outrider_state::jobs::queue::QueuePosition;
use outrider_state::jobs::{Job, Jobs};

use super::load::Load;

/// The last job of each group that has had its turn.
pub(super) type QueueCursors = BTreeMap<Option<GroupId>, QueuePosition>;

/// Pending jobs.
pub(super) struct Queue<'s> {
    jobs: &'s Jobs,
    begun: VecDeque<&'s Job>,
    /// Groups with pending jobs, by their number of running ones and their next one.
    turns: BTreeSet<(usize, QueuePosition, Option<GroupId>)>,
    pub(super) passed: QueueCursors,
}

impl<'s> Queue<'s> {
    /// The jobs that have begun, and the others behind `passed`.
    pub(super) fn of(jobs: &'s Jobs, load: &Load<'_>, passed: QueueCursors) -> Self {
        let begun = jobs.queue().begun().filter_map(|id| jobs.get(id));
        let begun = begun.filter(|job| job.lease().is_none()).collect();
        let mut queue = Self { jobs, begun, turns: BTreeSet::new(), passed };
        jobs.queue().groups().for_each(|group| queue.line_up(group, load));
        queue
    }

    /// Whether jobs are left that come before all groups. Some of them need no slot.
    pub(super) fn has_begun(&self) -> bool {
        !self.begun.is_empty()
    }

    /// The job whose turn it is. `load` includes all jobs that were started since the last call.
    pub(super) fn next(&mut self, load: &Load<'_>) -> Option<&'s Job> {
        if let Some(job) = self.begun.pop_front() {
            return Some(job);
        }
        loop {
            let (running, place, group) = self.turns.pop_first()?;
            // A group that has started a job since it lined up may no longer be the first.
            let is_first = load.of_group(group) == running;
            if is_first {
                self.passed.insert(group, place);
            }
            self.line_up(group, load);
            if is_first {
                return self.jobs.get(place.job);
            }
        }
    }

    fn line_up(&mut self, group: Option<GroupId>, load: &Load<'_>) {
        if let Some(next) = self.jobs.queue().next(group, self.passed.get(&group).copied()) {
            self.turns.insert((load.of_group(group), next, group));
        }
    }
}
