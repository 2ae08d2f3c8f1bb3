//! Derives what copy policies still have to copy, from the points, the groups and the copies alone.
//!
//! A policy asks for the points of its group's VMs that it selects, and whose copies its retention would
//! keep. How a point or a VM came there does not matter.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{GroupId, PointId, TargetId, VmKey};
use outrider_proto::workload::HistoryShape;
use outrider_settings::target::CopySelection;

use super::{CopyPolicy, OffsiteCopy, Target};
use crate::State;
use crate::facts::BackupKind;
use crate::groups::roster::MembershipIndex;
use crate::points::Point;
use crate::points::imports::job_of;
use crate::retention::policy::{RetentionCandidate, kept_copies, rule_for};

/// Points that a policy asks for, and that are neither on its target nor in its queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnqueuedPoints {
    pub target: TargetId,
    pub policy: String,
    /// Those of one VM are in the order of their commits.
    pub points: Vec<PointId>,
}

/// Compares one policy with its target.
struct PolicyReview<'s> {
    state: &'s State,
    id: TargetId,
    target: &'s Target,
    name: &'s str,
    policy: &'s CopyPolicy,
    /// The copies that count for the policy, in any repository.
    copies: BTreeMap<&'s VmKey, BTreeMap<PointId, &'s OffsiteCopy>>,
}

impl State {
    /// Reads all points and copies, so it takes long in a large fabric.
    pub fn unqueued_points(&self) -> Vec<UnqueuedPoints> {
        let mut unqueued = Vec::new();
        if self.offsite.targets.is_empty() {
            return unqueued;
        }
        let (mut members, roster) = (self.members_by_group(), MembershipIndex::of(self));
        members.values_mut().for_each(|vms| *vms = self.with_logs(std::mem::take(vms)));
        for (vm, group) in self.imported_without_instance(&roster) {
            members.entry(group).or_default().push(vm.clone());
        }
        for (&id, target) in &self.offsite.targets {
            for (name, policy) in &target.policies {
                let Some(vms) = policy.settings.group.and_then(|id| members.get(&id)) else {
                    continue;
                };
                let copies = copies_by_vm(target, name);
                let review = PolicyReview { state: self, id, target, name, policy, copies };
                let points: Vec<_> = vms.iter().flat_map(|vm| review.unqueued(vm)).collect();
                if !points.is_empty() {
                    unqueued.push(UnqueuedPoints { target: id, policy: name.clone(), points });
                }
            }
        }
        unqueued
    }

    /// The branches and the workloads that came from an off-site target and are not listed, each
    /// with the group of its workload.
    fn imported_without_instance(&self, roster: &MembershipIndex<'_>) -> Vec<(&VmKey, GroupId)> {
        let held = self.retention.holds.iter().filter(|(_, hold)| hold.former_copy.is_some());
        let mut vms: BTreeSet<_> =
            held.filter_map(|(id, _)| Some(&self.points.get(id)?.vm)).collect();
        vms.retain(|vm| !self.vms.contains_key(*vm) || self.listed_instance(vm) != *vm);
        let group_of = |vm: &VmKey| {
            let latest = self.latest(vm)?;
            let current =
                self.workloads.lineage(latest.origin()).and_then(|it| it.instances.last());
            let current = current.unwrap_or(vm);
            match self.vms.get(current) {
                Some(listed) => Some(roster.group_of(current, listed)?.0),
                None => {
                    roster.group_by_name(current, &self.latest(current).unwrap_or(latest).vm_name)
                }
            }
        };
        vms.into_iter().filter_map(|vm| Some((vm, group_of(vm)?))).collect()
    }

    /// Whether a policy has nothing more to do about a point, or has queued it.
    pub(super) fn is_accounted_for(&self, id: TargetId, policy: &str, point: PointId) -> bool {
        let Some(target) = self.offsite.targets.get(&id) else { return true };
        // A hold may come after the fabric that pulls has expired its copy.
        let is_wanted_back = target.settings.reader().is_some() && self.copy_hold(&point).is_some();
        target.policies.get(policy).is_none_or(|policy| policy.queue.contains_key(&point))
            || target.copies_of(point).any(|(_, _, copy)| copy.deleted || copy.counts_for(policy))
            || !is_wanted_back
                && self
                    .offsite
                    .histories
                    .get(&id)
                    .is_some_and(|past| past.given_up.contains(&point))
    }
}

