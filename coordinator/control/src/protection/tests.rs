//! Tests the protection of VMs for given states and times.

use outrider_api::{Remedy, RemedyVm};
use outrider_proto::model::OmittedDisk;
use outrider_proto::time::{DAY_MS, HOUR_MS, MINUTE_MS};
use outrider_state::conditions::ConditionUpdate;
use outrider_state::groups::calendar::Schedule;
use outrider_state::groups::change::{GroupChange, GroupEdit, MemberFilters, PauseChange};
use outrider_state::groups::{BackupPolicy, Group};
use outrider_state::inventory::vms::VmReport;
use outrider_state::jobs::{AttemptReport, Restore, Work};
use outrider_state::points::Point;
use outrider_state::points::verification::{VerificationLevel, VerificationResult};
use outrider_state::testing::{World, attempt, backed_up, sighting, test_restore};
use outrider_state::{Change, Outcome};

use super::*;
use crate::testing::create_group;

fn group(w: &mut World, name: &str, vms: &[&VmKey], every_ms: u64) -> GroupId {
    let policy = BackupPolicy { every_ms, ..BackupPolicy::default() };
    let group = Group::new(name.to_owned(), policy, w.now);
    create_group(w, Group { vms: vms.iter().copied().cloned().collect(), ..group })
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
    ProtectionOverview::of(&w.state, w.now).vms.remove(vm).expect("it is known")
}

fn conditions(w: &World, vms: &[&VmKey]) -> Vec<Condition> {
    vms.iter().map(|vm| seen(w, vm).condition).collect()
}

fn verdict(w: &World, vm: &VmKey) -> (Condition, Vec<AlarmCode>) {
    let found = seen(w, vm);
    (found.condition, found.alarms().map(|(code, ..)| code).collect())
}

fn edit(w: &mut World, id: GroupId, edit: GroupEdit) {
    let change = GroupChange::Edit { id, edit: Box::new(edit) };
    assert_eq!(w.apply(Change::Group(Box::new(change))), Outcome::Group(id));
}

/// A VM that has just been backed up, in a daily group that takes it by its name.
fn protected() -> (World, VmKey, GroupId) {
    let mut w = World::new();
    w.now = 100 * DAY_MS;
    let vm = w.vm(1, "hv1");
    let id = group(&mut w, "daily", &[], DAY_MS);
    edit(&mut w, id, GroupEdit { patterns: Some(vec!["vm*".into()]), ..GroupEdit::default() });
    back_up(&mut w, &vm);
    assert_eq!(verdict(&w, &vm), (Condition::Protected, vec![]));
    (w, vm, id)
}

fn change_point(w: &mut World, vm: &VmKey, change: impl FnOnce(&mut Point)) -> Point {
    let mut point = w.state.history(vm)[0].clone();
    change(&mut point);
    w.state.points = State::default().points;
    w.state.points.insert(point.id, point.clone());
    point
}

#[test]
fn a_point_that_lacks_a_disk_or_the_vm_does_not_protect_even_if_the_group_accepts_it() {
    let (mut w, vm, id) = protected();
    let firmware = OmittedDisk::new("f", "OVMF.fd", "it is the firmware's memory and not a disk");
    change_point(&mut w, &vm, |point| point.omitted = vec![firmware]);
    assert_eq!(verdict(&w, &vm), (Condition::Protected, vec![]));

    let shared = OmittedDisk::new("0/1", "q.vhdx", "it is shared");
    let point = change_point(&mut w, &vm, |point| point.omitted.push(shared));
    assert_eq!(verdict(&w, &vm), (Condition::Incomplete, vec![AlarmCode::BackupIncomplete]));
    assert_eq!(seen(&w, &vm).why, "is backed up without 1 of its disks");
    assert_eq!(flaws::obstacles(&w.state, &point, &[]), []);
    assert_eq!(flaws::warnings(&w.state, &point).len(), 1);

    let point = change_point(&mut w, &vm, |point| point.content = "libvirt".to_owned().into());
    assert_eq!(verdict(&w, &vm), (Condition::DisksOnly, vec![AlarmCode::BackupIncomplete]));
    assert!(flaws::obstacles(&w.state, &point, &[])[0].text.contains("outrider export --point"));

    let policy =
        BackupPolicy { every_ms: DAY_MS, accept_incomplete: true, ..BackupPolicy::default() };
    edit(
        &mut w,
        id,
        GroupEdit { own_policy: Some((vm.clone(), Some(policy))), ..GroupEdit::default() },
    );
    assert_eq!(verdict(&w, &vm), (Condition::DisksOnly, vec![]));
}

