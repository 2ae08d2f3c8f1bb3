//! Tests the decisions for given states and times.

use std::collections::BTreeSet;

use outrider_proto::time::{DAY_MS, HOUR_MS};
use outrider_state::groups::{BackupPolicy, Group, calendar};
use outrider_state::jobs::RestoreKind;
use outrider_state::jobs::cleanup::CleanupState;
use outrider_state::testing::{World, test_restore};
use outrider_state::{Change, Command};

use super::*;
use crate::testing::create_group;

/// The first tick of a leader.
pub(super) fn decide(
    state: &State,
    live: &LeaderFacts,
    limits: &JobLimits,
    now_ms: u64,
) -> Vec<ScheduleDecision> {
    JobPlanner::default().tick(state, live, limits, now_ms)
}

fn live(hosts: &[&str]) -> LeaderFacts {
    LeaderFacts {
        attached: hosts.iter().map(|h| ((*h).to_owned(), 1)).collect(),
        ..LeaderFacts::default()
    }
}

fn all() -> LeaderFacts {
    live(&["hv1", "hv2", "hv3"])
}

fn group(w: &mut World, vms: &[&VmKey], every_ms: u64) -> GroupId {
    let policy = BackupPolicy { every_ms, ..BackupPolicy::default() };
    let group = Group::new(format!("group{}", w.state.groups.len()), policy, 10_000);
    create_group(w, Group { vms: vms.iter().copied().cloned().collect(), ..group })
}

fn leased(decisions: &[ScheduleDecision]) -> Vec<(JobId, String)> {
    decisions
        .iter()
        .filter_map(|d| match d {
            ScheduleDecision::Lease { job, host, .. } => Some((*job, host.clone())),
            _ => None,
        })
        .collect()
}

#[test]
fn a_group_runs_at_its_interval_and_missed_runs_are_one() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let id = group(&mut w, &[&vm], 1_000);
    let table = [
        (10_999, None),
        (11_000, Some(12_000)),
        (11_999, Some(12_000)),
        (12_000, Some(13_000)),
        (55_500, Some(56_000)),
    ];
    for (now, next) in table {
        let expected = next.map(|next_run_ms| ScheduleDecision::RunGroup {
            group: id,
            kind: BackupKind::Incremental,
            vms: vec![vm.clone()],
            checks: BTreeSet::new(),
            left_out: Vec::new(),
            next_run_ms,
        });
        let decided = decide(&w.state, &all(), &JobLimits::default(), now);
        assert_eq!(decided.first(), expected.as_ref(), "at {now}");
    }
}

#[test]
fn a_run_that_a_wrong_clock_put_off_for_a_year_is_due_and_an_hour_between_clocks_is_not() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let id = group(&mut w, &[&vm], HOUR_MS);
    let next = |w: &World| w.state.groups[&id].next_run_ms;
    let run = |w: &mut World, now: u64| {
        let decided = decide(&w.state, &all(), &JobLimits::default(), now);
        let Some(ScheduleDecision::RunGroup { next_run_ms, .. }) = decided.first() else {
            return false;
        };
        let run = Change::RunGroup {
            group: id,
            jobs: vec![],
            skipped: 0,
            next_run_ms: *next_run_ms,
            roll_call: None,
        };
        w.state.apply(Command { at_ms: now, change: run });
        true
    };
    let (today, in_a_year) = (HOUR_MS * 10, HOUR_MS * 9_000);
    assert!(run(&mut w, in_a_year), "a leader's clock is a year ahead");
    assert!(next(&w).is_some_and(|at| at > in_a_year));
    assert!(run(&mut w, today), "the next leader's is right");
    assert_eq!(next(&w), Some(today + HOUR_MS));
    assert!(!run(&mut w, today - HOUR_MS), "one that is an hour behind runs nothing twice");
    assert_eq!(next(&w), Some(today + HOUR_MS));
}

#[test]
fn a_group_without_interval_runs_only_when_asked() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    group(&mut w, &[&vm], 0);
    assert!(decide(&w.state, &all(), &JobLimits::default(), u64::MAX).is_empty());
}

