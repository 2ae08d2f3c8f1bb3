//! Tests the protection of VMs for given states and times.

use std::collections::BTreeSet;

use super::*;
use crate::state::groups::{NewGroup, Policy};
use crate::state::tests::{World, sighting};
use crate::state::vms::Sighting;
use crate::state::{Change, Command, Outcome};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

fn group(w: &mut World, name: &str, vms: &[&VmKey], every_ms: u64) -> GroupId {
    let id = GroupId::random();
    let new = NewGroup {
        id,
        name: name.to_owned(),
        vms: vms.iter().map(|vm| (*vm).clone()).collect::<BTreeSet<_>>(),
        patterns: Vec::new(),
        policy: Policy { every_ms, ..Policy::default() },
        created_ms: w.now,
    };
    w.apply(Change::CreateGroup(Box::new(new)));
    id
}

fn back_up(w: &mut World, vm: &VmKey) {
    let (job, epoch) = w.leased(vm, "hv1");
    assert!(matches!(w.commit(job, epoch), Outcome::Committed(_)));
    w.finish(job, epoch, true, None);
}

fn fail(w: &mut World, vm: &VmKey) {
    let (job, epoch) = w.leased(vm, "hv1");
    w.finish(job, epoch, true, None);
}

fn seen(w: &World, vm: &VmKey) -> Protection {
    Overview::of(&w.state, w.now).vms.remove(vm).expect("it is known")
}

fn conditions(w: &World, vms: &[&VmKey]) -> Vec<Condition> {
    vms.iter().map(|vm| seen(w, vm).condition).collect()
}

#[test]
fn disks_that_the_newest_point_leaves_out_are_mentioned() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    group(&mut w, "daily", &[&vm], DAY);
    back_up(&mut w, &vm);
    assert_eq!(seen(&w, &vm).why, "");
    let mut point = w.state.history(&vm)[0].clone();
    point.omitted = vec![outrider_proto::model::OmittedDisk::new("0/1", "q.vhdx", "it is shared")];
    w.state.points = State::default().points;
    w.state.points.insert(point.id, point);
    assert_eq!(seen(&w, &vm).why, "is backed up without 1 of its disks");
}

#[test]
fn only_a_point_that_is_young_enough_protects_a_vm() {
    let mut w = World::new();
    w.now = 100 * DAY;
    let vm = w.vm(1, "hv1");
    assert_eq!(seen(&w, &vm).condition, Condition::Ungrouped);
    group(&mut w, "daily", &[&vm], DAY);
    let begun = w.now;
    let found = seen(&w, &vm);
    assert_eq!((found.condition, found.alarm), (Condition::Never, None), "no run was due yet");
    assert!(found.why.ends_with("its first run is due in 23h 50m"), "{}", found.why);
    w.now = begun + DAY + 7 * HOUR;
    let found = seen(&w, &vm);
    assert_eq!((found.condition, found.alarm), (Condition::Never, Some(Code::BackupMissing)));
    back_up(&mut w, &vm);
    let taken = w.now;
    let table = [
        (0, Condition::Protected, None),
        // Due 17 hours after the point. The run has six hours to create a new one.
        (17 * HOUR + 5 * HOUR, Condition::Protected, None),
        (17 * HOUR + 7 * HOUR, Condition::Late, Some(Code::BackupLate)),
        (30 * DAY, Condition::Late, Some(Code::BackupLate)),
    ];
    for (passed, condition, alarm) in table {
        w.now = taken + passed;
        let found = seen(&w, &vm);
        assert_eq!(
            (found.condition, found.alarm),
            (condition, alarm),
            "after {passed} ms: {found:?}"
        );
        assert!(found.newest_ms.is_some_and(|newest| taken - newest < 10), "{found:?}");
        assert_eq!(found.why.is_empty(), condition == Condition::Protected);
    }
    back_up(&mut w, &vm);
    assert_eq!(seen(&w, &vm).condition, Condition::Protected);
}

#[test]
fn a_vm_whose_last_run_failed_is_failing_until_one_succeeds_also_after_a_restart() {
    let mut w = World::new();
    w.now = 100 * DAY;
    let vm = w.vm(1, "hv1");
    group(&mut w, "daily", &[&vm], DAY);
    back_up(&mut w, &vm);
    fail(&mut w, &vm);
    let found = seen(&w, &vm);
    assert_eq!((found.condition, found.alarm), (Condition::Failing, Some(Code::BackupFailing)));
    assert!(found.why.ends_with("ago: m"), "the reason is reported: {}", found.why);
    // The next run has started but not ended.
    let (job, epoch) = w.leased(&vm, "hv1");
    assert_eq!(seen(&w, &vm).condition, Condition::Failing);
    w.apply(Change::Cancel { job, by: "op".into() });
    assert_eq!(seen(&w, &vm).condition, Condition::Failing, "a cancelled run mends nothing");
    w.apply(Change::SourcesClosed { job, epoch });
    let json = serde_json::to_vec(&w.state).expect("serialises");
    w.state = serde_json::from_slice(&json).expect("reads back");
    assert_eq!(seen(&w, &vm).condition, Condition::Failing, "also from a snapshot");
    back_up(&mut w, &vm);
    assert_eq!(seen(&w, &vm).condition, Condition::Protected);
}

