use std::collections::BTreeSet;

use outrider_proto::ids::{ChunkId, TargetId, VmGuid};
use outrider_proto::model::OmittedDisk;
use outrider_proto::rpc::StandbyPhase;

use super::*;
use crate::facts::DiskInfo;
use crate::jobs::{Continuation, Restore, RestorePurpose};
use crate::offsite::TargetSettings;
use crate::points::CommitProposal;
use crate::points::unusual_change::{ChangeAssessment, ChangeHistory, ChangeRise};
use crate::retention::RetentionChange;
use crate::standby::{StandbyChange, StandbyJob, StandbyReport, StandbyWork};
use crate::testing::{World, add_target, attempt, key, sighting, store_copy};
use crate::{Change, Outcome};

/// The VM `vm1` with a standby, and a target that gets a copy of each point.
struct Sites {
    world: World,
    original: VmKey,
    /// The instance that runs.
    vm: VmKey,
    target: TargetId,
}

impl Sites {
    fn new(level: u32) -> Self {
        let mut world = World::at_level(level);
        world.attach("dr1", "dr");
        let vm = world.vm(1, "hv1");
        let target = add_target(&mut world, TargetSettings::default());
        let add = StandbyChange::Add { vm: vm.clone(), host: "dr1".into() };
        world.apply(Change::Standby(add.into()));
        Self { world, original: vm.clone(), vm, target }
    }

    fn commit(&mut self, change: Option<ChangeAssessment>) -> PointId {
        let host = self.world.state.vms[&self.vm].host.clone().expect("placed");
        let (job, epoch) = self.world.leased(&self.vm, &host);
        let proposal = CommitProposal { change, ..self.world.proposal(job, epoch) };
        let Outcome::Committed(id) = self.world.apply(Change::Commit(proposal.into())) else {
            panic!("it commits")
        };
        self.world.finish(job, epoch, true, None);
        store_copy(&mut self.world, self.target, id);
        id
    }

    fn back_up(&mut self) -> PointId {
        self.commit(None)
    }

    /// A backup whose assessment finds an unusual change since `after`.
    fn back_up_encrypted(&mut self, after: PointId) -> PointId {
        let rise = Some(ChangeRise { after, clean_until: None, first_day: 0, excess_bytes: 2 });
        let history = ChangeHistory { rise, ..ChangeHistory::default() };
        self.commit(Some(ChangeAssessment {
            history,
            passed_limit_bytes: Some(1),
            compare_with: None,
        }))
    }

    fn write_disks(&mut self, work: Work, restored_vm: Option<VmKey>) {
        let job = self.world.create(&self.original, work).expect("created");
        let report =
            AttemptReport { data_safe: true, host_clean: true, restored_vm, ..Default::default() };
        attempt(&mut self.world, job, report, None);
    }

    fn restore(&mut self, point: PointId) {
        let mut restore = Restore::copy(point, ChunkId([3; 32]), "hv1".into(), "vm1".into());
        (restore.options.overwrite, restore.options.keep_guid) = (true, true);
        self.write_disks(Work::Restore(restore.into()), Some(self.vm.clone()));
    }

    fn report_standby(&mut self, phase: StandbyPhase, point: PointId) {
        let report = StandbyReport {
            revision: self.world.now,
            phase: phase.into(),
            point_id: point.to_string(),
            taken_unix_ms: self.point(point).taken_ms,
            guid: self.vm.guid.to_string(),
            ..StandbyReport::default()
        };
        let change =
            StandbyChange::Report { vm: self.original.clone(), host: "dr1".into(), report };
        self.world.apply(Change::Standby(change.into()));
    }

    fn fail_over(&mut self, point: PointId) {
        self.vm = VmKey { realm: "dr".into(), guid: VmGuid::random(), ..key(0) };
        self.report_standby(StandbyPhase::FailedOver, point);
        self.world.apply(Change::VmSeen(sighting(&self.vm, "vm1").into()));
        self.world.place(&self.vm, "dr1");
    }

    /// The standby's points go on in the history when the failover ends.
    fn keep_standbys_history(&mut self) {
        let standby = &mut self.world.state.standbys.vms[&self.original];
        standby.failover.as_mut().expect("failed over").is_restored = true;
    }