#[test]
fn no_vm_is_protected_while_all_replicas_of_some_data_are_offline() {
    let (w, vm, _) = protected();
    assert_eq!(flaws::storage_outage(&w.state, |node| node == "s2"), [""; 0]);
    let outage = flaws::storage_outage(&w.state, |_| false);
    let overview = ProtectionOverview::new(&w.state, &outage, w.now);
    assert_eq!(overview.vms[&vm].condition, Condition::Unavailable);
    let summary =
        ProtectionSummary { vms: 1, protected: 0, without_point: 0, severity: Severity::Critical };
    assert_eq!(ProtectionSummary::of(overview.vms.values()), summary);
    let obstacles = flaws::obstacles(&w.state, w.state.history(&vm)[0], &outage);
    assert!(obstacles[0].text.contains("start s1, s2, s3"), "{obstacles:?}");
}

#[test]
fn a_failed_test_counts_until_one_passes_whatever_else_happens() {
    let (mut w, vm, _) = protected();
    let point = w.state.history(&vm)[0].id;
    let test = |w: &mut World, data_safe| {
        let job = w.create(&vm, test_restore(point, "hv1")).expect("created");
        attempt(
            w,
            job,
            AttemptReport { data_safe, host_clean: true, ..AttemptReport::default() },
            None,
        );
    };
    let failed = (Condition::TestFailed, vec![AlarmCode::ProofFailed]);
    test(&mut w, false);
    assert_eq!(verdict(&w, &vm), failed, "the group schedules no tests");
    back_up(&mut w, &vm);
    assert_eq!(verdict(&w, &vm), failed, "a new backup proves nothing");
    let job = w.create(&vm, test_restore(point, "hv1")).expect("created");
    w.apply(Change::Cancel { job, by: "op".into() });
    assert_eq!(verdict(&w, &vm), failed, "nor does a cancelled test");
    fail(&mut w, &vm);
    assert_eq!(
        verdict(&w, &vm),
        (Condition::Failing, vec![AlarmCode::BackupFailing, AlarmCode::ProofFailed])
    );
    back_up(&mut w, &vm);
    test(&mut w, true);
    assert_eq!(verdict(&w, &vm), (Condition::Protected, vec![]));

    let point = w.state.latest(&vm).expect("a point").id;
    let checks = [
        (VerificationLevel::Content, "a chunk is missing", Condition::TestFailed),
        (VerificationLevel::Presence, "", Condition::TestFailed),
        (VerificationLevel::Content, "", Condition::Protected),
    ];
    for (level, failure, condition) in checks {
        let check = VerificationResult {
            at_ms: w.now,
            took_ms: 1,
            by: "op".into(),
            failure: failure.into(),
        };
        w.apply(Change::Verified { point, level, check });
        assert_eq!(seen(&w, &vm).condition, condition, "{level:?} {failure}");
    }
}

#[test]
fn a_pause_or_an_absence_becomes_an_alarm_after_three_runs() {
    type Stop = fn(&mut World, &VmKey, GroupId);
    let stops: [(Condition, Stop); 3] = [
        (Condition::Paused, |w, _, id| {
            edit(
                w,
                id,
                GroupEdit {
                    pause: Some(PauseChange::Begin { by: "ann".into() }),
                    ..GroupEdit::default()
                },
            );
        }),
        (Condition::Gone, |w, vm, _| {
            assert_eq!(w.apply(Change::VmGone { vm: vm.clone() }), Outcome::Done);
        }),
        (Condition::Off, |w, vm, _| {
            w.state.hosts.get_mut("hv1").expect("a host").hypervisor = "qemu".into();
            w.apply(Change::VmGone { vm: vm.clone() });
        }),
    ];
    for (condition, stop) in stops {
        let (mut w, vm, id) = protected();
        stop(&mut w, &vm, id);
        w.now += 3 * DAY_MS;
        assert_eq!(verdict(&w, &vm), (condition, vec![]));
        w.now += 7 * HOUR_MS;
        assert_eq!(verdict(&w, &vm), (condition, vec![AlarmCode::BackupStopped]));
        let successor = w.vm(2, "hv2");
        w.apply(Change::VmSeen(Box::new(sighting(&successor, "vm1"))));
        assert!(seen(&w, &vm).alarm.is_some(), "a namesake proves nothing: {condition:?}");
    }
}

