//! What passes a history on, and what that must not expire.

use std::collections::BTreeSet;

use outrider_proto::ids::{ChunkId, GroupId, JobId, LeaseEpoch, PointId, TargetId, VmKey};
use outrider_settings::retention::RetentionRule;

use crate::inventory::vms::VmReport;
use crate::jobs::{AttemptReport, Continuation, Restore, RestoreKind, Work};
use crate::offsite::{CopyPolicySettings, TargetChange, TargetSettings};
use crate::retention::RetentionChange;
use crate::testing::{World, add_target, key, sighting, store_copy};
use crate::{Change, Outcome, levels};

/// The VM `web` with three points and their copies, in a group that keeps three of each.
struct Site {
    world: World,
    web: VmKey,
    group: GroupId,
    target: TargetId,
    points: Vec<PointId>,
}

impl Site {
    fn new(level: u32) -> Self {
        let mut world = World::at_level(level);
        world.attach("far", "other");
        let web = world.vm(1, "hv1");
        let group = world.group_with("gold", &web);

        let rule = RetentionRule { last: 3, ..RetentionRule::default() };
        world.apply(Change::Retention(RetentionChange::SetRule { group, rule }.into()));
        let target = add_target(&mut world, TargetSettings::default());
        let settings = CopyPolicySettings { group: Some(group), keep: rule, ..Default::default() };
        let name = "nas".to_owned();
        let policy = TargetChange::SetPolicy { name, settings, next_run_ms: None, points: vec![] };
        world.apply(policy.of(target));

        let mut site = Self { world, web: web.clone(), group, target, points: Vec::new() };
        site.show(&web, "web", "running");
        site.points = site.back_up_thrice(&web);
        site
    }

    fn show(&mut self, vm: &VmKey, name: &str, state: &str) {
        let report = VmReport { state: state.into(), ..sighting(vm, name) };
        self.world.apply(Change::VmSeen(report.into()));
    }

    fn add(&mut self, vm: &VmKey, name: &str) {
        self.show(vm, name, "running");
        self.world.place(vm, "hv1");
    }

    /// The VM with the GUID of `web` in the other cluster.
    fn add_duplicate(&mut self) -> VmKey {
        let twin = VmKey { realm: "other".into(), ..self.web.clone() };
        self.show(&twin, "web", "running");
        self.world.apply(Change::VmDuplicate { vm: twin.clone(), duplicate: true });
        twin
    }

    fn back_up_thrice(&mut self, vm: &VmKey) -> Vec<PointId> {
        let back_up = |_| {
            let (job, epoch) = self.world.leased(vm, "hv1");
            let Outcome::Committed(point) = self.world.commit(job, epoch) else {
                panic!("it commits")
            };
            self.world.finish(job, epoch, true, None);
            store_copy(&mut self.world, self.target, point);
            point
        };
        (0..3).map(back_up).collect()
    }

    fn lose_web(&mut self) {
        self.world.apply(Change::VmGone { vm: self.web.clone() });
    }

    fn continuation(&self) -> Continuation {
        Continuation::Workload(self.world.state.workload_id(&self.web))
    }

    fn begin_restore(&mut self, point: usize, name: &str, continues: Continuation) -> Attempt {
        let manifest = ChunkId([3; 32]);
        let mut restore = Restore::copy(self.points[point], manifest, "hv1".into(), name.into());
        restore.options.continues = continues;
        self.begin(restore)
    }

    fn begin(&mut self, restore: Restore) -> Attempt {
        let job = self.world.create(&self.web, Work::Restore(restore.into())).expect("created");
        let Outcome::Leased(epoch) = self.world.lease(job, "hv1") else { panic!("it is leased") };
        (job, epoch)
    }

    fn end_restore(&mut self, (job, epoch): Attempt, new: &VmKey) {
        let report = AttemptReport {
            data_safe: true,
            host_clean: true,
            restored_vm: Some(new.clone()),
            ..AttemptReport::default()
        };
        self.world.apply(Change::Finish { job, epoch, report: report.into(), retry_at_ms: None });
    }

    fn restore(&mut self, point: usize, name: &str, continues: Continuation) -> VmKey {
        let attempt = self.begin_restore(point, name, continues);
        self.add(&key(2), name);
        self.end_restore(attempt, &key(2));
        key(2)
    }

    fn inherit(&mut self, heir: &VmKey) -> Outcome {
        self.world.apply(Change::InheritVm { vm: heir.clone(), from: self.web.clone() })
    }

    fn supersede(&mut self, heir: &VmKey, is_silent: bool) -> Outcome {
        let (vm, from) = (heir.clone(), self.web.clone());
        self.world.apply(Change::SupersedeVm { vm, from, is_silent })
    }

    fn history(&self, vm: &VmKey) -> Vec<PointId> {
        self.world.state.history(vm).iter().map(|point| point.id).collect()
    }