#[test]
fn a_vm_whose_last_run_still_runs_is_skipped_and_counted() {
    let mut w = World::new();
    let (a, b) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
    let id = group(&mut w, &[&a, &b], 1_000);
    w.leased(&a, "hv1");
    let decided = decide(&w.state, &all(), &JobLimits::default(), 11_000);
    let run = ScheduleDecision::RunGroup {
        group: id,
        kind: BackupKind::Incremental,
        vms: vec![b.clone()],
        checks: BTreeSet::new(),
        left_out: vec![(a, OmissionReason::Busy)],
        next_run_ms: 12_000,
    };
    assert_eq!(decided[0], run);
    let jobs = vec![crate::testing::backup(b, Some(id), BackupKind::Full, "")];
    let change =
        Change::RunGroup { group: id, jobs, skipped: 1, next_run_ms: 12_000, roll_call: None };
    w.apply(change.clone());
    w.apply(change);
    let group = &w.state.groups[&id];
    assert_eq!((group.skipped_runs, group.next_run_ms), (1, Some(12_000)), "a run is taken once");
    assert_eq!(w.state.jobs.iter().count(), 2);
}

#[test]
fn permanently_unreachable_vms_are_left_out() {
    let mut w = World::new();
    let (a, b) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
    group(&mut w, &[&a, &b], 1_000);
    w.apply(Change::VmGone { vm: a });
    let decided = decide(&w.state, &all(), &JobLimits::default(), 11_000);
    assert!(matches!(&decided[0], ScheduleDecision::RunGroup { vms, .. } if *vms == vec![b]));
}

#[test]
fn a_backup_that_has_not_begun_ends_when_its_vm_is_off_or_gone_and_others_go_on_waiting() {
    let mut w = World::new();
    let (fresh, begun) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
    let job = w.backup(&fresh).expect("created");
    let (other, epoch) = w.leased(&begun, "hv1");
    w.apply(Change::LeaseLost { job: other, epoch, why: String::new(), not_before_ms: 0 });
    for vm in [fresh, begun] {
        w.apply(Change::VmGone { vm });
    }
    let skipped = |now: u64| {
        let decided = decide(&w.state, &all(), &JobLimits::default(), now).into_iter();
        let skipped = decided.filter_map(|d| match d {
            ScheduleDecision::Skip { job, why, .. } => Some((job, why)),
            _ => None,
        });
        skipped.collect::<Vec<_>>()
    };
    assert!(skipped(w.now).is_empty(), "it may be on its way to another host");
    let skipped = skipped(w.now + MAX_MIGRATION_GAP_MS);
    assert!(
        matches!(&skipped[..], [(id, why)] if *id == job && why.contains("no host")),
        "{skipped:?}"
    );
}

#[test]
fn limits_per_host_and_fabric_hold() {
    let mut w = World::new();
    for n in 0..20 {
        let host = ["hv1", "hv2"][usize::from(n % 2)];
        let vm = w.vm(n, host);
        w.backup(&vm).expect("created");
    }
    let decided = leased(&decide(&w.state, &all(), &JobLimits::default(), w.now));
    assert_eq!(decided.len(), 8);
    assert_eq!(decided.iter().filter(|(_, host)| host == "hv1").count(), 4);
    let tight = JobLimits { fabric: 3, ..JobLimits::default() };
    assert_eq!(leased(&decide(&w.state, &all(), &tight, w.now)).len(), 3);
    for (job, host) in &decided {
        w.lease(*job, host);
    }
    assert!(leased(&decide(&w.state, &all(), &JobLimits::default(), w.now)).is_empty());
    let waiting = w.state.jobs.unfinished().find(|j| j.lease().is_none()).expect("some wait");
    let why = waits(&w.state, &all(), &JobLimits::default(), waiting, w.now);
    assert!(matches!(why, Some(WaitReason::HostBusy(_))), "{why:?}");
    w.apply(Change::LimitHost { host: "hv2".into(), backups: None, restores: None, jobs: Some(6) });
    let more = leased(&decide(&w.state, &all(), &JobLimits::default(), w.now));
    assert_eq!(more.iter().map(|(_, host)| host.as_str()).collect::<Vec<_>>(), ["hv2", "hv2"]);
}