#[test]
fn a_vm_that_drops_out_by_itself_is_an_alarm_and_one_that_an_edit_excludes_is_not() {
    let (mut w, vm, id) = protected();
    let rename = |w: &mut World, name| w.apply(Change::VmSeen(Box::new(sighting(&vm, name))));
    let (dropped, excluded) =
        ((Condition::Ungrouped, vec![AlarmCode::BackupMissing]), (Condition::Ungrouped, vec![]));
    rename(&mut w, "erp");
    w.state = serde_json::from_slice(&serde_json::to_vec(&w.state).expect("JSON")).expect("read");
    assert_eq!(verdict(&w, &vm), dropped);
    rename(&mut w, "vm1");
    assert_eq!(verdict(&w, &vm), (Condition::Protected, vec![]));

    let on = |host: &str| {
        let only = MemberFilters { hosts: vec![host.to_owned()], ..MemberFilters::default() };
        GroupEdit { only: Some(only), ..GroupEdit::default() }
    };
    edit(&mut w, id, on("hv2"));
    assert_eq!(verdict(&w, &vm), excluded);
    edit(&mut w, id, on("hv1"));
    w.place(&vm, "hv2");
    assert_eq!(verdict(&w, &vm), dropped, "it migrated");

    let rest = group(&mut w, "rest", &[], 0);
    edit(&mut w, rest, GroupEdit { patterns: Some(vec!["*".into()]), ..GroupEdit::default() });
    assert_eq!(verdict(&w, &vm), (Condition::OnDemand, vec![AlarmCode::BackupMissing]));
    edit(&mut w, id, GroupEdit { remove: [vm.clone()].into(), ..GroupEdit::default() });
    assert_eq!(verdict(&w, &vm), (Condition::OnDemand, vec![]), "an operator has confirmed it");
}

/// Records the run that the VM owes, as the leader does each second.
fn observe(w: &mut World, vm: &VmKey) -> Condition {
    let found = seen(w, vm);
    let obligations = vec![(vm.clone(), Some(found.obligation))];
    let update = ConditionUpdate { at_ms: w.now, obligations, ..ConditionUpdate::default() };
    w.apply(Change::RecordConditions(update));
    found.condition
}

/// Replaces the schedule of a group from now on.
fn reschedule(w: &mut World, id: GroupId, rule: &str, every_ms: u64) {
    let schedule = Schedule { rules: vec![rule.to_owned()], from_ms: w.now, ..Schedule::default() };
    let group = w.state.groups.get_mut(&id).expect("the group");
    group.schedule = Some(schedule);
    group.policy.every_ms = every_ms;
    group.next_run_ms = crate::schedule::timing::next_run(group, w.now);
}

#[test]
fn a_schedule_that_starts_anew_all_the_time_does_not_hide_an_old_point() {
    // The first case postpones a run that is due, and the second one never lets any become due.
    for (passed, protected_steps) in [(&[DAY_MS, 7 * HOUR_MS][..], 1), (&[20 * HOUR_MS; 3][..], 2)]
    {
        let (mut w, vm, id) = protected();
        observe(&mut w, &vm);
        for (step, passed) in passed.iter().enumerate() {
            w.now += passed;
            reschedule(&mut w, id, "every 24h", DAY_MS);
            let expected =
                if step < protected_steps { Condition::Protected } else { Condition::Late };
            assert_eq!(observe(&mut w, &vm), expected, "step {step}");
        }
    }
}

#[test]
fn a_changed_schedule_makes_a_vm_late_only_when_it_misses_a_new_run() {
    // The point is of midnight, and the schedule changes at 10:00.
    let cases = [
        ("daily at 01:00", DAY_MS, 31 * HOUR_MS),
        ("daily at 09:00", DAY_MS, 39 * HOUR_MS),
        ("every 1h", HOUR_MS, 11 * HOUR_MS + 30 * MINUTE_MS),
    ];
    for (rule, every_ms, late_after_ms) in cases {
        let (mut w, vm, id) = protected();
        observe(&mut w, &vm);
        w.now = 100 * DAY_MS + 10 * HOUR_MS;
        reschedule(&mut w, id, rule, every_ms);
        assert_eq!(observe(&mut w, &vm), Condition::Protected, "{rule}");

        w.now = 100 * DAY_MS + late_after_ms - MINUTE_MS;
        assert_eq!(observe(&mut w, &vm), Condition::Protected, "{rule}");
        w.now += 2 * MINUTE_MS;
        assert_eq!(observe(&mut w, &vm), Condition::Late, "{rule}");

        reschedule(&mut w, id, "every 30days", 30 * DAY_MS);
        assert_eq!(observe(&mut w, &vm), Condition::Late, "a missed run stays missed");
    }
}

