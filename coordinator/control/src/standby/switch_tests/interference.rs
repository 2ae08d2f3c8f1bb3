//! Switches that meet an administrator's actions, or other work on the same VMs.

use outrider_state::access::distrust::DistrustRequest;
use outrider_state::jobs::{Restore, RestorePurpose};
use outrider_state::points::unusual_change::{ChangeAssessment, ChangeHistory};

use super::*;
use crate::standby::{disks, plan, risks, sides};

impl Sites {
    pub(super) fn failed_over(count: u8) -> Self {
        let mut sites = Self::new(count);
        sites.begin(Kind::PlannedFailover, true);
        sites.run(succeed);
        sites.leader.w.now += 1_000;
        sites
    }

    pub(super) fn backed_up() -> Self {
        let mut sites = Self::new(1);
        sites.back_up_original();
        sites.report(1, StandbyPhase::Ready);
        sites
    }

    pub(super) fn back_up_original(&mut self) {
        let id = self.leader.w.backup(&key(1)).expect("created");
        let job = self.state().jobs.get(id).expect("there").clone();
        self.carry_out(1, &job, Step::BackUpAhead, Verdict::Succeed);
    }

    fn obstacle(&self, kind: Kind) -> String {
        let operation = Operation::new(JobId::random(), kind, None);
        sides::obstacle(self.state(), &self.live, &key(1), &operation).unwrap_or_default()
    }

    fn risk(&self, kind: Kind) -> String {
        let risk = risks::loss(self.state(), &key(1), kind);
        risk.map(|risk| risk.unless(false).unwrap_err().to_string()).unwrap_or_default()
    }

    fn plan_text(&mut self, kind: Kind) -> String {
        let operation = Operation::new(JobId::random(), kind, None);
        let live = &self.live;
        let outline = self.leader.decide(|_, cx| plan::outline(&key(1), &operation, live, cx));
        let (items, _) = outline.expect("it can begin");
        Vec::from_iter(items.into_iter().map(|item| item.text)).join("\n")
    }

    pub(super) fn leave_unassessed(&mut self) {
        let point = self.state().latest(&key(1)).expect("backed up").id;
        let first_point = self.state().history(&key(1))[0].id;
        let assessment = ChangeAssessment {
            history: ChangeHistory::default(),
            passed_limit_bytes: None,
            compare_with: Some(first_point),
        };
        self.leader.w.state.changes.pending.insert(key(1), (point, assessment));
    }
}