    /// The points and the copies that expire.
    fn expired(&self) -> [BTreeSet<PointId>; 2] {
        let state = &self.world.state;
        let target = &state.offsite.targets[&self.target];
        let copies = state.expired_copies(target, &target.repositories[""], |_| true);

        [state.expired(self.world.now).into_iter().collect(), copies]
    }

    fn audited_successions(&self) -> usize {
        let entries = self.world.state.audit.before(u64::MAX);
        entries.filter(|(_, entry)| entry.action == "pass history on").count()
    }
}

type Attempt = (JobId, LeaseEpoch);

fn both(points: &[PointId]) -> [BTreeSet<PointId>; 2] {
    let points = BTreeSet::from_iter(points.iter().copied());
    [points.clone(), points]
}

#[test]
fn a_planned_successor_continues_under_any_name_and_spares_the_last_point_of_a_lost_vm() {
    for (restored, expiring) in [(0, 2), (2, 3)] {
        let mut site = Site::new(levels::LEVEL);
        site.lose_web();
        let workload = site.world.state.workload_id(&site.web);
        let preview = site.world.state.preview_succession(&workload, site.points[restored], false);

        let new = site.restore(restored, "another name", site.continuation());
        assert_eq!((site.history(&new), site.audited_successions()), (site.points.clone(), 1));
        assert_eq!(site.world.state.members(site.group), std::slice::from_ref(&new));

        site.back_up_thrice(&new);
        assert_eq!(site.expired(), both(&site.points[..expiring]));
        assert_eq!((preview.points, preview.copies), (3, 3));
        assert_eq!(preview.held_point, site.points.get(expiring).copied());
    }
}

#[test]
fn a_copy_with_the_name_of_its_original_stays_a_copy_when_that_goes() {
    for goes_first in [false, true] {
        let mut site = Site::new(levels::LEVEL);
        if goes_first {
            site.lose_web();
        }
        let copy = site.restore(0, "web", Continuation::Nothing);

        site.world.apply(Change::VmAbsent { vm: site.web.clone() });
        site.world.apply(Change::ForgetVm { vm: site.web.clone() });

        assert_eq!((site.history(&site.web), site.history(&copy)), (site.points.clone(), vec![]));
        assert_eq!(site.world.state.members(site.group), []);
    }
}

#[test]
fn a_vm_that_is_restored_for_a_silent_one_has_its_place_at_once_even_with_its_guid() {
    let mut site = Site::new(levels::LEVEL);
    let attempt = site.begin_restore(2, "web", site.continuation());
    let new = site.add_duplicate();

    site.end_restore(attempt, &new);

    assert_eq!(Vec::from_iter(site.world.state.vms.keys()), [&new]);
    assert_eq!(site.world.state.members(site.group), std::slice::from_ref(&new));
    assert!(!site.world.state.vms[&new].duplicate);
}

#[test]
fn a_lost_vm_that_returns_during_its_restore_stays_listed_and_protected() {
    let returns: [fn(&mut Site); 2] = [
        |site| site.world.attach("hv1", "cluster"),
        |site| {
            site.lose_web();
            site.world.place(&key(1), "hv1");
        },
    ];
    for come_back in returns {
        let mut site = Site::new(levels::LEVEL);
        let attempt = site.begin_restore(2, "web", site.continuation());
        come_back(&mut site);
        site.add(&key(2), "web");

        site.end_restore(attempt, &key(2));

        assert_eq!(site.history(&key(2)), site.points);
        assert_eq!(site.world.state.members(site.group), [key(1), key(2)]);
        assert!(site.world.state.vms[&key(1)].is_workable());
    }
}

#[test]
fn the_second_of_two_restores_of_a_lost_vm_is_a_copy() {
    let mut site = Site::new(levels::LEVEL);
    site.lose_web();
    let second = site.begin_restore(2, "web-2", site.continuation());
    let first = site.restore(2, "web", site.continuation());

    site.add(&key(3), "web-2");
    site.end_restore(second, &key(3));

    assert_eq!((site.history(&first), site.history(&key(3))), (site.points.clone(), vec![]));
}

#[test]
fn inherited_points_and_copies_expire_only_once_an_operator_has_accepted_that() {
    let mut site = Site::new(levels::LEVEL);
    site.lose_web();
    site.add(&key(2), "web");
    assert_eq!(site.inherit(&key(2)), Outcome::Done);

    site.back_up_thrice(&key(2));
    assert_eq!((site.expired(), site.audited_successions()), (both(&[]), 1));
    assert_eq!(site.world.state.points_under_former_policy(site.world.now)[&site.group].0, 3);

    let accept = RetentionChange::AcceptPolicy { group: site.group, vms: vec![key(2)] };
    site.world.apply(Change::Retention(accept.into()));
    assert_eq!(site.expired(), both(&site.points));
    assert!(site.world.state.retention.inherited.is_empty());
}

