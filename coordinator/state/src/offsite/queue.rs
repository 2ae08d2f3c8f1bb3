//! The points that copy policies have selected, and how long they are exempt from retention for it.
//!
//! A queue records since when a point waits. A commit adds its point at once; the leader adds whatever else
//! [`State::unqueued_points`] finds.

use outrider_proto::ids::{GroupId, PointId, TargetId};
use outrider_proto::workload::HistoryShape;
use outrider_settings::target::CopySelection;

use super::{CopyExpectation, CopyPolicy, OffsiteCopy, Repository, Target};
use crate::State;
use crate::points::imports::job_of;
use crate::points::{Point, order};
use crate::retention::PointProtection;

impl State {
    /// Queues a point that was just committed, for each policy of its VM's group.
    pub(crate) fn queue_copies(&mut self, id: PointId, now: u64) {
        let Some(point) = self.points.get(&id).filter(|_| !self.offsite.targets.is_empty()) else {
            return;
        };
        let Some((group, _)) = self.group_of(&point.vm) else { return };
        let policies = self.offsite.targets.iter().flat_map(|(target, Target { policies, .. })| {
            let own = policies.iter().filter(|(_, policy)| policy.settings.group == Some(group));
            own.map(|(name, _)| (*target, name.clone()))
        });
        for (target, name) in policies.collect::<Vec<_>>() {
            self.queue_copy(target, &name, id, now);
        }
    }

    pub(super) fn queue_copy(&mut self, target: TargetId, name: &str, id: PointId, now: u64) {
        let policy = self.offsite.targets.get(&target).and_then(|t| t.policies.get(name));
        let (Some(policy), Some(point)) = (policy, self.points.get(&id)) else { return };
        let replaced = self.replaced_in_queue(policy, point);

        let policy = self.offsite.targets.get_mut(&target).and_then(|t| t.policies.get_mut(name));
        let Some(policy) = policy else { return };
        for earlier in replaced {
            policy.queue.remove(&earlier);
        }
        policy.queue.insert(id, policy.settings.schedule.is_empty().then_some(now));
        self.offsite.expect(target, &point.vm, CopyExpectation::Expected);
    }

    /// The queued points whose place `point` takes, if the policy selects only the latest one.
    fn replaced_in_queue(&self, policy: &CopyPolicy, point: &Point) -> Vec<PointId> {
        if policy.settings.select != CopySelection::Latest
            || point.vm.profile().history == HistoryShape::Log
        {
            return Vec::new();
        }

        // A point that lacks a disk is copied together with the last complete one.
        let is_companion = |other: &Point| match (self.is_partial(point), self.is_partial(other)) {
            (true, false) => true,
            (false, true) => order::is_later(other, point),
            _ => false,
        };
        let queued = self.points.of(&point.vm).filter(|p| policy.queue.contains_key(&p.id));
        let queued = order::sorted(queued.filter(|other| !is_companion(other)));

        // The oldest may be on its way. If each backup replaced it, a slow copy would never end.
        let is_continuous = policy.settings.schedule.is_empty();
        let waiting = queued.into_iter().skip(usize::from(is_continuous)).map(|other| other.id);
        waiting.filter(|id| is_continuous || policy.queue.get(id) == Some(&None)).collect()
    }

    /// Takes a point that has left the catalogue out of all queues.
    pub(crate) fn unqueue_copies(&mut self, id: &PointId, has_expired: bool) {
        for policy in self.offsite.targets.values_mut().flat_map(|t| t.policies.values_mut()) {
            let was_queued = policy.queue.remove(id).is_some();
            policy.missed += u64::from(was_queued && has_expired);
        }
    }

    /// Protects a point until it is copied, but only for a bounded time once it is due: an
    /// unreachable target must not fill the storage nodes.
    pub(crate) fn awaits_copy(&self, id: &PointId, now: u64) -> Option<PointProtection> {
        let holds = |policy: &CopyPolicy| {
            let is_recent = |due_ms: u64| now < due_ms.saturating_add(policy.settings.hold_for_ms);
            policy.queue.get(id).is_some_and(|due_ms| due_ms.is_none_or(is_recent))
        };
        let target = self.offsite.targets.values().find(|t| t.policies.values().any(holds))?;
        Some(PointProtection::AwaitsCopy { target: target.settings.name.clone() })
    }

    /// The latest point of each VM of a group, with its log.
    fn latest_points(&self, group: GroupId) -> Vec<&Point> {
        let members = self.members(group);
        let ids = Vec::from_iter(members.iter().filter_map(|vm| Some(self.latest(vm)?.id)));
        ids.iter().chain(&self.log_of(&ids)).filter_map(|id| self.points.get(id)).collect()
    }

    /// For each policy of a target, the latest points of its group that a repository lacks.
    pub fn uncopied_latest(
        &self,
        target: &Target,
        repository: &str,
    ) -> Vec<(String, Vec<PointId>)> {
        let known = target.repositories.get(repository);
        let of_policy = |(name, policy): (&String, &CopyPolicy)| {
            let has = |known: &Repository, point: &Point| {
                // A point that was retrieved is there under its former id.
                let is_original = |(id, copy): (&PointId, &OffsiteCopy)| {
                    (copy.taken_ms, &copy.vm) == (point.taken_ms, &point.vm)
                        && copy.counts_for(name)
                        && !known.damaged.contains(id)
                };
                known.copies.get(&point.id).is_some_and(|c| c.deleted || c.counts_for(name))
                    || point.job == job_of(point.id) && known.copies.iter().any(is_original)
            };
            let mut latest = self.latest_points(policy.settings.group?);
            latest.retain(|point| !known.is_some_and(|known| has(known, point)));
            Some((name.clone(), latest.iter().map(|point| point.id).collect()))
        };
        target.policies.iter().filter_map(of_policy).collect()
    }
}

impl CopyPolicy {
    /// Makes all queued points due. Those that are due already keep their time.
    pub(super) fn release_queue(&mut self, now: u64) {
        let due = |(point, due_ms): (&PointId, &Option<u64>)| (*point, due_ms.or(Some(now)));
        self.queue = self.queue.iter().map(due).collect();
    }
}
