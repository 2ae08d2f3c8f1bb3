//! Joins the histories of two VMs on an operator's word, where nothing proves that they are one
//! workload: retention must never count the recovery points of one for another.

use std::collections::BTreeSet;

use outrider_proto::ids::{CleanupTaskId, VmKey};

use super::forget::{ORPHANS_REASON, kept};
use crate::jobs::cleanup::CleanupTask;
use crate::points::Point;
use crate::replay::OldRule;
use crate::workloads::evidence::Evidence;
use crate::{Outcome, Refusal, State};

impl State {
    /// Gives the recovery points of `from` to `heir`, and its place in its group. `from` goes off the
    /// list.
    pub(crate) fn inherit(
        &mut self,
        heir: &VmKey,
        from: &VmKey,
        evidence: Evidence,
        now: u64,
    ) -> Outcome {
        if self.is_clone_of(heir, from) {
            return self.accept_clone(heir, from, now);
        }
        if let Some(refusal) = self.cannot_inherit(heir, from, || self.keeps_its_history(from)) {
            return refusal.into();
        }
        // The reference points may have come along with the disks. A job binds one base, so its number
        // is free for one cleanup task.
        if let Some(base) = self.bases.remove(from) {
            let duty = CleanupTask::to_remove_base(CleanupTaskId(base.job.0), heir, base);
            self.cleanup_tasks.insert(duty.id, duty);
        }
        for duty in self.cleanup_tasks.values_mut().filter(|duty| duty.vm == *from) {
            duty.vm = heir.clone();
            duty.suspended_since_ms = None;
        }
        self.pass_history(from, heir, evidence, now);
        Outcome::Done
    }

    /// Like [`Self::inherit`], from a VM whose host does not answer, or that was left off when the
    /// heir was imported with its GUID.
    pub(crate) fn supersede_vm(
        &mut self,
        heir: &VmKey,
        from: &VmKey,
        is_silent: bool,
        now: u64,
    ) -> Outcome {
        let obstacle = || {
            let is_off = self.vms.get(from).is_some_and(|vm| !vm.state.is_running());
            if is_silent {
                None
            } else if heir.guid != from.guid {
                Some(kept(from, "a host has it; delete it before it passes on its history"))
            } else if is_off {
                self.at_work(from).map(|job| Refusal::Busy { vm: from.clone(), job })
            } else {
                Some(kept(from, "it runs; turn it off before it passes on its history"))
            }
        };
        if let Some(refusal) =
            self.cannot_inherit(heir, from, obstacle).or_else(|| self.failover_refusal(from))
        {
            return refusal.into();
        }

        self.pass_history_of_present(from, heir, Evidence::Operator, !is_silent, now);
        Outcome::Done
    }

    /// Includes deleted points, which can come back.
    pub(crate) fn edit_points(&mut self, vm: &VmKey, edit: impl Fn(&mut Point)) {
        self.points.edit(vm, &edit);
        let deleted = self.retention.deleted.iter().filter(|(_, it)| it.point.vm == *vm);
        for id in deleted.map(|(id, _)| *id).collect::<Vec<_>>() {
            if let Some(mut deleted) = self.retention.deleted.remove(&id) {
                edit(&mut deleted.point);
                self.retention.deleted.insert(id, deleted);
            }
        }
    }

    /// `obstacle` tells why `from` cannot give its history up.
    fn cannot_inherit(
        &self,
        heir: &VmKey,
        from: &VmKey,
        obstacle: impl FnOnce() -> Option<Refusal>,
    ) -> Option<Refusal> {
        let refused = |why: &str| Some(Refusal::NotHeir { vm: heir.clone(), why: why.to_owned() });
        let Some(new) = self.vms.get(heir) else { return Some(Refusal::UnknownVm(heir.clone())) };
        let old = self.vms.get(from);
        let last = self.history(from).pop();
        if old.is_none() && last.is_none() {
            return Some(Refusal::UnknownVm(from.clone()));
        }
        if heir == from || heir.role != from.role {
            return refused("name two VMs, and not the two sides of a replication");
        }
        let takes_evidence = !self.replays(OldRule::HistoriesFollowNames);
        let is_twin = takes_evidence && new.duplicate && heir.guid == from.guid;
        let is_followed = new.host.is_some() && !new.duplicate;
        if new.gone_since_ms.is_some() || !(is_followed || is_twin) || new.is_clone {
            return refused(
                "only a VM that a host has, and that has an identity of its own, can continue a history",
            );
        }
        if let Some(refusal) = obstacle() {
            return Some(refusal);
        }
        if takes_evidence && self.are_related(heir, from) {
            return None;
        }
        let had_its_name = old.is_some_and(|old| old.name == new.name)
            || last.is_some_and(|last| last.vm_name == new.name);
        let replaced_it = || self.successor(from).is_some_and(|successor| successor == *heir);
        let was_it = self.workloads.current(heir) == from;
        if heir.guid != from.guid && !was_it && !had_its_name && !replaced_it() {
            return refused(
                "the two VMs have neither their id nor their name in common, so their recovery points are kept apart",
            );
        }
        None
    }