#[test]
fn later_inherited_points_do_not_expire_those_of_the_heir() {
    let mut site = Site::new(levels::LEVEL);
    site.add(&key(2), "web");
    site.world.state.groups.get_mut(&site.group).expect("created").vms.insert(key(2));
    site.back_up_thrice(&key(2));
    site.back_up_thrice(&key(1));
    site.lose_web();

    assert_eq!(site.inherit(&key(2)), Outcome::Done);

    assert_eq!(site.expired(), both(&[]));
}

#[test]
fn below_its_level_an_inheritance_is_applied_as_the_earlier_release_did() {
    let mut site = Site::new(11);
    site.lose_web();
    site.add(&key(2), "web");
    assert_eq!(site.inherit(&key(2)), Outcome::Done);

    site.back_up_thrice(&key(2));

    assert_eq!((site.expired(), site.audited_successions()), (both(&site.points), 0));
}

#[test]
fn an_heir_needs_an_earlier_name_or_a_restore_in_common_with_the_other_vm() {
    let mut site = Site::new(levels::LEVEL);
    site.show(&key(1), "web-old", "off");
    site.lose_web();
    site.add(&key(3), "stranger");
    assert!(matches!(site.inherit(&key(3)), Outcome::Refused(_)));
    site.show(&key(3), "web", "running");
    assert_eq!(site.inherit(&key(3)), Outcome::Done);

    let mut site = Site::new(levels::LEVEL);
    let copy = site.restore(2, "web-copy", Continuation::Nothing);
    site.lose_web();
    assert_eq!(site.inherit(&copy), Outcome::Done);
}

#[test]
fn a_duplicate_takes_over_from_a_vm_that_is_off_which_becomes_the_duplicate() {
    let mut site = Site::new(levels::LEVEL);
    let twin = site.add_duplicate();
    site.add(&key(2), "web");
    assert!(matches!(site.supersede(&twin, false), Outcome::Refused(_)), "the old one runs");

    site.show(&key(1), "web", "off");
    assert!(matches!(site.supersede(&key(2), false), Outcome::Refused(_)), "it is no twin");
    assert_eq!(site.supersede(&twin, false), Outcome::Done);

    let vms = &site.world.state.vms;
    assert!(vms[&site.web].duplicate && !vms[&twin].duplicate);
    assert_eq!(site.history(&twin), site.points);
}

#[test]
fn a_history_passes_from_a_silent_host_which_stays_in_the_fabric() {
    let mut site = Site::new(levels::LEVEL);
    let twin = site.add_duplicate();
    let waiting = site.world.backup(&key(1)).expect("created");

    assert_eq!(site.supersede(&twin, true), Outcome::Done);

    assert_eq!(site.history(&twin), site.points);
    let state = &site.world.state;
    assert!(state.jobs.get(waiting).expect("kept").is_cancelled());
    assert!(state.hosts.contains_key("hv1") && !state.vms.contains_key(&site.web));
}

#[test]
fn a_restored_vm_that_qemu_does_not_run_stays_listed_unless_its_restore_fails() {
    for succeeds in [true, false] {
        let mut site = Site::new(levels::LEVEL);
        site.world.state.hosts.get_mut("hv1").expect("attached").hypervisor = "qemu".into();
        let copy = Restore::copy(site.points[2], ChunkId([3; 32]), "hv1".into(), "copy".into());
        let (job, epoch) = site.begin(copy);

        site.add(&key(2), "copy");
        site.world.apply(Change::VmGone { vm: key(2) });
        assert!(site.world.state.vms.contains_key(&key(2)), "the restore still runs");

        let report = AttemptReport {
            data_safe: succeeds,
            host_clean: true,
            restored_vm: succeeds.then(|| key(2)),
            ..AttemptReport::default()
        };
        site.world.apply(Change::Finish { job, epoch, report: report.into(), retry_at_ms: None });
        assert_eq!(site.world.state.vms.contains_key(&key(2)), succeeds);
    }
}

#[test]
fn a_discarded_instant_recovery_leaves_the_list_and_a_deleted_vm_does_not() {
    let mut site = Site::new(levels::LEVEL);
    let copy = Restore::copy(site.points[2], ChunkId([3; 32]), "hv1".into(), "web-now".into());
    let (job, _) = site.begin(Restore { kind: RestoreKind::Instant, ..copy });
    site.add(&key(2), "web-now");
    site.add(&key(3), "new");
    site.world.apply(Change::Cancel { job, by: "ann".into() });

    for vm in [key(2), key(3)] {
        site.world.apply(Change::VmGone { vm });
    }

    assert_eq!(Vec::from_iter(site.world.state.vms.keys().cloned()), [key(1), key(3)]);
}