    fn end_failover(&mut self, point: PointId) {
        self.report_standby(StandbyPhase::Ready, point);
        self.vm = self.original.clone();
    }

    fn fail_back(&mut self, point: PointId) {
        let work = StandbyWork { point_id: point.to_string(), ..StandbyWork::default() };
        let job = StandbyJob { host: "hv1".into(), step: Step::WriteBack, work };
        self.write_disks(Work::Standby(job.into()), None);
        self.keep_standbys_history();
        self.end_failover(point);
    }

    fn remove(&mut self, point: PointId) {
        self.world
            .apply(Change::Retention(RetentionChange::Removed { points: vec![point] }.into()));
    }

    /// Clears a change, and checks that this marks what its preview has named.
    fn clear(&mut self) -> BTreeSet<PointId> {
        let suspects = |sites: &Self| -> BTreeSet<PointId> {
            sites.world.state.offsite.suspects.keys().copied().collect()
        };
        let announced = self.world.state.clearance(&self.vm, false).marked;
        let expected = &suspects(self) | &announced;

        self.world.apply(Change::ClearUnusualChange { vm: self.vm.clone(), expected: false });
        assert_eq!(suspects(self), expected);
        announced
    }

    fn point(&self, id: PointId) -> &Point {
        self.world.state.points.get(&id).expect("listed")
    }

    fn parent(&self, id: PointId) -> Option<PointId> {
        self.point(id).ancestry.as_ref().expect("recorded").parent
    }

    fn last_clean_before(&self, id: PointId) -> Option<PointId> {
        self.world.state.change_before(self.point(id)).map(|(held, _)| held.id)
    }
}

#[test]
fn a_point_names_the_previous_backup_or_the_point_that_its_disks_came_from() {
    let mut sites = Sites::new(crate::levels::LEVEL);
    let [first, second] = [sites.back_up(), sites.back_up()];
    sites.restore(first);
    let restored = sites.back_up();
    sites.fail_over(restored);
    let of_standby = sites.back_up();
    sites.fail_back(of_standby);
    let returned = sites.back_up();

    let parents = [first, second, restored, of_standby, returned].map(|id| sites.parent(id));
    assert_eq!(parents, [None, Some(first), Some(first), Some(restored), Some(of_standby)]);

    sites.remove(restored);
    sites.remove(of_standby);
    let ancestry = sites.point(returned).ancestry.as_ref().expect("recorded");
    assert_eq!([first, second].map(|id| ancestry.excludes(sites.point(id))), [false, true]);
}

#[test]
fn clearing_after_a_failback_marks_the_encrypted_points_and_not_those_of_the_standby() {
    let mut sites = Sites::new(crate::levels::LEVEL);
    let clean = sites.back_up();
    let only_copied = sites.back_up_encrypted(clean);
    let encrypted = sites.back_up();
    sites.remove(only_copied);
    sites.fail_over(clean);
    let work = sites.back_up();
    sites.fail_back(work);

    assert_eq!([encrypted, work].map(|id| sites.last_clean_before(id)), [Some(clean), None]);
    assert_eq!(sites.clear(), [only_copied, encrypted].into());
    assert_eq!(sites.world.state.latest(&sites.vm).map(|point| point.id), Some(work));
}

#[test]
fn clearing_spares_the_changed_points_that_the_vm_continues() {
    let mut sites = Sites::new(crate::levels::LEVEL);
    let clean = sites.back_up();
    let chosen = sites.back_up_encrypted(clean);
    let discarded = sites.back_up();
    assert_eq!(sites.world.state.clearance(&sites.vm, false).marked, [].into());

    sites.restore(chosen);
    sites.back_up();
    assert_eq!(sites.clear(), [discarded].into());
}

