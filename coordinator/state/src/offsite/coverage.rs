//! Which VMs are no longer copied to a target, now or after a change.

use std::collections::BTreeSet;

use outrider_proto::ids::{GroupId, TargetId, VmKey};

use super::history::CopyExpectation;
use super::{CopyPolicy, Target};
use crate::State;
use crate::groups::roster::MembershipIndex;
use crate::inventory::vms::Vm;

/// A VM that no policy copies to a target any more. The target may have been removed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoppedCopy {
    pub vm_name: String,
    pub vm: VmKey,
    pub target_name: String,
    pub target: TargetId,
}

/// Which targets the VMs are copied to.
struct Coverage<'s> {
    state: &'s State,
    roster: MembershipIndex<'s>,
    policies: BTreeSet<(TargetId, GroupId)>,
}

impl State {
    /// The VMs that have had copies on a target and get no more, unless an operator has confirmed that.
    pub fn stopped_copies(&self) -> BTreeSet<StoppedCopy> {
        let mut stopped = BTreeSet::new();
        if self.offsite.histories.is_empty() {
            return stopped;
        }
        let coverage = Coverage::of(self);
        for (id, history) in &self.offsite.histories {
            let expected = history.vms.iter().filter(|(_, e)| **e == CopyExpectation::Expected);
            stopped.extend(expected.filter_map(|(vm, _)| coverage.lacks(vm, *id, &history.name)));
        }
        stopped
    }

    /// The copies that stop when this state changes into `after`, also of VMs that have none yet.
    pub fn copies_stopped_by(&self, after: &Self) -> BTreeSet<StoppedCopy> {
        let mut stopped = &after.stopped_copies() - &self.stopped_copies();
        let (old, new) = (Coverage::of(self), Coverage::of(after));
        for (id, target) in &self.offsite.targets {
            let copied = self.vms.keys().filter(|vm| old.covers(vm, *id));
            stopped.extend(copied.filter_map(|vm| new.lacks(vm, *id, &target.settings.name)));
        }
        stopped
    }

    /// The names of the targets that `old` is copied to, and a VM that takes its place would not be.
    pub fn targets_lost_by_replacing(&self, old: &VmKey, key: &VmKey, vm: &Vm) -> Vec<&str> {
        if self.offsite.targets.is_empty() {
            return Vec::new();
        }
        let coverage = Coverage::of(self);
        let lost =
            self.offsite.targets.iter().filter(|(id, _)| {
                coverage.covers(old, **id) && !coverage.would_cover(key, vm, **id)
            });
        lost.map(|(_, target)| target.settings.name.as_str()).collect()
    }

    /// The names of a target's policies whose group was deleted.
    pub fn orphaned_policies<'t>(&self, target: &'t Target) -> Vec<&'t String> {
        let is_orphaned =
            |p: &CopyPolicy| p.settings.group.is_some_and(|id| !self.groups.contains_key(&id));
        target.policies.iter().filter(|(_, p)| is_orphaned(p)).map(|(name, _)| name).collect()
    }
}

impl<'s> Coverage<'s> {
    fn of(state: &'s State) -> Self {
        let policies = state.offsite.targets.iter().flat_map(|(id, target)| {
            target.policies.values().filter_map(|policy| Some((*id, policy.settings.group?)))
        });
        Self { state, roster: MembershipIndex::of(state), policies: policies.collect() }
    }

    fn covers(&self, key: &VmKey, target: TargetId) -> bool {
        self.state.vms.get(key).is_some_and(|vm| self.would_cover(key, vm, target))
    }

    fn would_cover(&self, key: &VmKey, vm: &Vm, target: TargetId) -> bool {
        let group = self.roster.group_of(key, vm);
        group.is_some_and(|(group, _)| self.policies.contains(&(target, group)))
    }

    /// A VM that is gone has nothing more to copy.
    fn lacks(&self, key: &VmKey, target: TargetId, name: &str) -> Option<StoppedCopy> {
        let vm = self.state.vms.get(key)?;
        let exists = vm.gone_since_ms.is_none() || self.state.is_off(vm);
        (exists && !key.is_log() && !self.covers(key, target)).then(|| StoppedCopy {
            vm_name: vm.name.clone(),
            vm: key.clone(),
            target_name: name.to_owned(),
            target,
        })
    }
}
