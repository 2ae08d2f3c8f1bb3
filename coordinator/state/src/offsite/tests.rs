mod backlog;
mod coverage;
mod streams;
mod verdicts;

use outrider_proto::ids::CleanupTaskId;
use outrider_proto::time::HOUR_MS;

use super::*;
use crate::groups::change::{GroupChange, GroupEdit, MemberFilters};
use crate::retention::{DeleteMode, RetentionChange};
use crate::testing::{World, add_target, back_up_compared, backed_up, sighting, store_copy};
use crate::{Change, Outcome};

/// A VM whose group keeps three points, and a target with the policy `p` for it.
struct Scene {
    w: World,
    vm: VmKey,
    group: GroupId,
    target: TargetId,
}

impl Scene {
    fn new(settings: CopyPolicySettings) -> Self {
        let mut w = World::new();
        let vm = w.vm(1, "hv1");
        let group = w.group_with("g", &vm);
        w.apply(Change::Retention(Box::new(RetentionChange::SetRule { group, rule: last(3) })));
        let target = add_target(&mut w, TargetSettings::default());
        let mut scene = Self { w, vm, group, target };
        scene.set_policy("p", settings);
        scene
    }

    fn set_policy(&mut self, name: &str, settings: CopyPolicySettings) {
        let settings =
            CopyPolicySettings { group: Some(self.group), hold_for_ms: HOUR_MS, ..settings };
        let set = TargetChange::SetPolicy {
            name: name.into(),
            settings,
            next_run_ms: None,
            points: vec![],
        };
        self.w.apply(set.of(self.target));
    }

    fn change(&mut self, change: TargetChange) {
        assert_eq!(self.w.apply(change.of(self.target)), Outcome::Done);
    }

    fn update(&mut self, update: CopyUpdate) {
        self.change(TargetChange::Update { repository: String::new(), update });
    }

    fn add_target_again(&mut self) {
        self.change(TargetChange::Remove);
        self.target = add_target(&mut self.w, TargetSettings::default());
    }

    fn edit_group(&mut self, edit: GroupEdit) {
        let edit = GroupChange::Edit { id: self.group, edit: Box::new(edit) };
        self.w.apply(Change::Group(Box::new(edit)));
    }

    fn inherit(&mut self, heir: &VmKey, from: &VmKey) {
        let name = self.w.state.vms[from].name.clone();
        self.w.apply(Change::VmGone { vm: from.clone() });
        self.w.apply(Change::VmSeen(sighting(heir, &name).into()));
        let inherit = Change::InheritVm { vm: heir.clone(), from: from.clone() };
        assert_eq!(self.w.apply(inherit), Outcome::Done);
    }

    fn back_up(&mut self) -> PointId {
        let now = self.w.now;
        back_up_compared(&mut self.w, &self.vm, None, (now, now), None)
    }

    fn copied(&mut self, count: usize) -> Vec<PointId> {
        let copy = |_| {
            let point = self.back_up();
            store_copy(&mut self.w, self.target, point);
            point
        };
        (0..count).map(copy).collect()
    }

    fn target(&self) -> &Target {
        &self.w.state.offsite.targets[&self.target]
    }

    fn queue(&self) -> BTreeSet<PointId> {
        self.target().policies["p"].queue.keys().copied().collect()
    }

    /// Also checks that lists, which look at one VM at a time, come to the same result.
    fn expired(&self) -> BTreeSet<PointId> {
        let state = &self.w.state;
        let repository = &self.target().repositories[""];
        let expired = state.expired_copies(self.target(), repository, |_| true);

        let vms = BTreeSet::from_iter(repository.copies.values().map(|copy| &copy.vm));
        let of_vm = |vm| state.expired_copies_of(self.target(), repository, &[vm].into());
        assert_eq!(BTreeSet::from_iter(vms.into_iter().flat_map(of_vm)), expired);
        expired
    }
}

fn last(last: u32) -> RetentionRule {
    RetentionRule { last, ..RetentionRule::default() }
}

fn keeping(count: u32) -> CopyPolicySettings {
    CopyPolicySettings { keep: last(count), ..CopyPolicySettings::default() }
}