#[test]
fn a_point_from_a_wrong_clocks_future_protects_nothing() {
    let mut w = World::new();
    w.now = 100 * DAY;
    let vm = w.vm(1, "hv1");
    group(&mut w, "hourly", &[&vm], HOUR);
    let right = w.now;
    w.now += 30 * DAY;
    back_up(&mut w, &vm);
    w.now = right + 3 * HOUR;
    let found = seen(&w, &vm);
    assert_eq!((found.condition, found.newest_ms), (Condition::Late, None), "{found:?}");
    assert!(found.why.contains("a clock was ahead"), "{found:?}");
}

#[test]
fn vms_that_cannot_be_backed_up_are_never_called_protected() {
    let mut w = World::new();
    w.now = 100 * DAY;
    let (gone, off, asked, copy) = (w.vm(1, "hv1"), w.vm(2, "hv2"), w.vm(3, "hv1"), w.vm(4, "hv1"));
    group(&mut w, "daily", &[&gone, &off, &copy], DAY);
    group(&mut w, "asked", &[&asked], 0);
    for vm in [&gone, &asked, &copy] {
        back_up(&mut w, vm);
    }
    for vm in [&gone, &off] {
        w.apply(Change::VmGone { vm: vm.clone() });
    }
    w.state.hosts.get_mut("hv2").expect("a host").hypervisor = "qemu".into();
    w.apply(Change::VmDuplicate { vm: copy.clone(), duplicate: true });
    let expected = [Condition::Gone, Condition::Off, Condition::OnDemand, Condition::Copy];
    assert_eq!(conditions(&w, &[&gone, &off, &asked, &copy]), expected);
    let overview = Overview::of(&w.state, w.now);
    assert_eq!(overview.counts().values().sum::<usize>(), 4);
    assert!(overview.vms.values().all(|vm| !vm.why.is_empty() && vm.alarm.is_none()));
}

#[test]
fn a_vm_with_the_identity_of_another_one_is_an_alarm_and_gets_no_work() {
    let mut w = World::new();
    w.apply(Change::RaiseLevel { level: crate::raft::levels::PLACES });
    let vm = w.vm(1, "hv1");
    let held_back = "it was started with the UUID of another VM; start it with its own".to_owned();
    let seen_now = Sighting { held_back, is_copy: true, ..sighting(&vm, "copy") };
    w.apply(Change::VmSeen(Box::new(seen_now)));
    let found = seen(&w, &vm);
    assert_eq!((found.condition, found.alarm), (Condition::Failing, Some(Code::BackupFailing)));
    assert!(found.why.ends_with("UUID of another VM") && found.next.starts_with("start it"));
    assert!(!w.state.vms[&vm].is_workable());
    w.apply(Change::VmGone { vm: vm.clone() });
    assert!(!w.state.vms.contains_key(&vm), "it left nothing");
}

#[test]
fn a_vm_that_left_its_group_behind_in_another_cluster_is_an_alarm_until_it_has_it_again() {
    let mut w = World::new();
    w.now = 100 * DAY;
    w.apply(Change::RaiseLevel { level: crate::raft::levels::INHERITING });
    w.attach("far", "other");
    let old = w.vm(1, "hv1");
    let new = VmKey { realm: "other".into(), ..old.clone() };
    group(&mut w, "daily", &[&old], DAY);
    back_up(&mut w, &old);
    w.apply(Change::VmGone { vm: old.clone() });
    w.apply(Change::VmSeen(Box::new(sighting(&new, "vm1"))));
    w.place(&new, "far");
    let command = format!("`outrider vm inherit {new} --from {old}`");
    let found = seen(&w, &new);
    assert_eq!((found.condition, found.alarm), (Condition::Ungrouped, Some(Code::BackupMissing)));
    assert!(found.why.contains("group \"daily\"") && found.next.contains(&command), "{found:?}");
    assert!(seen(&w, &old).next.contains(&command), "{:?}", seen(&w, &old));
    w.apply(Change::InheritVm { vm: new.clone(), from: old });
    assert_eq!(seen(&w, &new).condition, Condition::Protected);
}

#[test]
fn a_look_at_all_vms_finds_the_groups_that_single_looks_find() {
    let mut w = World::new();
    let vms: Vec<VmKey> = (1..40).map(|n| w.vm(n, "hv1")).collect();
    group(&mut w, "named", &[&vms[0], &vms[7]], 0);
    for (name, pattern) in [("ones", "vm1*"), ("all", "VM?*"), ("late", "*")] {
        let id = GroupId::random();
        let new = NewGroup {
            id,
            name: name.to_owned(),
            vms: BTreeSet::new(),
            patterns: vec![pattern.to_owned()],
            policy: Policy::default(),
            created_ms: w.now,
        };
        let command = Command { at_ms: w.now, change: Change::CreateGroup(Box::new(new)) };
        w.state.apply(command);
        w.now += 1;
    }
    let overview = Overview::of(&w.state, w.now);
    for vm in &vms {
        assert_eq!(overview.vms[vm].group, w.state.group_of(vm).map(|(id, _)| id));
    }
}