#[test]
fn a_job_that_has_begun_goes_before_one_that_has_not() {
    let mut w = World::new();
    let first = w.vm(1, "hv1");
    let fresh = w.backup(&first).expect("created");
    let second = w.vm(2, "hv1");
    let (begun, _) = w.leased(&second, "hv1");
    w.place(&second, "hv2");
    let tight = JobLimits { fabric: 1, ..JobLimits::default() };
    assert_eq!(leased(&decide(&w.state, &all(), &tight, w.now)), [(begun, "hv2".to_owned())]);
    assert_ne!(begun, fresh);
}

#[test]
fn a_job_waits_for_its_host_its_layout_and_its_back_off_and_says_so() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let job = w.backup(&vm).expect("created");
    let limits = JobLimits::default();
    let why = |w: &World, live: &LeaderFacts, now: u64| {
        waits(&w.state, live, &limits, w.state.jobs.get(job).expect("there"), now)
    };
    assert_eq!(why(&w, &all(), w.now), None);
    assert_eq!(why(&w, &live(&["hv2"]), w.now), Some(WaitReason::HostUnreachable("hv1".into())));
    let slots = std::mem::take(&mut w.state.storage.layout);
    assert_eq!(why(&w, &all(), w.now), Some(WaitReason::NoLayout));
    w.state.storage.layout = slots;
    let outrider_state::Outcome::Leased(epoch) = w.lease(job, "hv1") else { panic!("not leased") };
    let at = w.now + 500;
    w.finish(job, epoch, true, Some(at));
    assert_eq!(why(&w, &all(), at - 1), Some(WaitReason::BackOff(at)));
    assert_eq!(why(&w, &all(), at), None);
    w.apply(Change::HostDown { host: "hv1".into() });
    assert_eq!(why(&w, &all(), at), Some(WaitReason::HostDown("hv1".into())));
    w.apply(Change::VmGone { vm });
    assert_eq!(why(&w, &all(), at), Some(WaitReason::NoHost));
}

#[test]
fn open_cleanup_tasks_start_jobs_that_back_off_until_the_host_is_clean() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let (job, epoch) = w.leased(&vm, "hv1");
    let outrider_state::Outcome::CleanupTask(duty) = w.cleanup_task(job, epoch, "cp") else {
        panic!("no cleanup task")
    };
    let limits = JobLimits { back_off_ms: 1_000, back_off_max_ms: 3_000, ..JobLimits::default() };
    let cleanup = |w: &World, now: u64| {
        decide(&w.state, &all(), &limits, now).iter().any(
            |d| matches!(d, ScheduleDecision::Cleanup { vm, .. } if *vm == outrider_state::testing::key(1)),
        )
    };
    assert!(!cleanup(&w, w.now), "the job itself still works on it");
    w.commit(job, epoch);
    w.finish(job, epoch, false, None);
    assert!(cleanup(&w, w.now), "at once after the job");
    for wait in [1_000, 2_000, 3_000, 3_000] {
        let work = Work::Cleanup { why: String::new() };
        let job = w.create(&vm, work).expect("created");
        let outrider_state::Outcome::Leased(epoch) = w.lease(job, "hv1") else {
            panic!("no lease")
        };
        w.finish(job, epoch, false, None);
        assert!(!cleanup(&w, w.now + wait - 1));
        assert!(cleanup(&w, w.now + wait));
    }
    let job = w.create(&vm, Work::Cleanup { why: String::new() }).expect("created");
    let outrider_state::Outcome::Leased(epoch) = w.lease(job, "hv1") else { panic!("no lease") };
    w.step((job, epoch), duty, CleanupState::Done);
    w.finish(job, epoch, true, None);
    assert!(!cleanup(&w, u64::MAX));
    assert!(w.state.failed_cleanups.is_empty());
}