#[test]
fn each_attack_holds_its_own_clean_point_and_is_cleared_by_itself() {
    let mut sites = Sites::new(crate::levels::LEVEL);
    let clean = sites.back_up();
    let first_attack = sites.back_up_encrypted(clean);
    sites.restore(clean);
    let work = sites.back_up();
    let second_attack = sites.back_up_encrypted(work);

    let state = &sites.world.state;
    assert!(state.hold_of(&clean).is_some() && state.hold_of(&work).is_some());
    assert_eq!(state.unusual_change_of(&sites.vm).map(|(held, _)| held.id), Some(work));
    assert_eq!(state.clearance(&sites.vm, true).released, [work]);
    assert_eq!(state.clearance(&sites.vm, false).still_held, Some(work));

    assert_eq!(sites.clear(), [first_attack].into());
    assert!(sites.world.state.hold_of(&work).is_some());
    sites.restore(work);
    assert_eq!(sites.clear(), [second_attack].into());
}

#[test]
fn a_point_and_a_copy_of_an_earlier_attack_never_stand_in_for_a_clean_point() {
    let mut sites = Sites::new(crate::levels::LEVEL);
    let clean = sites.back_up();
    sites.back_up_encrypted(clean);
    sites.restore(clean);
    let work = sites.back_up();
    sites.back_up_encrypted(work);
    sites.world.apply(Change::Damage { node: "s1".into(), points: vec![(work, 1)] });

    let state = &sites.world.state;
    assert_eq!(state.last_intact(sites.point(work)).id, clean);
    let mut repository = state.offsite.targets[&sites.target].repositories[""].clone();
    repository.copies.remove(&work);
    assert_eq!(Vec::from_iter(state.last_clean_copies(&repository).into_keys()), [clean]);
}

#[test]
fn a_rejected_point_of_the_standby_never_joins_the_history() {
    let mut sites = Sites::new(crate::levels::LEVEL);
    let shared = sites.back_up();
    sites.fail_over(shared);
    let [chosen, rejected] = [sites.back_up(), sites.back_up()];
    sites.keep_standbys_history();
    sites.fail_over(chosen);
    assert_eq!(sites.point(rejected).vm_name, "vm1 (standby)");

    sites.end_failover(chosen);
    let history = sites.world.state.history(&sites.vm);
    assert_eq!(Vec::from_iter(history.iter().map(|point| point.id)), [shared]);
    for id in [chosen, rejected] {
        // As if it returned from its root record or from a copy.
        let mut returned = sites.point(id).clone();
        returned.pass_to(&sites.original);
        sites.world.state.workloads.place_point(&mut returned);
        assert_eq!((&returned.vm, &*returned.vm_name), (&sites.point(id).vm, "vm1 (standby)"));
    }
}

#[test]
fn backups_that_an_old_state_has_missed_continue_their_branch() {
    let mut sites = Sites::new(crate::levels::LEVEL);
    let clean = sites.back_up();
    let encrypted = sites.back_up_encrypted(clean);
    sites.restore(clean);
    let old_state = serde_json::to_vec(&sites.world.state).expect("written");
    let work = sites.back_up();

    let from_root = Point { ancestry: None, number: 0, ..sites.point(work).clone() };
    let state = &mut sites.world.state;
    *state = serde_json::from_slice(&old_state).expect("read");
    state.recover(1, 0, sites.world.now);
    state.take_in(from_root);
    assert_eq!(sites.parent(work), Some(clean));
    assert_eq!(sites.clear(), [encrypted].into());
}

#[test]
fn a_change_from_before_an_upgrade_is_judged_as_it_was() {
    let mut sites = Sites::new(11);
    let clean = sites.back_up();
    let encrypted = sites.back_up_encrypted(clean);
    assert!(sites.point(encrypted).ancestry.is_none() && sites.world.state.disk_sources.is_empty());

    sites.world.apply(Change::RaiseLevel { level: 12 });
    let later = sites.back_up();
    assert_eq!(sites.parent(later), Some(encrypted));
    assert_eq!(sites.last_clean_before(later), Some(clean));

    sites.restore(clean);
    let vm = &mut sites.world.state.vms[&sites.vm];
    vm.incarnation = vm.incarnation.next();
    sites.back_up();
    assert_eq!(sites.clear(), [encrypted, later].into());
}

