//! The part of the state that concerns some protection groups.

use std::collections::{BTreeSet, HashSet};

use outrider_proto::ids::{GroupId, VmKey};

use crate::State;
use crate::groups::roster::MembershipIndex;
use crate::points::verification::Verifications;

impl State {
    /// A state with these groups and their VMs only, to answer users who may see no others. It is
    /// for reading: never apply a change to it.
    ///
    /// A part of the state that is not listed here stays empty, so a new one reveals nothing.
    pub fn excerpt(&self, groups: &BTreeSet<GroupId>) -> Self {
        let roster = MembershipIndex::of(self);
        let members = self.vms.iter().filter(|(key, vm)| {
            roster.group_of(key, vm).is_some_and(|(group, _)| groups.contains(&group))
        });
        let members: Vec<_> = members.collect();
        let keys: HashSet<&VmKey> = members.iter().map(|(key, _)| *key).collect();
        let groups = groups.iter().filter_map(|id| Some((*id, self.groups.get(id)?.clone())));
        let duties = self.cleanup_tasks.iter().filter(|(_, duty)| keys.contains(&duty.vm));
        let mut excerpt = Self {
            groups: groups.collect(),
            cleanup_tasks: duties.map(|(id, duty)| (*id, duty.clone())).collect(),
            jobs: self.jobs.only(|vm| keys.contains(vm)),
            job_log: self.job_log.only(|vm| keys.contains(vm)),
            points: self.points.only(keys.iter().copied()),
            moves: self.moves.only(|vm| keys.contains(vm)),
            // These name no VM.
            members: self.members.clone(),
            hosts: self.hosts.clone(),
            storage: self.storage.clone(),
            damage: self.damage.clone(),
            // These are consulted only for the points above.
            keys: self.keys.clone(),
            incidents: self.incidents.clone(),
            offsite: self.offsite.clone(),
            verifications: Verifications {
                points: self.verifications.points.clone(),
                ..Verifications::default()
            },
            ..Self::default()
        };
        let targets = excerpt.offsite.targets.values_mut();
        for repository in targets.flat_map(|target| target.repositories.values_mut()) {
            let own = repository.copies.iter().filter(|(_, copy)| keys.contains(&copy.vm));
            repository.copies = own.map(|(point, copy)| (*point, copy.clone())).collect();
        }
        excerpt.retention.rules.clone_from(&self.retention.rules);
        excerpt.comparisons.marked = self.comparisons.marked.clone();
        excerpt.changes.unusual.clone_from(&self.changes.unusual);
        excerpt.guardians.confirmed.clone_from(&self.guardians.confirmed);
        for (key, vm) in members {
            excerpt.vms.insert(key.clone(), vm.clone());
            excerpt
                .exclusions
                .extend(self.exclusions.get(key).map(|disks| (key.clone(), disks.clone())));
            let guardians = self.guardians.vms.get(key);
            excerpt.guardians.vms.extend(guardians.map(|report| (key.clone(), report.clone())));
            let history = self.changes.histories.get(key);
            excerpt.changes.histories.extend(history.map(|one| (key.clone(), one.clone())));
            let compared = self.comparisons.in_full.get(key);
            excerpt.comparisons.in_full.extend(compared.map(|ms| (key.clone(), *ms)));
            excerpt.bases.extend(self.bases.get(key).map(|base| (key.clone(), base.clone())));
            excerpt
                .test_restores
                .extend(self.test_restores.get(key).map(|proof| (key.clone(), proof.clone())));
            excerpt
                .statistics
                .extend(self.statistics.get(key).map(|sums| (key.clone(), sums.clone())));
        }
        excerpt
    }
}
