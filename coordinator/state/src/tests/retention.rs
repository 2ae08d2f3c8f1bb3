//! Only a change of retention expires recovery points.

use outrider_settings::retention::RetentionRule;

use super::*;
use crate::coordinators::recovery::RecoveryChange;
use crate::facts::DiskInfo;
use crate::groups::Group;
use crate::groups::change::{GroupChange, GroupEdit, MemberFilters};
use crate::points::Point;
use crate::retention::{DeleteMode, RetentionChange};

/// A world of this release with one VM, `vm1`.
pub(super) fn current() -> (World, VmKey) {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    (w, vm)
}

pub(super) fn keep(w: &mut World, change: RetentionChange) -> Outcome {
    w.apply(Change::Retention(Box::new(change)))
}

pub(super) fn delete(w: &mut World, point: PointId) -> Outcome {
    let (points, by) = (vec![(point, CleanupTaskId::random())], "ann".to_owned());
    keep(w, RetentionChange::Delete { points, by, why: String::new(), mode: DeleteMode::EvenLast })
}

pub(super) fn back_up(w: &mut World, vm: &VmKey, times: usize) -> Vec<PointId> {
    (0..times).map(|_| back_up_disks(w, vm, &[]).0).collect()
}

/// Backs up disks with these ids. Returns the point and the job's warnings.
fn back_up_disks(w: &mut World, vm: &VmKey, ids: &[&str]) -> (PointId, String) {
    let (job, epoch) = w.leased(vm, "hv1");
    let disk = |(slot, id): (usize, &&str)| DiskInfo {
        id: (*id).to_owned(),
        size_bytes: 1,
        slot: format!("SCSI {slot}"),
    };
    let disks = ids.iter().enumerate().map(disk).collect();
    let proposal = CommitProposal { disks, ..w.proposal(job, epoch) };
    let outcome = w.apply(Change::Commit(Box::new(proposal)));
    let Outcome::Committed(point) = outcome else { panic!("{outcome:?}") };
    w.finish(job, epoch, true, None);
    (point, w.state.jobs.get(job).expect("there").warnings.join("\n"))
}

fn keep_last(w: &mut World, group: GroupId, last: u32) {
    keep(
        w,
        RetentionChange::SetRule {
            group,
            rule: RetentionRule { last, ..RetentionRule::default() },
        },
    );
}

/// A group of the VMs whose names match. `last`: 0 keeps all.
fn group(w: &mut World, pattern: &str, rank: u32, last: u32) -> GroupId {
    let id = GroupId::random();
    let new = Group::new(id.to_string(), BackupPolicy::default(), 1);
    let group = Box::new(Group { patterns: vec![pattern.to_owned()], rank, ..new });
    w.apply(Change::Group(Box::new(GroupChange::Create { id, group, take: false, keys: None })));
    keep_last(w, id, last);
    id
}

fn edit(w: &mut World, id: GroupId, edit: GroupEdit) {
    w.apply(Change::Group(Box::new(GroupChange::Edit { id, edit: Box::new(edit) })));
}

fn rename(w: &mut World, vm: &VmKey, name: &str) {
    w.apply(Change::VmSeen(Box::new(sighting(vm, name))));
}

/// How many points expire, and how many alarms ask for consent.
fn outlook(w: &World) -> (usize, usize) {
    (w.state.expired(w.now).len(), w.state.points_under_former_policy(w.now).len())
}