/// The ids that the name of the VM means, or that its refusal names: the earlier one first.
fn choice(sites: &Sites, before_ms: u64) -> Result<PointId, [PointId; 2]> {
    let choice = sites.world.state.choose_point(&sites.original, before_ms).expect("it has points");
    let named = choice.beyond_doubt().map(|point| point.id);

    named.map_err(|doubt| [doubt.earlier.expect("a better point").id, doubt.newest.id])
}

#[test]
fn a_name_means_no_point_that_a_restore_has_discarded() {
    let mut sites = Sites::new(crate::levels::LEVEL);
    let [first, second, third] = [(); 3].map(|()| sites.back_up());
    let before_restore_ms = sites.world.now + 1;

    sites.restore(first);
    assert_eq!(choice(&sites, u64::MAX), Ok(first));
    assert_eq!(choice(&sites, sites.world.now + 1), Ok(first));
    assert_eq!(choice(&sites, before_restore_ms), Ok(third), "that undoes the restore");

    sites.restore(second);
    assert_eq!(choice(&sites, u64::MAX), Ok(second));

    let next = sites.back_up();
    assert_eq!(choice(&sites, u64::MAX), Ok(next));
}

#[test]
fn a_name_means_no_point_after_an_unusual_change_until_that_is_undone_or_expected() {
    for is_false_alarm in [false, true] {
        let mut sites = Sites::new(crate::levels::LEVEL);
        let clean = sites.back_up();
        sites.back_up_encrypted(clean);
        let newest = sites.back_up();
        for before_ms in [u64::MAX, sites.world.now + 1] {
            assert_eq!(choice(&sites, before_ms), Err([clean, newest]));
        }

        if is_false_alarm {
            sites.world.state.clear_unusual_change(&sites.original, true, 0);
        } else {
            sites.restore(clean);
        }
        assert_eq!(choice(&sites, u64::MAX), Ok(if is_false_alarm { newest } else { clean }));
    }
}

#[test]
fn a_name_means_no_point_that_lacks_a_disk_of_an_earlier_one() {
    let mut sites = Sites::new(crate::levels::LEVEL);
    let back_up_without = |sites: &mut Sites, missing_slots: &[&str]| {
        let (job, epoch) = sites.world.leased(&sites.vm, "hv1");
        let mut proposal = sites.world.proposal(job, epoch);
        let slots = ["system", "data"].into_iter().filter(|slot| !missing_slots.contains(slot));
        let disk = |slot: &str| DiskInfo { id: slot.into(), size_bytes: 1, slot: slot.into() };
        let omitted = |slot: &&str| OmittedDisk {
            slot: (*slot).into(),
            path: String::new(),
            message: "it is busy".into(),
        };
        proposal.disks = slots.map(disk).collect();
        proposal.omitted = missing_slots.iter().map(omitted).collect();

        let outcome = sites.world.apply(Change::Commit(proposal.into()));
        let Outcome::Committed(id) = outcome else { panic!("{outcome:?}") };
        sites.world.finish(job, epoch, true, None);
        id
    };

    let complete = back_up_without(&mut sites, &["pass-through"]);
    assert_eq!(choice(&sites, u64::MAX), Ok(complete), "no point has that disk");

    let partial = back_up_without(&mut sites, &["pass-through", "data"]);
    assert_eq!(choice(&sites, u64::MAX), Err([complete, partial]));

    // Its VM no longer has any disk.
    let detached = sites.back_up();
    assert_eq!(choice(&sites, u64::MAX), Err([partial, detached]));
    sites.world.state.retention.holds.clear();
    assert_eq!(choice(&sites, u64::MAX), Ok(detached));
}

#[test]
fn a_copy_with_the_key_of_its_original_discards_none_of_its_points() {
    let mut sites = Sites::new(crate::levels::LEVEL);
    let [first, second] = [(); 2].map(|()| sites.back_up());

    let mut copy = Restore::copy(first, ChunkId([3; 32]), "hv1".into(), "twin".into());
    copy.options.keep_guid = true;
    copy.options.purpose = Some(RestorePurpose::Copy);
    copy.options.continues = Continuation::Nothing;
    sites.write_disks(Work::Restore(copy.into()), Some(sites.vm.clone()));

    assert_eq!(choice(&sites, u64::MAX), Ok(second));
}