#[test]
fn a_vm_owes_no_run_from_before_it_joined_its_group() {
    let (mut w, vm, daily) = protected();
    let hourly = group(&mut w, "hourly", &[], HOUR_MS);
    observe(&mut w, &vm);
    w.now += 10 * HOUR_MS;
    observe(&mut w, &vm);

    edit(&mut w, hourly, GroupEdit { add: [vm.clone()].into(), ..GroupEdit::default() });
    assert_ne!(seen(&w, &vm).group, Some(daily));
    assert_eq!(observe(&mut w, &vm), Condition::Protected);
    w.now += 2 * HOUR_MS;
    assert_eq!(observe(&mut w, &vm), Condition::Late);
}

#[test]
fn a_run_is_owed_again_when_its_point_is_damaged() {
    let (mut w, vm, _) = protected();
    w.now += DAY_MS;
    back_up(&mut w, &vm);
    w.now += 7 * HOUR_MS;
    assert_eq!(observe(&mut w, &vm), Condition::Protected);

    let newest = w.state.latest(&vm).expect("backed up").id;
    w.apply(Change::Damage { node: "s1".into(), points: vec![(newest, 1)] });
    for _ in 0..2 {
        assert_eq!(observe(&mut w, &vm), Condition::Damaged);
    }
}

#[test]
fn no_backup_is_advised_for_a_vm_whose_first_backup_is_running() {
    let (mut w, ..) = protected();
    let new = w.vm(2, "hv1");
    assert_eq!(seen(&w, &new).severity(), Severity::Warning, "no run was due yet");
    let (job, _) = w.leased(&new, "hv1");
    let found = seen(&w, &new);
    assert!(
        found.why.ends_with("under way") && found.next.text.contains(&job.to_string()),
        "{found:?}"
    );
}

#[test]
fn a_restored_copy_is_neutral_until_it_misses_a_run_or_its_original_is_gone() {
    let mut w = World::new();
    w.now = 100 * DAY_MS;
    let (original, point) = backed_up(&mut w, 1, "hv1");
    let (copy, new) = (w.vm(2, "hv1"), w.vm(3, "hv1"));
    let manifest = w.state.points.get(&point).expect("committed").manifest;
    let restore = Restore::copy(point, manifest, "hv1".into(), "copy".into());
    let job = w.create(&original, Work::Restore(Box::new(restore))).expect("created");
    let restored_vm = Some(copy.clone());
    let report =
        AttemptReport { data_safe: true, host_clean: true, restored_vm, ..Default::default() };
    attempt(&mut w, job, report, None);
    group(&mut w, "daily", &[&copy, &new], DAY_MS);
    assert!(seen(&w, &copy).why.starts_with("is a restored copy of"), "{:?}", seen(&w, &copy));
    assert!(seen(&w, &new).why.starts_with("was never backed up"));
    assert_eq!(verdict(&w, &copy), (Condition::Restored, vec![]));
    let beside = w.state.clone();
    w.apply(Change::VmGone { vm: original });
    assert!(seen(&w, &copy).why.starts_with("was created by a restore"));
    assert_eq!(verdict(&w, &copy), (Condition::Never, vec![]));
    w.state = beside;
    w.now += 2 * DAY_MS;
    assert_eq!(verdict(&w, &copy), (Condition::Never, vec![AlarmCode::BackupMissing]));
}