#[test]
fn points_keep_their_policy_however_their_vm_changes_its_group() {
    type Way = fn(&mut World, &VmKey, [GroupId; 2]);
    let ways: [(&str, Way); 6] = [
        ("group deleted", |w, _, [id, _]| {
            w.apply(Change::Group(Box::new(GroupChange::Delete { id })));
        }),
        ("pattern edited", |w, _, [id, _]| {
            edit(w, id, GroupEdit { patterns: Some(vec!["db*".into()]), ..GroupEdit::default() });
        }),
        ("rank changed", |w, _, [id, _]| {
            edit(w, id, GroupEdit { rank: Some(9), ..GroupEdit::default() });
        }),
        ("named by another group", |w, vm, [_, id]| {
            edit(w, id, GroupEdit { add: [vm.clone()].into(), ..GroupEdit::default() });
        }),
        ("VM renamed", |w, vm, _| rename(w, vm, "other")),
        ("VM migrated", |w, vm, [id, _]| {
            let only = MemberFilters { hosts: vec!["hv1".into()], ..MemberFilters::default() };
            edit(w, id, GroupEdit { only: Some(only), ..GroupEdit::default() });
            w.place(vm, "hv2");
        }),
    ];
    for ((name, way), last) in ways.into_iter().flat_map(|way| [(way, 0), (way, 10)]) {
        let (mut w, vm) = current();
        let (archive, rest) = (group(&mut w, "vm*", 0, last), group(&mut w, "*", 1, 3));
        back_up(&mut w, &vm, 7);
        way(&mut w, &vm, [archive, rest]);
        assert_eq!(outlook(&w), (0, 1), "{name}");
        keep(&mut w, RetentionChange::AcceptPolicy { group: archive, vms: vec![vm.clone()] });
        assert_eq!(outlook(&w), (0, 1), "{name}: the VM is not in that group");
        keep(&mut w, RetentionChange::AcceptPolicy { group: rest, vms: vec![vm] });
        assert_eq!(outlook(&w), (4, 0), "{name}");
    }
}

#[test]
fn the_new_policy_applies_to_new_points_and_the_way_back_ends_the_alarm() {
    let (mut w, vm) = current();
    group(&mut w, "vm*", 0, 0);
    group(&mut w, "*", 1, 3);
    back_up(&mut w, &vm, 2);
    rename(&mut w, &vm, "other");
    assert_eq!(outlook(&w), (0, 0), "there is nothing to decide yet");
    let new = back_up(&mut w, &vm, 4);
    assert_eq!((w.state.expired(w.now), outlook(&w).1), (vec![new[0]], 1));
    rename(&mut w, &vm, "vm1");
    assert_eq!(outlook(&w), (0, 0));
}

#[test]
fn points_that_a_longer_policy_has_kept_stay_when_the_vm_returns_to_their_first_group() {
    let (mut w, vm) = current();
    group(&mut w, "*", 1, 3);
    back_up(&mut w, &vm, 3);
    let id = group(&mut w, "vm*", 0, 0);
    back_up(&mut w, &vm, 4);
    w.apply(Change::Group(Box::new(GroupChange::Delete { id })));
    assert_eq!(outlook(&w), (0, 1));
}

#[test]
fn a_group_that_keeps_as_much_needs_no_consent() {
    let (mut w, vm) = current();
    group(&mut w, "vm*", 0, 4);
    group(&mut w, "*", 1, 5);
    back_up(&mut w, &vm, 4);
    rename(&mut w, &vm, "other");
    back_up(&mut w, &vm, 3);
    assert_eq!(outlook(&w), (2, 0));
}

#[test]
fn a_shorter_rule_of_the_former_group_does_not_reach_a_vm_that_left() {
    let (mut w, vm) = current();
    let former = group(&mut w, "vm*", 0, 10);
    group(&mut w, "*", 1, 3);
    back_up(&mut w, &vm, 7);
    rename(&mut w, &vm, "other");
    keep_last(&mut w, former, 3);
    assert_eq!(outlook(&w), (0, 1));
}

#[test]
fn points_of_an_older_release_belong_to_the_group_of_their_vm_at_the_upgrade() {
    let mut w = World::at_level(7);
    let vm = w.vm(1, "hv1");
    group(&mut w, "vm*", 0, 6);
    group(&mut w, "*", 1, 3);
    back_up(&mut w, &vm, 7);
    assert!(w.state.points.values().all(|point| point.group.is_none()));
    w.apply(Change::RaiseLevel { level: 9 });
    assert_eq!(outlook(&w), (1, 0));
    rename(&mut w, &vm, "other");
    assert_eq!(outlook(&w), (0, 1));
}

#[test]
fn an_old_state_does_not_apply_its_shorter_rule_to_the_points_of_one_that_it_merges() {
    let (mut w, vm) = current();
    let id = group(&mut w, "*", 0, 3);
    back_up(&mut w, &vm, 3);
    let old = w.state.clone();
    keep_last(&mut w, id, 0);
    back_up(&mut w, &vm, 4);
    let newer = std::mem::replace(&mut w.state, old);
    w.state.merge(newer);
    assert_eq!((w.state.points.len(), outlook(&w)), (7, (0, 1)));
}