#[test]
fn what_a_host_that_leaves_shows_of_ours_is_cleaned_up_once_for_each_look() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let cleanups = |w: &World, seen: u64| {
        let live = LeaderFacts { orphans: [(vm.clone(), seen)].into(), ..all() };
        let decisions = decide(&w.state, &live, &JobLimits::default(), w.now);
        decisions.iter().filter(|d| matches!(d, ScheduleDecision::Cleanup { .. })).count()
    };
    let seen = w.now;
    assert_eq!(cleanups(&w, seen), 1);
    let job = w.create(&vm, Work::Cleanup { why: String::new() }).expect("created");
    assert_eq!(cleanups(&w, seen), 0, "one is on its way");
    let outrider_state::Outcome::Leased(epoch) = w.lease(job, "hv1") else { panic!("no lease") };
    w.finish(job, epoch, true, None);
    assert_eq!(cleanups(&w, seen), 0, "what was seen before may be gone");
    assert_eq!(cleanups(&w, w.now), 1, "it is there still");
}

#[test]
fn failed_attempts_are_tried_again_so_often_and_no_oftener() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let id = w.backup(&vm).expect("created");
    let limits = JobLimits { back_off_ms: 100, ..JobLimits::default() };
    let mut waited = Vec::new();
    loop {
        let outrider_state::Outcome::Leased(epoch) = w.lease(id, "hv1") else { panic!("no lease") };
        let now = w.now;
        let at = retry_at(&w.state, w.state.jobs.get(id).expect("there"), true, &limits, now);
        w.finish(id, epoch, true, at);
        match at {
            Some(at) => waited.push(at - now),
            None => break,
        }
    }
    assert_eq!(waited, [100, 200]);
    assert!(w.state.jobs.get(id).expect("there").has_ended());
    let job = w.backup(&vm).expect("created");
    let job = w.state.jobs.get(job).expect("there");
    let retried = retry_at(&w.state, job, false, &limits, 0);
    assert_eq!(retried, None, "the agent knows that it cannot succeed");
}

#[test]
fn a_restore_is_not_given_up_while_its_vm_runs_from_the_recovery_point() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    w.vm(2, "hv1");
    let (backup, epoch) = w.leased(&vm, "hv1");
    let outrider_state::Outcome::Committed(point) = w.commit(backup, epoch) else {
        panic!("not committed")
    };
    w.finish(backup, epoch, true, None);
    let limits = JobLimits { runs: 1, ..JobLimits::default() };
    let mut lends = |name: &str, instant| {
        let Work::Restore(mut restore) = test_restore(point, "hv1") else { unreachable!() };
        restore.kind = if instant { RestoreKind::Instant } else { RestoreKind::Vm };
        restore.name = name.to_owned();
        let id = w.create(&vm, Work::Restore(restore)).expect("created");
        assert!(
            !is_instant_recovery_active(&w.state, w.state.jobs.get(id).expect("there")),
            "not begun"
        );
        let outrider_state::Outcome::Leased(epoch) = w.lease(id, "hv1") else { panic!("no lease") };
        let job = w.state.jobs.get(id).expect("there");
        let lends = is_instant_recovery_active(&w.state, job);
        assert_eq!(retry_at(&w.state, job, true, &limits, w.now).is_some(), lends);
        w.finish(id, epoch, true, None);
        lends
    };
    assert!(lends("vm2", true));
    assert!(!lends("vm2", false) && !lends("not made yet", true));
}

#[test]
fn vms_that_run_from_their_recovery_points_neither_wait_for_a_place_nor_take_one() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let (backup, epoch) = w.leased(&vm, "hv1");
    let outrider_state::Outcome::Committed(point) = w.commit(backup, epoch) else {
        panic!("not committed")
    };
    w.finish(backup, epoch, true, None);
    let Work::Restore(mut restore) = test_restore(point, "hv1") else { unreachable!() };
    restore.kind = RestoreKind::Instant;
    for n in 2..6 {
        let vm = w.vm(n, "hv1");
        let created =
            if n < 4 { w.create(&vm, Work::Restore(restore.clone())) } else { w.backup(&vm) };
        created.expect("created");
    }
    let limits = JobLimits { per_host: 1, ..JobLimits::default() };
    assert_eq!(leased(&decide(&w.state, &all(), &limits, w.now)).len(), 3, "and one backup");
}