#[track_caller]
pub(super) fn assert_says(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

#[test]
fn a_standby_that_is_deleted_after_its_failover_raises_an_alarm_and_is_not_committed() {
    let mut sites = Sites::failed_over(1);
    sites.leader.w.apply(Change::VmGone { vm: standby_key(1) });
    sites.leader.w.now += 2 * problems::ABSENCE_GRACE_MS;

    assert_eq!(sites.alarms(), [AlarmCode::FailoverFailed]);
    assert_says(&sites.obstacle(Kind::Commit), "the only copy");
    assert_says(&sites.obstacle(Kind::Failback), "no host reports the standby");
    assert_says(&sites.plan_text(Kind::Undo), "neither shut down nor backed up");

    sites.leader.w.apply(Change::VmGone { vm: key(1) });
    assert_eq!(sites.obstacle(Kind::Commit), "");
}

#[test]
fn an_original_that_was_put_back_into_use_by_hand_is_not_overwritten_silently() {
    let mut sites = Sites::failed_over(1);
    assert_eq!(sites.risk(Kind::Failback), "");

    sites.set_power(&key(1), 1, "running");
    assert_says(&sites.risk(Kind::Failback), "the original is running, too");

    sites.set_power(&standby_key(1), 1, "off");
    sites.set_power(&key(1), 1, "running");
    assert_says(&sites.obstacle(Kind::Failback), "only the original is running");
    assert_says(&sites.obstacle(Kind::Commit), "the standby is not running");

    sites.set_power(&key(1), 1, "off");
    assert_eq!(sites.obstacle(Kind::Failback), "");
    assert_says(&sites.plan_text(Kind::Failback), "overwrites its changes");
}

#[test]
fn no_side_starts_while_the_other_one_runs_in_another_realm() {
    for (mut sites, side, kind) in [
        (Sites::new(1), key(1), Kind::UnplannedFailover),
        (Sites::failed_over(1), standby_key(1), Kind::Undo),
    ] {
        let twin = VmKey { realm: "third".into(), ..side.clone() };
        sites.leader.w.attach("hv3", "third");
        sites.live.attached.insert("hv3".into(), 1);
        sites.set_power(&side, 1, "off");
        sites.set_power(&twin, 1, "running");
        assert_says(&sites.obstacle(kind), "is running in \"third\"");

        sites.leader.w.place(&twin, "hv3");
        assert_says(&sites.obstacle(kind), "is running on host hv3");
    }
}

#[test]
fn no_undo_starts_an_original_beside_the_standby_of_a_forgotten_failover() {
    let mut sites = Sites::failed_over(1);
    assert_eq!(sites.obstacle(Kind::Undo), "");

    sites.leader.w.state.standbys.vms[&key(1)].failover = None;
    assert_says(&sites.obstacle(Kind::Undo), "has taken its place, and is running on host dr1");
}

#[test]
fn a_restore_of_the_vm_prevents_its_failover_unless_that_host_is_lost() {
    let mut sites = Sites::backed_up();
    let point = sites.state().latest(&key(1)).expect("backed up");
    let mut restore = Restore::copy(point.id, point.manifest, "hv1".into(), "vm1".into());
    restore.options.purpose = Some(RestorePurpose::Recover);
    sites.leader.w.create(&key(1), Work::Restore(Box::new(restore))).expect("created");
    assert_says(&sites.obstacle(Kind::UnplannedFailover), "is being restored");

    sites.live.attached.remove("hv1");
    assert_eq!(sites.obstacle(Kind::UnplannedFailover), "");
    assert_says(&sites.plan_text(Kind::UnplannedFailover), "may still be running");
}

#[test]
fn no_vm_is_off_while_another_one_of_its_group_has_an_ordinary_backup() {
    let mut sites = Sites::new(2);
    sites.begin(Kind::PlannedFailover, true);
    sites.run(only(2, Step::CheckStandby, Verdict::Wait));
    let (job, _) = sites.leader.w.leased(&key(1), "hv1");
    sites.run(succeed);
    assert_eq!(sites.running(), ["hv1"; 2]);

    let next = sites.leader.w.backup(&key(2)).expect("created");
    let next = sites.state().jobs.get(next).expect("there");
    let now_ms = sites.leader.w.now;
    let reason = schedule::waits(sites.state(), &sites.live, &JobLimits::default(), next, now_ms);
    assert_eq!(reason, Some(WaitReason::Switch));

    sites.leader.w.apply(Change::Cancel { job, by: "ann".into() });
    sites.run(only(1, Step::BackUpOriginal, Verdict::Wait));
    assert!(sites.running().is_empty());
}

#[test]
fn a_slow_check_for_unusual_changes_does_not_keep_both_sides_off() {
    let mut sites = Sites::new(1);
    sites.begin(Kind::PlannedFailover, true);
    sites.run(only(1, Step::Fence, Verdict::Wait));
    sites.leave_unassessed();
    sites.run(succeed);
    assert!(sites.running().is_empty());

    sites.leader.w.now += steps::ASSESSMENT_WAIT_MS;
    sites.run(succeed);
    assert_eq!(sites.running(), ["dr1"]);
    assert!(sites.state().unassessed_point(&standby_key(1)).is_some());
}

#[test]
fn a_check_for_unusual_changes_that_fails_ends_a_switch_before_the_shutdown() {
    let mut sites = Sites::backed_up();
    sites.leave_unassessed();
    sites.leader.w.state.changes.failures.insert(key(1), "no storage".into());
    sites.begin(Kind::PlannedFailover, true);
    sites.run(succeed);

    assert_says(sites.failure(1), "no storage");
    assert_eq!(sites.running(), ["hv1"]);
}

#[test]
fn a_failed_switch_of_a_vm_that_was_not_running_ends_with_a_running_side_or_an_alarm() {
    for (power, running, alarms) in
        [("off", vec![], vec![AlarmCode::FailoverFailed]), ("paused", vec!["hv1"], vec![])]
    {
        let mut sites = Sites::new(1);
        sites.set_power(&key(1), 1, power);
        let mut operation = Operation::new(JobId::random(), Kind::PlannedFailover, None);
        operation.options.turn_off = true;
        sites.change(StandbyChange::begin(vec![(key(1), operation)], sites.state()));
        sites.run(only(1, Step::Fence, Verdict::Fail));

        assert_eq!((sites.running(), sites.alarms()), (running, alarms), "{power}");
    }
}

#[test]
fn an_original_that_is_started_during_its_failover_gets_its_autostart_back() {
    let mut sites = Sites::new(1);
    sites.begin(Kind::PlannedFailover, true);
    sites.run(only(1, Step::Fence, Verdict::Wait));
    sites.set_power(&key(1), 1, "running");
    sites.run(only(1, Step::StartOriginal, Verdict::Wait));

    assert_eq!(sites.open_job(1).map(|(_, step)| step), Some(Step::StartOriginal));
}

#[test]
fn a_side_that_is_started_while_the_other_one_starts_ends_the_switch_with_a_warning_of_both() {
    let mut sites = Sites::new(1);
    sites.begin(Kind::PlannedFailover, true);
    sites.run(only(1, Step::Activate, Verdict::Wait));
    sites.set_power(&key(1), 1, "running");
    assert_says(sites.failure(1), "both sides may be running");

    let mut sites = Sites::failed_over(1);
    sites.begin(Kind::Failback, true);
    sites.run(only(1, Step::WriteBack, Verdict::Wait));
    sites.set_power(&standby_key(1), 1, "running");
    assert!(sites.failure(1).ends_with("was started outside Outrider"), "{}", sites.failure(1));
}

#[test]
fn an_unplanned_failover_names_a_newer_point_than_its_standby_has() {
    let mut sites = Sites::backed_up();
    assert!(!sites.plan_text(Kind::UnplannedFailover).contains("newer recovery point"));

    sites.leader.w.now += 1_000;
    sites.back_up_original();

    let newer = sites.state().latest(&key(1)).expect("backed up").id;
    assert_says(&sites.plan_text(Kind::UnplannedFailover), &format!("--point {newer}"));
}

#[test]
fn a_failback_warns_of_a_backup_that_was_taken_before_a_host_reported_its_own_failover() {
    assert!(!Sites::failed_over(1).plan_text(Kind::Failback).contains("never got"));

    let mut sites = Sites::backed_up();
    let mut report = sites.standby(1).report.clone();
    sites.leader.w.now += 1_000;
    sites.back_up_original();
    sites.set_power(&key(1), 1, "off");

    sites.leader.w.now += 1_000;
    report.revision = sites.leader.w.now;
    report.phase = StandbyPhase::FailedOver.into();
    sites.change(StandbyChange::Report { vm: key(1), host: "dr1".into(), report });
    sites.take_effect(1, Step::Activate);
    assert_says(&sites.plan_text(Kind::Failback), "changes that the standby never got");
}

#[test]
fn only_the_backup_of_an_overwritten_original_is_suspect() {
    let mut sites = Sites::failed_over(1);
    sites.begin(Kind::Failback, false);
    sites.run(only(1, Step::WriteAhead, Verdict::Fail));
    let earlier = sites.standby(1).overwritten.expect("it was written to");
    sites.set_power(&key(1), 1, "running");

    sites.leader.w.now += 1_000;
    sites.begin(Kind::Undo, false);
    sites.run(succeed);

    let state = sites.state();
    let history = state.history(&key(1));
    let suspicions = Vec::from_iter(history.iter().filter_map(|point| state.suspicion(point)));
    assert_eq!(suspicions.len(), 1, "{suspicions:?}");
    assert_says(&suspicions[0], &earlier.to_string());
    assert_eq!(state.suspicion(history.last().expect("backed up")), None);
}

#[test]
fn a_standby_is_not_ready_while_its_host_cannot_reach_the_hypervisor() {
    let mut sites = Sites::backed_up();
    let shown = |sites: &Sites| {
        status::list(sites.state(), &sites.live, sites.leader.w.now).remove(0).state
    };
    assert_eq!(shown(&sites), "ready");

    sites.live.failing_inventories.insert("dr1".into());
    assert_eq!(shown(&sites), "unreachable");
}

#[test]
fn a_refused_failover_of_a_standby_that_was_started_by_hand_does_not_call_it_off() {
    let mut sites = Sites::backed_up();
    sites.set_power(&key(1), 1, "off");
    sites.begin(Kind::UnplannedFailover, false);
    sites.leader.w.now += 1_000;
    sites.report(1, StandbyPhase::Changed);
    sites.run(only(1, Step::Activate, Verdict::Fail));

    let shown = format!("{:?}", status::list(sites.state(), &sites.live, sites.leader.w.now));
    assert_says(&shown, "the standby has not taken over");
    assert_says(&shown, "--unplanned --force");
    assert_eq!(sites.alarms(), [AlarmCode::FailoverFailed]);
}

#[test]
fn a_failover_of_a_saved_original_names_the_options_that_work() {
    let mut sites = Sites::backed_up();
    sites.set_power(&key(1), 1, "saved");

    let refusal = steps::running_original(sites.state(), &sites.live, &key(1), false);
    assert_says(&refusal.expect("refused"), "--planned --turn-off");
}

#[test]
fn a_failover_on_the_host_cancels_a_waiting_start_of_the_original() {
    let mut sites = Sites::backed_up();
    sites.set_power(&key(1), 1, "off");
    sites.begin(Kind::Undo, false);
    sites.run(only(1, Step::StartOriginal, Verdict::Wait));
    sites.take_effect(1, Step::Activate);
    sites.run(succeed);

    assert_eq!(sites.running(), ["dr1"]);
}

#[test]
fn a_failover_on_the_host_that_starts_nothing_raises_an_alarm_and_so_does_a_failed_fencing() {
    let mut sites = Sites::backed_up();
    sites.set_power(&key(1), 1, "off");
    sites.take_effect(1, Step::Activate);
    sites.set_power(&standby_key(1), 1, "off");
    sites.begin(Kind::Fencing, false);
    sites.run(succeed);
    assert_eq!(sites.alarms(), [AlarmCode::FailoverFailed]);

    sites.set_power(&standby_key(1), 1, "running");
    for (verdict, alarms) in
        [(Verdict::Fail, vec![AlarmCode::StandbyNotReady]), (Verdict::Succeed, vec![])]
    {
        sites.begin(Kind::Fencing, false);
        sites.run(only(1, Step::Fence, verdict));
        assert_eq!(sites.alarms(), alarms);
    }
}

#[test]
fn a_failback_does_not_make_a_standby_ready_that_never_started() {
    let mut sites = Sites::backed_up();
    sites.set_power(&key(1), 1, "off");
    sites.begin(Kind::UnplannedFailover, false);
    sites.take_effect(1, Step::Activate);
    sites.set_power(&standby_key(1), 1, "off");
    sites.run(only(1, Step::Activate, Verdict::Fail));
    assert_says(&sites.obstacle(Kind::Commit), "the standby is not running");

    sites.begin(Kind::Failback, true);
    sites.run(succeed);
    assert_eq!(sites.shown_state(), "start-failed");
}

#[test]
fn an_undo_that_divides_a_group_raises_an_alarm() {
    let mut sites = Sites::failed_over(2);
    sites.begin(Kind::Undo, false);
    sites.run(only(2, Step::CheckOriginal, Verdict::Fail));

    assert_eq!(sites.running(), ["hv1", "dr1"]);
    assert_eq!(sites.alarms(), [AlarmCode::StandbyNotReady]);
}

#[test]
fn a_failback_refuses_a_disk_that_the_backups_of_the_standby_cannot_read() {
    let mut sites = Sites::failed_over(1);
    let (job, epoch) = sites.leader.w.leased(&standby_key(1), "dr1");
    let mut proposal = sites.leader.w.proposal(job, epoch);
    proposal.omitted = vec![OmittedDisk::new("data", "data.img", "it is shared")];
    sites.leader.w.apply(Change::Commit(Box::new(proposal)));

    assert_says(&sites.plan_text(Kind::Failback), "backup lacks data.img");
}

#[test]
fn a_failback_to_a_new_host_names_the_disks_that_the_standby_has_gained_and_lost() {
    let mut sites = Sites::failed_over(1);
    let disk = |slot: &str| DiskInfo { id: slot.into(), size_bytes: 1, slot: slot.into() };
    let standby = sites.leader.w.state.vms.get_mut(&standby_key(1)).expect("listed");
    standby.disks = vec![disk("system"), disk("logs")];

    let warnings = disks::rebuilt_disk_warnings(sites.state(), sites.standby(1));
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert_says(&warnings[0], "lack the standby's new disk logs");
    assert_says(&warnings[1], "have disk data with its data from before");
}

#[test]
fn a_plan_names_a_newly_excluded_disk_and_an_outdated_start_order() {
    let mut sites = Sites::backed_up();
    let disk = DiskInfo { id: "data".into(), size_bytes: 1, slot: "data".into() };
    let state = &mut sites.leader.w.state;
    state.vms.get_mut(&key(1)).expect("listed").disks.push(disk.clone());
    state.exclusions.insert(key(1), vec![disk]);
    for policy in state.standbys.policies.values_mut() {
        policy.start_order.push("renamed".into());
    }

    let text = sites.plan_text(Kind::PlannedFailover);
    assert_says(&text, "the VM runs without them");
    assert_says(&text, "the start order names \"renamed\"");
}

#[test]
fn a_standby_with_a_suspect_point_is_not_ready() {
    let mut sites = Sites::backed_up();
    assert_eq!(sites.shown_state(), "ready");

    let domains = sites.state().domains_in_use().into_iter();
    let keys = domains.map(|old| (old, outrider_state::testing::domain())).collect();
    let request = DistrustRequest { host: "hv1".into(), since_ms: 0, by: "ann".into(), keys };
    assert_eq!(sites.leader.w.apply(Change::Distrust(Box::new(request))), Outcome::Done);
    assert_eq!(sites.shown_state(), "lagging");
}

#[test]
fn a_planned_failover_stops_if_its_backup_lacks_a_disk_of_which_the_plan_did_not_warn() {
    let mut sites = Sites::backed_up();
    sites.begin(Kind::PlannedFailover, true);
    sites.run(only(1, Step::BackUpAhead, Verdict::Wait));
    sites.leader.w.now += 1_000;
    sites.run(only(1, Step::BackUpAhead, Verdict::OmitDisk));
    assert_says(sites.failure(1), "now lack shared.img");
    assert_eq!(sites.running(), ["hv1"]);

    assert_says(&sites.plan_text(Kind::PlannedFailover), "the VM runs without them");
    assert_says(&sites.risk(Kind::PlannedFailover), "lack shared.img");
    assert_says(&sites.risk(Kind::PlannedFailover), "--accept-loss accepts this");
    sites.begin(Kind::PlannedFailover, true);
    sites.run(|_, _| Verdict::OmitDisk);
    assert_eq!(sites.running(), ["dr1"]);
}

#[test]
fn an_original_that_runs_in_another_realm_is_a_split_brain() {
    let mut sites = Sites::failed_over(1);
    let moved = VmKey { realm: "third".into(), ..key(1) };
    sites.leader.w.attach("hv3", "third");
    sites.set_power(&moved, 1, "running");
    assert_eq!(sites.alarms(), [AlarmCode::SplitBrain]);
    assert_eq!(sites.obstacle(Kind::Undo), "", "nobody could turn it off in a lost realm");
    sites.live.attached.insert("hv3".into(), 1);
    assert_says(&sites.obstacle(Kind::Undo), "two copies would run");

    sites.leader.w.apply(Change::VmGone { vm: key(1) });
    sites.leader.w.place(&moved, "hv3");
    assert_eq!(sites.alarms(), [AlarmCode::SplitBrain]);

    sites.set_power(&moved, 1, "off");
    assert_eq!(sites.alarms(), []);
}

#[test]
fn a_saved_or_paused_vm_blocks_a_switch_wherever_it_has_moved() {
    let moved = VmKey { realm: "third".into(), ..key(1) };

    for (power, blocks) in [("saved", true), ("paused", true), ("off", false)] {
        let cases = [
            (Sites::backed_up(), &moved, "hv3", Kind::UnplannedFailover),
            (Sites::backed_up(), &key(9), "hv1", Kind::UnplannedFailover),
            (Sites::failed_over(1), &moved, "hv3", Kind::Failback),
        ];

        for (mut sites, other, host, kind) in cases {
            sites.leader.w.attach("hv3", "third");
            sites.live.attached.insert("hv3".into(), 1);
            sites.leader.w.apply(Change::VmGone { vm: key(1) });
            sites.set_power(other, 1, power);
            sites.leader.w.place(other, host);

            let obstacle = sites.obstacle(kind);
            let reason = format!("is {power} on host {host}, where it may resume");
            assert_eq!(obstacle.contains(&reason), blocks, "{kind:?} beside {other}: {obstacle}");
        }
    }
}

#[test]
fn a_failover_does_not_start_the_changes_that_an_undo_has_discarded() {
    let mut sites = Sites::failed_over(1);
    sites.begin(Kind::Undo, false);
    sites.run(succeed);
    assert_says(&sites.obstacle(Kind::UnplannedFailover), "its undo has discarded");
    assert_says(&sites.plan_text(Kind::UnplannedFailover), "needs the storage nodes");

    let latest = sites.state().latest(&key(1)).map(|point| point.id);
    let mut forced = Operation::new(JobId::random(), Kind::UnplannedFailover, latest);
    forced.options.force = true;
    assert_eq!(sides::obstacle(sites.state(), &sites.live, &key(1), &forced), None);
    let steps = forced.plan(&key(1), sites.state()).expect("it can begin");
    assert_eq!(steps, [Step::ConfirmOff, Step::Verify, Step::Update, Step::Activate]);

    for (kind, shown) in [(Kind::Verify, "verifying"), (Kind::Update, "ready")] {
        sites.begin(kind, false);
        sites.run(succeed);
        assert_eq!(sites.shown_state(), shown);
        assert_eq!(sites.obstacle(Kind::UnplannedFailover).is_empty(), shown == "ready");
    }
}

#[test]
fn a_failback_checks_for_foreign_disks_after_the_point_of_its_failover_has_expired() {
    let mut sites = Sites::failed_over(1);
    let disk = |id: &str, slot: &str| DiskInfo { id: id.into(), size_bytes: 1, slot: slot.into() };
    let state = &mut sites.leader.w.state;
    state.standbys.vms[&key(1)].report.point_id =
        outrider_proto::ids::PointId::random().to_string();
    state.vms.get_mut(&key(1)).expect("listed").disks =
        vec![disk("system", "system"), disk("foreign", "data")];
    sites.begin(Kind::Failback, true);
    sites.run(only(1, Step::CheckOriginal, Verdict::Wait));

    let (job, _) = sites.open_job(1).expect("it waits for a host");
    let Work::Standby(check) = job.work else { panic!("not a check") };
    assert_eq!(check.work.common_slots, ["system"]);
}

#[test]
fn a_planned_failover_compares_the_standby_while_the_original_is_running() {
    for mut sites in [Sites::new(1), Sites::backed_up()] {
        sites.begin(Kind::PlannedFailover, true);
        sites.run(only(1, Step::Verify, Verdict::Fail));

        assert_says(sites.failure(1), "while comparing the standby");
        assert_eq!(sites.standby(1).last_operation.as_ref().expect("ended").stopped_unix_ms, 0);
        assert_eq!(sites.running(), ["hv1"]);
    }
}

#[test]
fn a_vm_that_has_dropped_out_of_its_group_stays_so_on_either_side() {
    let mut sites = Sites::backed_up();
    let has_dropped_out = |sites: &Sites, side: VmKey| {
        sites.state().dropouts().iter().any(|(dropout, ..)| **dropout == side)
    };
    let now_ms = sites.leader.w.now;
    for group in sites.leader.w.state.groups.values_mut() {
        group.vms.clear();
        group.dropouts.insert(key(1), now_ms);
    }

    sites.begin(Kind::PlannedFailover, true);
    sites.run(succeed);
    assert!(has_dropped_out(&sites, standby_key(1)));

    sites.begin(Kind::Failback, true);
    sites.run(succeed);
    assert_eq!(sites.running(), ["hv1"]);
    assert!(has_dropped_out(&sites, key(1)));
}

#[test]
fn the_plan_of_an_undo_names_a_disk_that_the_original_has_lost() {
    let mut sites = Sites::failed_over(1);
    let disk = |id: &str, slot: &str| DiskInfo { id: id.into(), size_bytes: 1, slot: slot.into() };

    for (data_id, is_lost) in [("data", false), ("empty", true)] {
        let mut seen = sighting(&key(1), "vm1");
        seen.state = "off".into();
        seen.disks = vec![disk("system", "system"), disk(data_id, "data")];
        sites.leader.w.apply(Change::VmSeen(seen.into()));

        let plan = sites.risk(Kind::Undo);
        assert_eq!(
            plan.contains("no longer has the disk that was in slot data"),
            is_lost,
            "{plan}"
        );
        assert!(!plan.contains("slot system"), "{plan}");
    }
}

#[test]
fn a_vm_that_was_defined_again_blocks_the_failover_of_its_former_self_and_then_is_an_alarm() {
    let mut sites = Sites::backed_up();
    sites.leader.w.apply(Change::VmGone { vm: key(1) });
    assert_eq!(sites.obstacle(Kind::UnplannedFailover), "");

    let redefined = sites.leader.w.vm(9, "hv1");
    sites.set_power(&redefined, 1, "running");
    assert_says(&sites.obstacle(Kind::UnplannedFailover), "two copies would run");
    assert!(plan::namesake_obstacle(&key(1), "dr1", &sites.live, sites.state()).is_some());

    sites.leader.w.now += 60_000;
    sites.take_effect(1, Step::Activate);
    assert!(sites.alarms().contains(&AlarmCode::SplitBrain));
}
