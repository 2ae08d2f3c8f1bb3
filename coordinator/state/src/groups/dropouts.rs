//! VMs that leave a protection group without an edit of any group: they were renamed, relabelled or
//! moved, and no longer match its patterns.

use outrider_proto::ids::{GroupId, VmKey};

use super::roster::MembershipIndex;
use super::{Group, Outcome, State};
use crate::parts::Handover;
use crate::parts::rules::pass_on;

impl State {
    /// Applies a change that a host reported about a VM, and records whether it cost the VM its
    /// backups.
    pub(crate) fn noting_dropout(
        &mut self,
        key: &VmKey,
        now: u64,
        change: impl FnOnce(&mut Self) -> Outcome,
    ) -> Outcome {
        let old = self.vms.get(key).filter(|vm| vm.host.is_some()).cloned();
        let outcome = change(self);
        self.settle_group(key);
        let (Some(old), Some(new)) = (old, self.vms.get(key)) else { return outcome };
        if (&old.name, &old.traits, &old.host) == (&new.name, &new.traits, &new.host) {
            return outcome;
        }
        let roster = MembershipIndex::of(self);
        let left = roster
            .group_of(key, &old)
            .filter(|former| !is_covered(key, *former, roster.group_of(key, new)));
        if let Some(group) = left.map(|(id, _)| id).and_then(|id| self.groups.get_mut(&id)) {
            group.dropouts.insert(key.clone(), now);
        }
        self.prune_dropouts();
        outcome
    }

    /// A failover or a restore does not bring a workload back into its group, so the instance that
    /// takes its place has dropped out, too.
    pub(crate) fn pass_on_dropout(&mut self, handover: Handover<'_>) {
        for group in self.groups.values_mut() {
            pass_on::copied(&mut group.dropouts, handover);
        }
    }

    /// The VMs that dropped out and have found no other group that backs them up, each with its
    /// former group and the time at which it left.
    pub fn dropouts(&self) -> Vec<(&VmKey, (GroupId, &Group), u64)> {
        if self.groups.values().all(|group| group.dropouts.is_empty()) {
            return Vec::new();
        }
        let roster = MembershipIndex::of(self);
        let all = self.groups.iter().flat_map(|(id, group)| {
            group.dropouts.iter().map(move |(key, at_ms)| (key, (*id, group), *at_ms))
        });
        all.filter(|(key, former, _)| {
            let vm = self.vms.get(*key);
            vm.is_some_and(|vm| !is_covered(key, *former, roster.group_of(key, vm)))
        })
        .collect()
    }

    /// Drops the records of VMs that are backed up again or were forgotten, so that a later edit
    /// that excludes one on purpose raises no alarm.
    pub(crate) fn prune_dropouts(&mut self) {
        let open = self.dropouts().into_iter().map(|(key, (id, _), at)| (id, key.clone(), at));
        let open: Vec<_> = open.collect();
        self.groups.values_mut().for_each(|group| group.dropouts.clear());
        for (id, key, at_ms) in open {
            if let Some(group) = self.groups.get_mut(&id) {
                group.dropouts.insert(key, at_ms);
            }
        }
    }
}

/// Whether the VM's present group is a substitute for its former one: it has a schedule if that one
/// had, or an operator put the VM there.
fn is_covered(key: &VmKey, former: (GroupId, &Group), present: Option<(GroupId, &Group)>) -> bool {
    present.is_some_and(|(id, group)| {
        id == former.0
            || group.policy.every_ms > 0
            || former.1.policy.every_ms == 0
            || group.vms.contains(key)
    })
}