/// Monday, 5 January 2026, 00:00 UTC.
const MONDAY: u64 = 1_767_571_200_000;

#[test]
fn a_calendar_runs_at_its_times_within_its_window_and_not_while_the_group_is_paused() {
    let mut w = World::new();
    w.now = MONDAY;
    let vm = w.vm(1, "hv1");
    let id = group(&mut w, &[&vm], DAY_MS);
    let found = w.state.groups.get_mut(&id).expect("made");
    found.schedule = Some(calendar::Schedule {
        rules: vec!["full sun at 12:00".into(), "daily at 22:00".into()],
        zone: "UTC".into(),
        window: vec!["20:00-06:00".into()],
        ..calendar::Schedule::default()
    });
    found.next_run_ms = timing::next_run(found, MONDAY);
    let run = |w: &World, now: u64| {
        let decided = decide(&w.state, &all(), &JobLimits::default(), now).into_iter().next()?;
        let ScheduleDecision::RunGroup { kind, next_run_ms, .. } = decided else { return None };
        Some((kind, next_run_ms))
    };
    let incremental = BackupKind::Incremental;
    assert_eq!(run(&w, MONDAY + 22 * HOUR_MS - 1), None);
    assert_eq!(run(&w, MONDAY + 22 * HOUR_MS), Some((incremental, MONDAY + DAY_MS + 22 * HOUR_MS)));
    // The group missed its runs for two days, and noon is outside its backup window.
    assert_eq!(run(&w, MONDAY + 2 * DAY_MS + 12 * HOUR_MS), None);
    assert_eq!(
        run(&w, MONDAY + 2 * DAY_MS + 20 * HOUR_MS),
        Some((incremental, MONDAY + 2 * DAY_MS + 22 * HOUR_MS))
    );
    // Sunday's run was due at noon and waits for the evening.
    let sunday = MONDAY + 6 * DAY_MS;
    let found = w.state.groups.get_mut(&id).expect("made");
    found.next_run_ms = timing::next_run(found, sunday);
    assert_eq!(found.next_run_ms, Some(sunday + 20 * HOUR_MS));
    assert_eq!(timing::first_run_after(found, sunday + 21 * HOUR_MS), Some(sunday + 22 * HOUR_MS));
    assert_eq!(run(&w, sunday + 20 * HOUR_MS), Some((BackupKind::Full, sunday + 22 * HOUR_MS)));
    w.state.groups.get_mut(&id).expect("made").paused =
        Some(outrider_state::groups::change::PauseRecord { by: "op".into(), since_ms: 0 });
    assert_eq!(run(&w, sunday + 20 * HOUR_MS), None);
}

#[test]
fn each_group_gets_its_turn_and_the_vm_with_the_oldest_point_comes_first() {
    let mut w = World::new();
    let vms: Vec<VmKey> = (0..8).map(|n| w.vm(n, "hv1")).collect();
    let (large, small) = (group(&mut w, &[], 0), group(&mut w, &[], 0));
    // The first VM was backed up, and the others never were.
    let (job, epoch) = w.leased(&vms[0], "hv1");
    w.commit(job, epoch);
    w.finish(job, epoch, true, None);
    let run = |group: GroupId, vms: &[VmKey]| {
        let job =
            |vm: &VmKey| crate::testing::backup(vm.clone(), Some(group), BackupKind::Full, "");
        let jobs = vms.iter().map(job).collect::<Vec<_>>();
        Change::Many(jobs.into_iter().map(|job| Change::CreateJob(Box::new(job))).collect())
    };
    w.apply(run(large, &vms[..6]));
    w.apply(run(small, &vms[6..]));
    let decided = leased(&decide(&w.state, &all(), &JobLimits::default(), w.now));
    let groups: Vec<_> =
        decided.iter().map(|(job, _)| w.state.jobs.get(*job).expect("there").group).collect();
    assert_eq!(groups, [Some(large), Some(small), Some(large), Some(small)]);
    let many = JobLimits { per_host: 6, ..JobLimits::default() };
    let first = leased(&decide(&w.state, &all(), &many, w.now));
    let is_first = |(job, _): &(JobId, String)| w.state.jobs.get(*job).expect("there").vm == vms[0];
    assert!(!first.iter().any(is_first), "it can wait longest");
}