#[test]
fn only_a_point_that_is_young_enough_protects_a_vm() {
    let mut w = World::new();
    w.now = 100 * DAY_MS;
    let vm = w.vm(1, "hv1");
    assert_eq!(seen(&w, &vm).condition, Condition::Ungrouped);
    group(&mut w, "daily", &[&vm], DAY_MS);
    let begun = w.now;
    let found = seen(&w, &vm);
    assert_eq!((found.condition, found.alarm), (Condition::Never, None), "no run was due yet");
    assert!(found.why.ends_with("its first run is due in 23h 50m"), "{}", found.why);
    w.now = begun + DAY_MS + 7 * HOUR_MS;
    let found = seen(&w, &vm);
    assert_eq!((found.condition, found.alarm), (Condition::Never, Some(AlarmCode::BackupMissing)));
    back_up(&mut w, &vm);
    let taken = w.now;
    let table = [
        (0, Condition::Protected, None),
        // Due 17 hours after the point. The run has six hours to create a new one.
        (17 * HOUR_MS + 5 * HOUR_MS, Condition::Protected, None),
        (17 * HOUR_MS + 7 * HOUR_MS, Condition::Late, Some(AlarmCode::BackupLate)),
        (30 * DAY_MS, Condition::Late, Some(AlarmCode::BackupLate)),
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
    w.now = 100 * DAY_MS;
    let vm = w.vm(1, "hv1");
    group(&mut w, "daily", &[&vm], DAY_MS);
    back_up(&mut w, &vm);
    fail(&mut w, &vm);
    let found = seen(&w, &vm);
    assert_eq!(
        (found.condition, found.alarm),
        (Condition::Failing, Some(AlarmCode::BackupFailing))
    );
    assert!(found.why.ends_with("ago: m"), "the reason is reported: {}", found.why);
    // The next run has started but not ended.
    let (job, epoch) = w.leased(&vm, "hv1");
    assert_eq!(seen(&w, &vm).condition, Condition::Failing);
    w.apply(Change::Cancel { job, by: "op".into() });
    assert_eq!(
        seen(&w, &vm).condition,
        Condition::Failing,
        "a cancelled run does not clear the failure"
    );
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
    w.now = 100 * DAY_MS;
    let vm = w.vm(1, "hv1");
    group(&mut w, "hourly", &[&vm], HOUR_MS);
    let right = w.now;
    w.now += 30 * DAY_MS;
    back_up(&mut w, &vm);
    w.now = right + 3 * HOUR_MS;
    let found = seen(&w, &vm);
    assert_eq!((found.condition, found.newest_ms), (Condition::Late, None), "{found:?}");
    assert!(found.why.contains("a clock was ahead"), "{found:?}");
}

#[test]
fn vms_that_cannot_be_backed_up_are_never_called_protected() {
    let mut w = World::new();
    w.now = 100 * DAY_MS;
    let (gone, off, asked, copy) = (w.vm(1, "hv1"), w.vm(2, "hv2"), w.vm(3, "hv1"), w.vm(4, "hv1"));
    group(&mut w, "daily", &[&gone, &off, &copy], DAY_MS);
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
    let overview = ProtectionOverview::of(&w.state, w.now);
    assert_eq!(overview.counts().values().sum::<usize>(), 4);
    assert!(overview.vms.values().all(|vm| !vm.why.is_empty() && vm.alarm.is_none()));
}

#[test]
fn a_vm_with_the_identity_of_another_one_is_an_alarm_and_gets_no_work() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let held_back = "it was started with the UUID of another VM; start it with its own".to_owned();
    let seen_now = VmReport { held_back, is_clone: true, ..sighting(&vm, "copy") };
    w.apply(Change::VmSeen(Box::new(seen_now)));
    let found = seen(&w, &vm);
    assert_eq!(
        (found.condition, found.alarm),
        (Condition::Failing, Some(AlarmCode::BackupFailing))
    );
    assert!(found.why.ends_with("UUID of another VM") && found.next.text.starts_with("start it"));
    assert!(!w.state.vms[&vm].is_workable());
    w.apply(Change::VmGone { vm: vm.clone() });
    assert!(!w.state.vms.contains_key(&vm), "it left nothing");
}