#[test]
fn retention_waits_for_a_copy_but_only_up_to_its_bound() {
    let mut s = Scene::new(keeping(0));
    let points: Vec<_> = (0..5).map(|_| s.back_up()).collect();
    assert_eq!(s.w.state.expired(s.w.now), []);
    store_copy(&mut s.w, s.target, points[0]);
    assert_eq!(s.w.state.expired(s.w.now), [points[0]]);
    s.w.now += HOUR_MS;
    assert_eq!(s.w.state.expired(s.w.now), points[..2]);

    let points = points[..2].iter().map(|id| (*id, CleanupTaskId::random())).collect();
    let delete = RetentionChange::Delete {
        points,
        by: String::new(),
        why: String::new(),
        mode: DeleteMode::Expired,
    };
    s.w.apply(Change::Retention(Box::new(delete)));
    assert_eq!((s.target().policies["p"].missed, s.queue().len()), (1, 3));
    assert_eq!(s.target().repositories[""].copies.len(), 1, "a copy outlives its point");
}

#[test]
fn a_scheduled_policy_holds_its_selection_until_the_run() {
    let schedule = vec!["monthly on 1 at 01:00".to_owned()];
    let mut s =
        Scene::new(CopyPolicySettings { schedule, select: CopySelection::Latest, ..keeping(0) });
    let first = [s.back_up(), s.back_up()];
    assert_eq!(s.queue(), [first[1]].into());
    s.w.now += 100 * HOUR_MS;
    assert!(s.w.state.awaits_copy(&first[1], s.w.now).is_some());
    s.w.apply(
        TargetChange::RunPolicy { name: "p".into(), points: vec![], next_run_ms: None }
            .of(s.target),
    );
    let second = [s.back_up(), s.back_up()];
    assert_eq!(s.queue(), [first[1], second[1]].into(), "a due point is not replaced");
}

#[test]
fn new_backups_do_not_starve_a_slow_copy_of_the_latest_point() {
    let mut s = Scene::new(CopyPolicySettings { select: CopySelection::Latest, ..keeping(0) });
    let points: Vec<_> = (0..4).map(|_| s.back_up()).collect();
    assert_eq!(s.queue(), [points[0], points[3]].into());
}

#[test]
fn a_copy_takes_no_place_if_it_is_misdated_or_follows_a_recent_jump() {
    let keep = RetentionRule { hourly: 3, ..RetentionRule::default() };
    let mut s = Scene::new(CopyPolicySettings { keep, ..keeping(0) });
    let points = [1, 2, 3, 90].map(|hour| {
        s.w.now = hour * HOUR_MS;
        s.copied(1)[0]
    });
    assert_eq!(s.expired(), [points[0]].into());
    s.w.state.retention.dates.timers.jumps.insert(89 * HOUR_MS);
    assert_eq!(s.expired(), [].into());
    s.w.state.retention.dates.timers.jumps.clear();
    s.w.state.forget_removed(&points);
    let points = s.w.state.date_conflicts(3 * HOUR_MS).future.into_keys().collect();
    s.w.apply(Change::Retention(Box::new(RetentionChange::MarkMisdated { points })));
    assert_eq!(s.expired(), [].into());
}

#[test]
fn a_copy_expires_only_when_all_of_its_policies_agree() {
    let mut s = Scene::new(keeping(3));
    s.set_policy("long", keeping(5));
    let points = s.copied(6);
    assert_eq!(s.expired(), [points[0]].into());
    s.w.apply(TargetChange::RemovePolicy { name: "long".into() }.of(s.target));
    assert_eq!(s.expired(), [].into(), "removing a policy is not a change of retention");
}

#[test]
fn a_hold_keeps_the_copy_from_before_the_held_point() {
    let mut s = Scene::new(keeping(3));
    let clean = s.copied(2);
    let held = s.back_up();
    let later = s.copied(4);
    let hold = RetentionChange::Hold { points: vec![held], by: "ann".into(), why: String::new() };
    s.w.apply(Change::Retention(Box::new(hold)));
    assert_eq!(s.expired(), [clean[0], later[0]].into());
}

#[test]
fn the_last_copy_with_all_disks_stays_until_a_newer_one_has_them() {
    let mut s = Scene::new(keeping(3));
    let complete = s.copied(2);
    let mut partial = Vec::new();
    for _ in 0..4 {
        let id = s.back_up();
        let omitted = outrider_proto::model::OmittedDisk::new("/srv", "/srv", "it is busy");
        s.w.state.points.edit(&s.vm, |point| {
            if point.id == id {
                point.omitted = vec![omitted.clone()];
            }
        });
        store_copy(&mut s.w, s.target, id);
        partial.push(id);
    }
    assert_eq!(s.expired(), [complete[0], partial[0]].into());

    s.copied(1);
    assert!(s.expired().contains(&complete[1]));
}