impl PolicyReview<'_> {
    fn unqueued(&self, vm: &VmKey) -> Vec<PointId> {
        let state = self.state;
        let is_open = |point: &Point| {
            !state.is_accounted_for(self.id, self.name, point.id) && !self.has_original(point)
        };
        let history = state.history(vm);
        let mut open = history.clone();
        open.retain(|point| is_open(point) && state.missing(&point.id) == 0);
        if open.is_empty() {
            return Vec::new();
        }
        let latest = state.latest(vm).map(|point| point.id);
        let is_superseded =
            history.iter().rev().take_while(|p| Some(p.id) != latest).any(|p| !is_open(p));
        let kept = match self.policy.settings.select {
            _ if vm.profile().history == HistoryShape::Log => {
                let database = state.database(vm);
                open.retain(|it| !database.superseded().contains_key(&it.id));
                open.iter().filter(|it| state.is_needed_wal(it)).map(|it| it.id).collect()
            }
            CopySelection::All => self.kept(vm, &history),
            // The next run may be a month later, so a point that lacks a disk is not enough.
            CopySelection::Latest => {
                let is_complete =
                    |point: &&&Point| state.is_good(point) && !state.is_partial(point);
                let needs_complete = state.latest(vm).is_some_and(|point| state.is_partial(point));
                let last_complete = history.iter().rfind(is_complete).filter(|_| needs_complete);
                last_complete.into_iter().map(|point| point.id).collect()
            }
        };
        let is_asked_for =
            |id: &PointId| kept.contains(id) || Some(*id) == latest && !is_superseded;
        open.iter().map(|point| point.id).filter(is_asked_for).collect()
    }

    /// What the target would keep if it had all of these points. Retention keeps no less of fewer
    /// copies, so nothing is copied again only to expire again.
    fn kept(&self, vm: &VmKey, history: &[&Point]) -> BTreeSet<PointId> {
        let state = self.state;
        let copies = self.copies.get(vm).into_iter().flatten();
        let unlisted = copies.filter(|(id, _)| !state.points.contains_key(id));
        let unlisted = unlisted.map(|(&id, copy)| RetentionCandidate {
            id,
            taken_ms: copy.taken_ms,
            misdated: state.is_copy_misdated(&id, copy.taken_ms),
            good: copy.good && self.is_intact(id),
            partial: copy.partial,
            full: copy.full,
            protected: None,
        });
        let listed = history.iter().filter(|point| !self.has_original(point));
        let listed = listed.map(|point| RetentionCandidate {
            id: point.id,
            taken_ms: point.taken_ms,
            misdated: state.is_copy_misdated(&point.id, point.taken_ms),
            good: state.is_good(point),
            partial: state.is_partial(point),
            full: point.kind == BackupKind::Full,
            protected: state.copy_hold(&point.id),
        });
        let mut all: Vec<_> = unlisted.chain(listed).collect();
        all.sort_by_key(|candidate| candidate.taken_ms);
        let zone = self.target.settings.time_zone();
        kept_copies(&all, Some(rule_for(vm, self.policy.settings.keep)), &zone)
    }

    /// Whether the point was imported or retrieved, and the target has it under its former id.
    fn has_original(&self, point: &Point) -> bool {
        let vms = [&point.vm, point.origin()].into_iter();
        let mut copies = vms.filter_map(|vm| self.copies.get(vm)).flatten();
        point.job == job_of(point.id)
            && copies.any(|(&id, copy)| {
                id != point.id && copy.taken_ms == point.taken_ms && self.is_intact(id)
            })
    }

    fn is_intact(&self, id: PointId) -> bool {
        self.target.copies_of(id).any(|(_, repository, _)| !repository.damaged.contains(&id))
    }
}

fn copies_by_vm<'t>(
    target: &'t Target,
    policy: &str,
) -> BTreeMap<&'t VmKey, BTreeMap<PointId, &'t OffsiteCopy>> {
    let mut by_vm: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    let all = target.repositories.values().flat_map(|repository| &repository.copies);
    for (id, copy) in all.filter(|(_, copy)| copy.counts_for(policy)) {
        by_vm.entry(&copy.vm).or_default().insert(*id, copy);
    }
    by_vm
}