#[test]
fn a_semicolon_in_the_cause_of_a_blocker_does_not_begin_its_remedy() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let report = VmReport {
        held_back: r#"it has the UUID of VM "web; old""#.to_owned(),
        held_back_remedy: "start it with its own".to_owned(),
        ..sighting(&vm, "copy")
    };
    w.apply(Change::VmSeen(Box::new(report)));

    let found = seen(&w, &vm);
    assert!(found.why.ends_with(r#""web; old""#), "{}", found.why);
    assert_eq!(found.next.text, "start it with its own");
}

#[test]
fn a_vm_that_left_its_group_behind_in_another_cluster_is_an_alarm_until_it_has_it_again() {
    let mut w = World::new();
    w.now = 100 * DAY_MS;
    w.attach("far", "other");
    let old = w.vm(1, "hv1");
    let new = VmKey { realm: "other".into(), ..old.clone() };
    group(&mut w, "daily", &[&old], DAY_MS);
    back_up(&mut w, &old);
    w.apply(Change::VmGone { vm: old.clone() });
    w.apply(Change::VmSeen(Box::new(sighting(&new, "vm1"))));
    w.place(&new, "far");
    let command = format!("`outrider vm inherit {new} --from {old}`");
    let found = seen(&w, &new);
    assert_eq!(
        (found.condition, found.alarm),
        (Condition::Ungrouped, Some(AlarmCode::BackupMissing))
    );
    assert!(
        found.why.contains("group \"daily\"") && found.next.text.contains(&command),
        "{found:?}"
    );
    assert!(seen(&w, &old).next.text.contains(&command), "{:?}", seen(&w, &old));
    w.apply(Change::InheritVm { vm: new.clone(), from: old });
    assert_eq!(seen(&w, &new).condition, Condition::Protected);
}

#[test]
fn a_look_at_all_vms_finds_the_groups_that_single_looks_find() {
    let mut w = World::new();
    let vms: Vec<VmKey> = (1..40).map(|n| w.vm(n, "hv1")).collect();
    group(&mut w, "named", &[&vms[0], &vms[7]], 0);
    for (name, pattern) in [("ones", "vm1*"), ("all", "VM?*"), ("late", "*")] {
        let group = Group::new(name.to_owned(), BackupPolicy::default(), w.now);
        create_group(&mut w, Group { patterns: vec![pattern.to_owned()], ..group });
        w.now += 1;
    }
    let overview = ProtectionOverview::of(&w.state, w.now);
    for vm in &vms {
        assert_eq!(overview.vms[vm].group, w.state.group_of(vm).map(|(id, _)| id));
    }
}

#[test]
fn a_guest_completes_its_vm_only_with_each_disk_that_could_be_the_missing_one() {
    use outrider_state::facts::DiskInfo;
    use outrider_state::inventory::guests::{BlockDevice, uncovered_disks};
    let (mut w, vm, _) = protected();
    let point = change_point(&mut w, &vm, |point| {
        point.disks = [DiskInfo { id: String::new(), size_bytes: 10, slot: "0/0".into() }].into();
        point.omitted = vec![OmittedDisk::new("0/1", "lun", "it is passed through")];
    });
    let cases: [(&[(u64, bool)], &str); 6] = [
        (&[(10, false), (99, true)], ""),
        (&[(10, true), (99, false)], "b"),
        (&[(10, true), (10, true)], ""),
        (&[(10, false), (10, true)], "a"),
        (&[(10, true)], "lun"),
        (&[(10, false), (99, true), (5, false)], "c"),
    ];
    for (seen, expected) in cases {
        let device = |(&(size_bytes, is_backed_up), name): (_, char)| BlockDevice {
            name: name.into(),
            size_bytes,
            id: String::new(),
            is_backed_up,
        };
        assert_eq!(
            uncovered_disks(&Vec::from_iter(seen.iter().zip('a'..).map(device)), &point).concat(),
            expected,
            "{seen:?}"
        );
    }
}

#[test]
fn a_vm_that_is_being_replaced_is_not_called_lost_and_one_that_cannot_return_is_an_alarm() {
    let mut w = World::new();
    let (vm, point) = backed_up(&mut w, 1, "hv1");
    let manifest = w.state.points.get(&point).expect("committed").manifest;
    let mut restore = Restore::copy(point, manifest, "hv1".into(), "vm1".into());
    restore.options.overwrite = true;
    let job = w.create(&vm, Work::Restore(Box::new(restore))).expect("created");
    w.lease(job, "hv1");

    w.apply(Change::VmGone { vm: vm.clone() });
    assert!(seen(&w, &vm).why.starts_with("is being replaced"), "{:?}", seen(&w, &vm));

    w.apply(Change::Cancel { job, by: "ann".into() });
    attempt(&mut w, job, AttemptReport::default(), None);
    assert_eq!(verdict(&w, &vm), (Condition::Failing, vec![AlarmCode::BackupStopped]));
}

#[test]
fn no_name_of_a_vm_adds_a_remedy_or_turns_one_to_another_vm() {
    let mut w = World::new();
    let (vm, other) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
    let with_command = "x` `outrider group edit lab --vm vm2` `";

    for (name, by_name) in [(with_command, true), ("--wait", false), (&other.to_string(), false)] {
        w.apply(Change::VmSeen(sighting(&vm, name).into()));

        let own = RemedyVm { id: vm.to_string(), name: name.to_owned(), by_name };
        assert_eq!(seen(&w, &vm).next.remedies, [Remedy::AddToGroup { group: None, vm: own }]);
    }
}