#[test]
fn backups_of_one_volume_and_of_few_storage_nodes_are_limited() {
    let mut w = World::new();
    for n in 0..6 {
        let vm = w.vm(n, ["hv1", "hv2"][usize::from(n % 2)]);
        let volume = if n < 4 { "Volume1" } else { "Volume2" };
        let mut facts = outrider_state::testing::sighting(&vm, "vm");
        facts.traits.volumes = vec![volume.into()];
        w.apply(Change::VmSeen(Box::new(facts)));
        w.backup(&vm).expect("created");
    }
    let live = LeaderFacts { storage_nodes: 3, ..all() };
    let started = |limits: &JobLimits, live: &LeaderFacts| {
        leased(&decide(&w.state, live, limits, w.now)).len()
    };
    let volumes = JobLimits { per_volume: Some(1), ..JobLimits::default() };
    assert_eq!(started(&volumes, &live), 2, "one on each volume, whatever the host");
    // Each job writes three replicas, so it counts on three storage nodes.
    let storage = JobLimits { per_storage_node: Some(4), ..JobLimits::default() };
    assert_eq!(started(&storage, &live), 4);
    assert_eq!(started(&storage, &LeaderFacts { storage_nodes: 2, ..live }), 2);
}

/// Creates a backup each for more VMs on `hv1` than one tick looks at.
fn crowd(w: &mut World, group: GroupId) {
    let first = w.vm(1, "hv1");
    let like = w.state.vms[&first].clone();
    let jobs = (0..MAX_JOBS_PER_TICK + 10).map(|_| {
        let vm = VmKey { guid: outrider_proto::ids::VmGuid::random(), ..first.clone() };
        w.state.vms.insert(vm.clone(), like.clone());
        let mut job = crate::testing::backup(vm, Some(group), BackupKind::Full, "");
        job.scheduled = true;
        Change::CreateJob(Box::new(job))
    });
    let jobs = jobs.collect();
    w.apply(Change::Many(jobs));
}

#[test]
fn a_job_behind_thousands_that_cannot_start_starts_and_they_are_tried_again() {
    let mut w = World::new();
    let id = group(&mut w, &[], 0);
    crowd(&mut w, id);
    let last = crate::testing::backup(w.vm(2, "hv2"), Some(id), BackupKind::Full, "");
    w.apply(Change::CreateJob(Box::new(last.clone())));
    let mut planner = JobPlanner::default();
    let mut tick =
        |host| leased(&planner.tick(&w.state, &live(&[host]), &JobLimits::default(), w.now));
    assert_eq!(tick("hv2"), []);
    assert_eq!(tick("hv2"), [(last.id, "hv2".to_owned())]);
    assert_eq!(tick("hv1").len(), 4);
}

#[test]
fn thousands_of_backups_of_a_deleted_group_are_all_cancelled_and_none_starts_meanwhile() {
    let mut w = World::new();
    crowd(&mut w, GroupId::random());
    let mut planner = JobPlanner::default();
    let ticks = (0..2).flat_map(|_| planner.tick(&w.state, &all(), &JobLimits::default(), w.now));
    let skipped = ticks.map(|decision| match decision {
        ScheduleDecision::Skip { job, .. } => job,
        other => panic!("{other:?}"),
    });
    assert_eq!(skipped.collect::<BTreeSet<_>>().len(), MAX_JOBS_PER_TICK + 10);
}