#[test]
fn a_hold_on_a_damaged_copy_keeps_the_intact_one_before_it() {
    let mut s = Scene::new(keeping(3));
    let points = s.copied(6);
    let held = points[2];
    let hold = RetentionChange::Hold { points: vec![held], by: "ann".into(), why: String::new() };
    s.w.apply(Change::Retention(Box::new(hold)));
    assert_eq!(s.expired(), [points[0], points[1]].into());

    let mut repository = s.target().repositories[""].clone();
    repository.damaged.insert(held);
    assert_eq!(s.w.state.expired_copies(s.target(), &repository, |_| true), [points[0]].into());
}

#[test]
fn a_wrong_clock_does_not_expire_the_newest_copies() {
    let mut s = Scene::new(keeping(3));
    s.w.now += 1000 * HOUR_MS;
    let ahead = s.copied(4);
    s.w.now -= 1000 * HOUR_MS;
    s.copied(3);
    assert_eq!(s.expired(), [ahead[0]].into());
}

#[test]
fn a_misdated_point_that_is_copied_before_older_ones_stays_the_newest() {
    let mut s = Scene::new(keeping(3));
    let points = [1000, 1001, 1002, 1003, 1].map(|hour| {
        let now = hour * HOUR_MS;
        s.w.now = now;
        back_up_compared(&mut s.w, &s.vm, None, (now, now), None)
    });
    for at in [4, 0, 1, 2, 3] {
        store_copy(&mut s.w, s.target, points[at]);
    }
    assert_eq!(s.expired(), [points[0]].into());
}

#[test]
fn a_late_copy_and_one_from_the_future_together_displace_none_of_the_newest() {
    let mut s = Scene::new(keeping(3));
    let points = [1, 2, 1000, 3, 4, 5].map(|hour| {
        let now = hour * HOUR_MS;
        s.w.now = now;
        back_up_compared(&mut s.w, &s.vm, None, (now, now), None)
    });
    for at in [0, 2, 3, 4, 5, 1] {
        store_copy(&mut s.w, s.target, points[at]);
    }
    s.w.apply(Change::Retention(Box::new(RetentionChange::MarkMisdated {
        points: vec![points[2]],
    })));
    s.w.state.forget_removed(&points);
    assert_eq!(s.expired(), [points[0]].into());
}

#[test]
fn copies_keep_the_order_of_their_commits_when_their_points_are_gone() {
    let mut s = Scene::new(keeping(3));
    let points = [100, 101, 102, 1, 2, 3].map(|hour| {
        let now = hour * HOUR_MS;
        s.w.now = now;
        back_up_compared(&mut s.w, &s.vm, None, (now, now), None)
    });
    for at in [3, 4, 5, 0, 1, 2] {
        store_copy(&mut s.w, s.target, points[at]);
    }
    s.w.state.forget_removed(&points);
    assert_eq!(s.expired(), [].into());
}

#[test]
fn the_last_intact_copy_is_kept() {
    let mut s = Scene::new(keeping(3));
    let points = s.copied(5);
    let update = CopyUpdate::Damaged(points[2..].to_vec());
    s.w.apply(TargetChange::Update { repository: String::new(), update }.of(s.target));
    assert_eq!(s.expired(), [points[0]].into());
}

#[test]
fn the_first_bandwidth_rule_that_applies_counts_in_the_targets_zone() {
    let bandwidth = ["08:00-18:00=0", "thu=1MiB", "5MiB"].map(str::to_owned).to_vec();
    let settings =
        TargetSettings { bandwidth, zone: "Asia/Tokyo".into(), ..TargetSettings::default() };
    // The Unix epoch was a Thursday, 09:00 in Tokyo.
    let rates = [0, 10, 20].map(|hour| settings.rate_at(hour * HOUR_MS));
    assert_eq!(rates, [Some(0), Some(1 << 20), Some(5 << 20)]);
    assert_eq!(TargetSettings::default().rate_at(0), None);
}