#[test]
fn an_undeleted_point_is_held_until_it_is_released() {
    let (mut w, vm) = current();
    group(&mut w, "*", 0, 3);
    let points = back_up(&mut w, &vm, 4)[..1].to_vec();
    delete(&mut w, points[0]);
    keep(&mut w, RetentionChange::Undelete { points: points.clone(), hold_by: Some("ann".into()) });
    assert_eq!(w.state.expired(w.now), []);
    keep(&mut w, RetentionChange::Release { points: points.clone() });
    assert_eq!(w.state.expired(w.now), points);
}

#[test]
fn the_last_point_with_a_disk_is_held_and_the_next_backup_warns() {
    let table: [(&[&str], &str); 2] =
        [(&["system"], "has disappeared"), (&["system", "new"], "was replaced")];
    for (later, fate) in table {
        let (mut w, vm) = current();
        group(&mut w, "*", 0, 3);
        let (first, _) = back_up_disks(&mut w, &vm, &["system"]);
        let (last, warning) = back_up_disks(&mut w, &vm, &["system", "data"]);
        assert_eq!(warning, "", "a disk was added");
        let (_, warning) = back_up_disks(&mut w, &vm, later);
        assert!(warning.contains(&format!("SCSI 1 {fate}")), "{warning}");
        assert!(warning.contains(&format!("outrider point release {last}")), "{warning}");
        for _ in 0..2 {
            assert_eq!(back_up_disks(&mut w, &vm, later).1, "", "it warns once");
        }
        assert_eq!(w.state.expired(w.now), [first]);
        keep(&mut w, RetentionChange::Release { points: vec![last] });
        assert_eq!(w.state.expired(w.now), [first, last]);
    }
}

#[test]
fn new_disk_ids_after_a_restore_in_another_fabric_are_no_loss() {
    for (later, is_loss) in [(&["c", "d"][..], false), (&["c"], true)] {
        let (mut w, vm) = current();
        let former_instance = w.vm(2, "hv1");
        back_up_disks(&mut w, &vm, &["a", "b"]);
        w.state.points.edit(&vm, |imported| {
            imported.job = crate::points::imports::job_of(imported.id);
            imported.taken_of = Some(former_instance.clone());
        });

        let (_, warning) = back_up_disks(&mut w, &vm, later);
        assert_eq!(warning.contains("has disappeared"), is_loss, "{warning}");
        assert_eq!(warning.is_empty(), !is_loss, "{warning}");
    }
}

#[test]
fn a_disk_that_a_failback_has_written_to_another_slot_is_no_loss() {
    for (later, is_loss) in [(&["system", "empty"][..], false), (&["system"], true)] {
        let (mut w, vm) = current();
        let standby = w.vm(2, "hv2");
        w.state.standbys.vms.insert(vm.clone(), crate::standby::Standby::default());
        back_up_disks(&mut w, &vm, &["system", "added"]);
        w.state.points.edit(&vm, |point| {
            point.taken_of = Some(standby.clone());
            std::sync::Arc::make_mut(&mut point.disks)[1].slot = "elsewhere".into();
        });

        let (_, warning) = back_up_disks(&mut w, &vm, later);
        assert_eq!(warning.is_empty(), !is_loss, "{warning}");
        assert_eq!(w.state.retention.holds.is_empty(), !is_loss);
    }
}

#[test]
fn a_recovery_holds_the_last_point_with_a_disk_in_whatever_order_it_finds_them() {
    let (mut w, vm) = current();
    let empty = w.state.clone();
    let ids = [&["a", "b"][..], &["a", "b"], &["a"]].map(|ids| back_up_disks(&mut w, &vm, ids).0);
    let points =
        ids.map(|id| Point { number: 0, ..w.state.points.get(&id).expect("listed").clone() });
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        w.state = empty.clone();
        let found = order.map(|at| points[at].clone()).to_vec();
        w.apply(Change::Recovery(Box::new(RecoveryChange::TakeIn(found))));
        assert_eq!(w.state.retention.holds.keys().collect::<Vec<_>>(), [&ids[1]], "{order:?}");
    }
}
