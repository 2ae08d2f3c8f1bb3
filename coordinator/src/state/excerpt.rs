//! The part of the state that concerns some protection groups.

use std::collections::{BTreeSet, HashSet};

use outrider_proto::ids::{GroupId, VmKey};

use super::State;
use super::groups::roster::Roster;
use super::verified::Verified;

impl State {
    /// A state with these groups and their VMs only, to answer people who may see no others. It is
    /// for reading: never apply a change to it.
    ///
    /// A part of the state that is not listed here stays empty, so a new one reveals nothing.
    pub(crate) fn excerpt(&self, groups: &BTreeSet<GroupId>) -> Self {
        let roster = Roster::of(self);
        let members = self.vms.iter().filter(|(key, vm)| {
            roster.group_of(key, vm).is_some_and(|(group, _)| groups.contains(&group))
        });
        let members: Vec<_> = members.collect();
        let keys: HashSet<&VmKey> = members.iter().map(|(key, _)| *key).collect();
        let groups = groups.iter().filter_map(|id| Some((*id, self.groups.get(id)?.clone())));
        let duties = self.duties.iter().filter(|(_, duty)| keys.contains(&duty.vm));
        let mut excerpt = Self {
            groups: groups.collect(),
            duties: duties.map(|(id, duty)| (*id, duty.clone())).collect(),
            jobs: self.jobs.only(|vm| keys.contains(vm)),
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
            verified: Verified { points: self.verified.points.clone(), ..Verified::default() },
            ..Self::default()
        };
        excerpt.comparisons.marked = self.comparisons.marked.clone();
        for (key, vm) in members {
            excerpt.vms.insert(key.clone(), vm.clone());
            let compared = self.comparisons.in_full.get(key);
            excerpt.comparisons.in_full.extend(compared.map(|ms| (key.clone(), *ms)));
            excerpt.bases.extend(self.bases.get(key).map(|base| (key.clone(), base.clone())));
            excerpt.proofs.extend(self.proofs.get(key).map(|proof| (key.clone(), proof.clone())));
            excerpt.tallies.extend(self.tallies.get(key).map(|sums| (key.clone(), sums.clone())));
        }
        excerpt
    }
}

#[cfg(test)]
mod tests {
    use crate::raft::levels;
    use crate::schedule::protection::Overview;
    use crate::state::Change;
    use crate::state::proofs::tests::backed_up;
    use crate::state::tests::World;

    #[test]
    fn an_excerpt_judges_its_vms_like_the_whole_and_has_no_trace_of_others() {
        let mut w = World::new();
        w.apply(Change::RaiseLevel { level: levels::LEVEL });
        let ((own, _), (other, _)) = (backed_up(&mut w, 1, "hv1"), backed_up(&mut w, 2, "hv1"));
        let mine = w.group_with("mine", &own);
        w.group_with("theirs", &other);
        for vm in [&own, &other] {
            w.place(vm, "hv2");
            let (failed, epoch) = w.leased(vm, "hv2");
            w.finish(failed, epoch, true, None);
            let (running, epoch) = w.leased(vm, "hv2");
            w.duty(running, epoch, "checkpoint");
        }
        let excerpt = w.state.excerpt(&[mine].into());
        let judged = |state| Overview::of(state, w.now).vms.remove(&own);
        assert_eq!(judged(&excerpt), judged(&w.state));
        let jobs = (excerpt.jobs.iter().count(), excerpt.jobs.unfinished().count());
        assert_eq!((jobs, excerpt.points.len(), excerpt.moves.latest().count()), ((3, 1), 1, 1));
        let text = serde_json::to_string(&excerpt).expect("JSON");
        for trace in ["vm2", "theirs", &other.guid.to_string()] {
            assert!(!text.contains(trace), "{trace}: {text}");
        }
    }
}