    /// Why a VM is not ready to leave the list.
    fn keeps_its_history(&self, key: &VmKey) -> Option<Refusal> {
        let has_checkpoint =
            self.cleanup_tasks.values().any(|task| task.vm == *key && !task.removes_base());

        let refusal = self.vms.get(key).and_then(|_| self.stays_on_the_list(key));
        refusal.or_else(|| has_checkpoint.then(|| kept(key, ORPHANS_REASON)))
    }

    /// Whether two VMs have ever had a GUID or a name in common, or one was restored from the other.
    /// This proves nothing, but an operator who joins others has probably mistyped.
    fn are_related(&self, heir: &VmKey, from: &VmKey) -> bool {
        let guids = |key: &VmKey| {
            BTreeSet::from_iter(self.workloads.instances(key).iter().map(|instance| instance.guid))
        };
        let names = |key: &VmKey| {
            let earlier = self.points.of(key).map(|point| &point.vm_name);
            let present = self.vms.get(key).map(|vm| &vm.name);
            BTreeSet::from_iter(earlier.chain(present).map(|name| name.to_lowercase()))
        };

        !guids(heir).is_disjoint(&guids(from))
            || !names(heir).is_disjoint(&names(from))
            || self.was_restored_from(heir, from)
            || self.was_restored_from(from, heir)
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::PointId;

    use super::*;
    use crate::testing::{World, sighting};
    use crate::{Change, Refusal};

    fn back_up(w: &mut World, vm: &VmKey, host: &str) -> PointId {
        let (job, epoch) = w.leased(vm, host);
        let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("it commits") };
        w.bind(job, epoch, point);
        w.finish(job, epoch, true, None);
        w.apply(Change::SourcesClosed { job, epoch });
        point
    }

    fn there(w: &mut World, vm: &VmKey, name: &str, host: &str) {
        w.apply(Change::VmSeen(Box::new(sighting(vm, name))));
        w.place(vm, host);
    }

    #[test]
    fn a_vm_in_another_cluster_continues_its_history_on_an_operators_word_only() {
        let mut w = World::new();
        w.attach("far", "other");
        let old = w.vm(1, "hv1");
        let new = VmKey { realm: "other".into(), ..old.clone() };
        let id = w.group_with("nightly", &old);
        let before = [back_up(&mut w, &old, "hv1"), back_up(&mut w, &old, "hv1")];
        there(&mut w, &new, "vm1", "far");
        let inherit = Change::InheritVm { vm: new.clone(), from: old.clone() };
        let refused = w.apply(inherit.clone());
        assert!(matches!(refused, Outcome::Refused(Refusal::VmNotGone { .. })), "{refused:?}");
        w.apply(Change::VmGone { vm: old.clone() });
        let after = back_up(&mut w, &new, "far");
        assert_eq!(w.state.history(&new).len(), 1, "nothing is joined by itself");
        assert_eq!(w.apply(inherit), Outcome::Done);

        let history = w.state.history(&new);
        let ids: Vec<PointId> = history.iter().map(|point| point.id).collect();
        assert_eq!(ids, [before[0], before[1], after]);
        assert_eq!((history[0].origin(), history[2].origin()), (&old, &new));
        assert!(!w.state.vms.contains_key(&old) && w.state.history(&old).is_empty());
        assert_eq!(w.state.members(id), std::slice::from_ref(&new));
        assert_eq!(w.state.bases[&new].binding.point, after, "its own base stays");
        assert!(w.state.owes_only_bases(&new), "the old reference point may have come along");
        let json = serde_json::to_vec(&w.state).expect("serialises");
        let back: State = serde_json::from_slice(&json).expect("reads back");
        assert_eq!(back.history(&new).len(), 3, "also from a snapshot");
    }

    #[test]
    fn strangers_and_vms_that_are_at_work_do_not_inherit() {
        let mut w = World::new();
        let (old, other, namesake) = (w.vm(1, "hv1"), w.vm(2, "hv1"), w.vm(3, "hv1"));
        there(&mut w, &namesake, "vm1", "hv1");
        let point = back_up(&mut w, &old, "hv1");
        let inherit = |w: &mut World, vm: &VmKey, from: &VmKey| {
            w.apply(Change::InheritVm { vm: vm.clone(), from: from.clone() })
        };
        let pending = w.backup(&old).expect("created");
        w.apply(Change::VmGone { vm: old.clone() });
        let busy = inherit(&mut w, &namesake, &old);
        assert!(matches!(busy, Outcome::Refused(Refusal::VmNotGone { .. })), "{busy:?}");
        w.apply(Change::Cancel { job: pending, by: "op".into() });
        for (vm, from) in [(&other, &old), (&old, &old), (&old, &other)] {
            let outcome = inherit(&mut w, vm, from);
            assert!(matches!(outcome, Outcome::Refused(_)), "{vm} from {from}: {outcome:?}");
        }
        assert_eq!(w.state.points.get(&point).map(|point| &point.vm), Some(&old));
        assert_eq!(inherit(&mut w, &namesake, &old), Outcome::Done, "it was rebuilt by name");
        assert_eq!(w.state.points.get(&point).map(|point| &point.vm), Some(&namesake));
    }
}
