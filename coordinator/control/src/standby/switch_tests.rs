//! Failovers and failbacks, with hosts that succeed or fail as each test says.

mod fitness;
mod interference;
mod outages;
mod stored;
mod unplanned;

use outrider_proto::ids::{JobId, VmKey};
use outrider_proto::model::{HostFeature, OmittedDisk};
use outrider_proto::rpc::{PlanItem, StandbyOperation as Kind, StandbyPhase};
use outrider_state::facts::{Consistency, DiskInfo};
use outrider_state::jobs::{AttemptReport, Job, Work};
use outrider_state::standby::{
    INTERRUPTION_WATCH_MS, Operation, Standby, StandbyChange, StandbyPolicy, StandbyReport, Step,
};
use outrider_state::testing::{key, sighting};
use outrider_state::{Change, Outcome, State};

use super::{downtime, problems, stalls, status, steps};
use crate::alarm::AlarmCode;
use crate::instances::present;
use crate::schedule::{self, JobPlanner, LeaderFacts, ScheduleDecision, WaitReason};
use crate::settings::JobLimits;
use crate::testing::TestLeader;

/// What a host does with the job of a step.
#[derive(Clone, Copy, PartialEq)]
enum Verdict {
    Succeed,
    Fail,
    /// No host takes the job.
    Wait,
    /// A backup succeeds without the VM's second disk.
    LoseDisk,
    /// A backup succeeds, and names a third disk that it cannot read.
    OmitDisk,
}

/// The VMs 1 to `count` on `hv1`, which start in this order, and their standbys on `dr1`.
struct Sites {
    leader: TestLeader,
    live: LeaderFacts,
    count: u8,
}

fn standby_key(number: u8) -> VmKey {
    VmKey { realm: "dr".into(), ..key(100 + number) }
}

/// One step of one VM gets the verdict, and all others succeed.
fn only(number: u8, step: Step, verdict: Verdict) -> impl Fn(u8, Step) -> Verdict {
    move |own_number, own_step| {
        if (own_number, own_step) == (number, step) { verdict } else { Verdict::Succeed }
    }
}

fn succeed(_: u8, _: Step) -> Verdict {
    Verdict::Succeed
}

impl Sites {
    fn new(count: u8) -> Self {
        let attached = ["hv1", "dr1"].map(|host| (host.to_owned(), 1)).into();
        let live = LeaderFacts { attached, ..LeaderFacts::default() };
        let mut sites = Self { leader: TestLeader::new(), live, count };
        sites.leader.w.attach("dr1", "dr");

        for number in 1..=count {
            let vm = sites.leader.w.vm(number, "hv1");
            let group = sites.leader.w.group_with(&format!("group{number}"), &vm);
            let hosts = vec!["dr1".to_owned()];
            let policy = StandbyPolicy { hosts, max_lag_ms: u64::MAX, ..StandbyPolicy::default() };
            sites.change(StandbyChange::SetPolicy(group, Some(policy)));
            sites.change(StandbyChange::Add { vm, host: "dr1".into() });
            sites.report(number, StandbyPhase::Ready);
        }
        sites
    }

    fn state(&self) -> &State {
        &self.leader.w.state
    }

    fn standby(&self, number: u8) -> &Standby {
        &self.state().standbys.vms[&key(number)]
    }

    fn change(&mut self, change: StandbyChange) {
        assert_eq!(self.leader.w.apply(Change::Standby(Box::new(change))), Outcome::Done);
    }

    fn report(&mut self, number: u8, phase: StandbyPhase) {
        let verified = self.standby(number).to_verify.filter(|_| phase == StandbyPhase::Ready);
        let held = verified.or(self.state().latest(&key(number)).map(|point| point.id));
        let report = StandbyReport {
            name: format!("vm{number}"),
            revision: self.leader.w.now,
            phase: phase.into(),
            guid: standby_key(number).guid.to_string(),
            point_id: held.map(|id| id.to_string()).unwrap_or_default(),
            ..StandbyReport::default()
        };
        self.change(StandbyChange::Report { vm: key(number), host: "dr1".into(), report });
    }

    fn set_power(&mut self, vm: &VmKey, number: u8, power: &str) {
        let mut seen = sighting(vm, &format!("vm{number}"));
        seen.state = power.into();
        self.leader.w.apply(Change::VmSeen(seen.into()));
    }

    fn begin(&mut self, kind: Kind, needs_all: bool) {
        let new = Operation { needs_all, ..Operation::new(JobId::random(), kind, None) };
        let operations = (1..=self.count)
            .map(|number| (key(number), Operation { order: number.into(), ..new.clone() }));
        self.change(StandbyChange::begin(operations.collect(), self.state()));
    }

    /// Plays the leader and the hosts until nothing changes any more.
    fn run(&mut self, verdict_of: impl Fn(u8, Step) -> Verdict) {
        let mut has_changed = true;
        while std::mem::take(&mut has_changed) {
            for number in 1..=self.count {
                let vm = key(number);
                let live = &self.live;
                let change = self
                    .leader
                    .decide(|_, cx| steps::advance(&vm, &cx.state.standbys.vms[&vm], live, cx));
                if let Some(change) = change {
                    self.change(change);
                    has_changed = true;
                }

                if let Some((job, step)) = self.open_job(number)
                    && verdict_of(number, step) != Verdict::Wait
                {
                    self.carry_out(number, &job, step, verdict_of(number, step));
                    has_changed = true;
                }
            }
        }
    }

    fn open_job(&self, number: u8) -> Option<(Job, Step)> {
        let operation = self.standby(number).operation.as_ref()?;
        let job = self.state().jobs.get(operation.job?).filter(|job| !job.has_ended())?;
        Some((job.clone(), operation.steps[0]))
    }

    fn carry_out(&mut self, number: u8, job: &Job, step: Step, verdict: Verdict) {
        let host = match &job.work {
            Work::Standby(work) => work.host.clone(),
            Work::Restore(restore) => restore.host.clone(),
            _ => self.state().vms[&job.vm].host.clone().expect("placed"),
        };
        let Outcome::Leased(epoch) = self.leader.w.lease(job.id, &host) else {
            panic!("{step:?} is not leased");
        };

        let has_succeeded = verdict != Verdict::Fail;
        if has_succeeded && matches!(job.work, Work::Backup { .. }) {
            let disk = |slot: &str| DiskInfo { id: slot.into(), size_bytes: 1, slot: slot.into() };
            let mut proposal = self.leader.w.proposal(job.id, epoch);
            proposal.consistency = Consistency::Off;
            proposal.disks = vec![disk("system"), disk("data")];
            proposal.disks.truncate(if verdict == Verdict::LoseDisk { 1 } else { 2 });
            if verdict == Verdict::OmitDisk {
                proposal.omitted = vec![OmittedDisk::new("shared", "shared.img", "it is shared")];
            }
            self.leader.w.apply(Change::Commit(Box::new(proposal)));
        } else if has_succeeded {
            self.take_effect(number, step);
        }

        let report = AttemptReport {
            data_safe: has_succeeded,
            host_clean: true,
            ..AttemptReport::default()
        };
        let report = Box::new(report);
        self.leader.w.apply(Change::Finish { job: job.id, epoch, report, retry_at_ms: None });
    }

    fn take_effect(&mut self, number: u8, step: Step) {
        let active = standby_key(number);
        match step {
            Step::Update | Step::Verify => self.report(number, StandbyPhase::Ready),
            Step::StopOriginal => self.set_power(&key(number), number, "off"),
            Step::StartOriginal => self.set_power(&key(number), number, "running"),
            Step::StopStandby => self.set_power(&active, number, "off"),
            Step::Activate => {
                self.set_power(&active, number, "running");
                self.leader.w.place(&active, "dr1");
                if self.standby(number).failover.is_none() {
                    self.report(number, StandbyPhase::FailedOver);
                }
            }
            Step::Deactivate => {
                self.leader.w.apply(Change::VmGone { vm: active });
                self.report(number, StandbyPhase::Changed);
            }
            _ => {}
        }
    }

    /// The hosts of all VMs that are running, in the order of the VMs.
    fn running(&self) -> Vec<&str> {
        let sides = (1..=self.count).flat_map(|number| [key(number), standby_key(number)]);
        let vms = sides.filter_map(|side| present(self.state(), &side));
        vms.filter(|vm| vm.state.is_running()).filter_map(|vm| vm.host.as_deref()).collect()
    }

    fn failure(&self, number: u8) -> &str {
        assert_eq!(self.standby(number).operation, None);
        &self.standby(number).last_operation.as_ref().expect("it has ended").failure
    }

    fn shown_state(&self) -> String {
        status::list(self.state(), &self.live, self.leader.w.now).remove(0).state
    }

    fn alarms(&self) -> Vec<AlarmCode> {
        status::alarms(self.state(), self.leader.w.now).iter().map(|alarm| alarm.code).collect()
    }
}

#[test]
fn a_group_stays_on_its_site_whichever_vm_fails_before_the_first_start() {
    let steps = [Step::StopOriginal, Step::BackUpOriginal, Step::Fence];
    let failures = steps.into_iter().flat_map(|step| [(1, step), (2, step), (3, step)]);

    for (number, step) in failures.chain([(1, Step::Activate)]) {
        let mut sites = Sites::new(3);
        sites.begin(Kind::PlannedFailover, true);
        sites.run(only(number, step, Verdict::Fail));

        assert_eq!(sites.running(), ["hv1"; 3], "vm{number} fails at {step:?}");
        let other = sites.failure(number % 3 + 1);
        assert!(other.contains(&format!("\"vm{number}\" cannot switch")), "{other}");
    }
}

#[test]
fn a_group_stays_failed_over_whichever_vm_cannot_fail_back() {
    for step in [Step::StopStandby, Step::BackUpStandby, Step::WriteBack] {
        for number in 1..=2 {
            let mut sites = Sites::new(2);
            sites.begin(Kind::PlannedFailover, true);
            sites.run(succeed);
            sites.begin(Kind::Failback, true);
            sites.run(only(number, step, Verdict::Fail));

            assert_eq!(sites.running(), ["dr1"; 2], "vm{number} fails at {step:?}");
        }
    }
}

#[test]
fn the_vms_that_have_started_return_if_a_later_one_cannot_start() {
    for number in 2..=3 {
        let mut sites = Sites::new(3);
        sites.begin(Kind::PlannedFailover, true);
        sites.run(only(number, Step::Activate, Verdict::Fail));
        assert_eq!(sites.running(), ["hv1"; 3], "vm{number} cannot fail over");

        let mut sites = Sites::new(3);
        sites.begin(Kind::PlannedFailover, true);
        sites.run(succeed);
        sites.begin(Kind::Failback, true);
        sites.run(only(number, Step::StartOriginal, Verdict::Fail));
        assert_eq!(sites.running(), ["dr1"; 3], "vm{number} cannot fail back");
    }
}

#[test]
fn a_standby_runs_again_if_its_change_to_another_point_fails() {
    for step in [Step::BackUpStandby, Step::Deactivate, Step::Verify, Step::Update] {
        let mut sites = Sites::new(1);
        sites.begin(Kind::PlannedFailover, false);
        sites.run(succeed);

        let point = sites.state().history(&standby_key(1))[0].id;
        let operation = Operation::new(JobId::random(), Kind::UnplannedFailover, Some(point));
        sites.change(StandbyChange::begin(vec![(key(1), operation)], sites.state()));
        sites.run(only(1, step, Verdict::Wait));
        let (job, _) = sites.open_job(1).expect("the step has begun");
        sites.carry_out(1, &job, step, Verdict::Fail);
        sites.run(succeed);

        assert!(sites.failure(1).contains("the standby runs again"), "{step:?}");
        assert_eq!(sites.running(), ["dr1"], "{step:?}");
        assert!(sites.standby(1).active().is_some(), "{step:?}");
    }
}

#[test]
fn a_running_standby_is_not_shut_down_for_a_backup_that_no_storage_node_can_take() {
    let mut sites = Sites::new(1);
    sites.begin(Kind::PlannedFailover, false);
    sites.run(succeed);
    sites.live.write_outage = vec!["s1".into()];
    for host in sites.leader.w.state.hosts.values_mut() {
        let mut capabilities = host.capabilities().into_owned();
        capabilities.features.push(HostFeature::Standbys.as_str().into());
        host.capabilities = Some(capabilities);
    }

    let point = sites.state().history(&standby_key(1))[0].id;
    let is_refused = |kind, point| {
        let operation = Operation::new(JobId::random(), kind, point);
        let obstacle = super::plan::obstacle(sites.state(), &sites.live, &key(1), &operation);
        obstacle.is_some_and(|why| why.contains("free space on s1"))
    };
    assert!(is_refused(Kind::Undo, None));
    assert!(is_refused(Kind::Failback, None));
    assert!(is_refused(Kind::UnplannedFailover, Some(point)));
    assert!(!is_refused(Kind::UnplannedFailover, None));
}

#[test]
fn the_old_side_starts_again_if_the_storage_is_lost_during_the_downtime() {
    let mut sites = Sites::new(1);
    sites.live.storage_outage = vec!["s1".into()];
    sites.live.write_outage_ms = 2 * stalls::MAX_STALL_MS;
    sites.begin(Kind::PlannedFailover, false);
    sites.run(only(1, Step::BackUpAhead, Verdict::Wait));
    assert!(sites.open_job(1).is_some(), "it waits while the original runs");

    sites.live.write_outage_ms = stalls::MAX_STALL_MS / 2;
    sites.run(only(1, Step::BackUpOriginal, Verdict::Wait));
    assert_eq!(sites.running(), [""; 0], "it waits for a short outage");

    sites.live.write_outage_ms = 2 * stalls::MAX_STALL_MS;
    sites.run(only(1, Step::BackUpOriginal, Verdict::Wait));
    assert_eq!(sites.running(), ["hv1"]);
    assert!(sites.failure(1).contains("start s1"), "{}", sites.failure(1));
}

#[test]
fn a_partial_switch_leaves_a_group_on_two_sites_with_an_alarm() {
    for step in [Step::StopOriginal, Step::Activate] {
        let mut sites = Sites::new(3);
        sites.begin(Kind::PlannedFailover, false);
        sites.run(only(2, step, Verdict::Fail));

        assert_eq!(sites.running(), ["dr1", "hv1", "dr1"]);
        assert_eq!(sites.alarms(), [AlarmCode::StandbyNotReady]);
    }
}

#[test]
fn a_vm_keeps_running_on_its_new_side_with_an_alarm_if_the_way_back_is_broken() {
    for (second_fault, running, alarms) in [
        ((1, Step::WriteBack), vec!["dr1", "hv1"], vec![AlarmCode::StandbyNotReady; 2]),
        ((1, Step::CheckOriginal), vec!["dr1", "hv1"], vec![AlarmCode::StandbyNotReady; 2]),
        ((2, Step::StartOriginal), vec!["dr1"], vec![AlarmCode::FailoverFailed]),
    ] {
        let mut sites = Sites::new(2);
        sites.begin(Kind::PlannedFailover, true);
        sites.run(only(2, Step::Activate, Verdict::Wait));
        let faults = [(2, Step::Activate), second_fault];
        sites.run(
            |number, step| {
                if faults.contains(&(number, step)) { Verdict::Fail } else { Verdict::Succeed }
            },
        );

        assert_eq!((sites.running(), sites.alarms()), (running, alarms), "{second_fault:?}");
    }
}

#[test]
fn a_failure_ends_the_last_backups_of_the_other_vms() {
    let mut sites = Sites::new(2);
    sites.begin(Kind::PlannedFailover, true);
    sites.run(|number, step| match (number, step) {
        (1, Step::Fence) => Verdict::Fail,
        (2, Step::BackUpOriginal) => Verdict::Wait,
        _ => Verdict::Succeed,
    });

    assert_eq!(sites.running(), ["hv1"; 2]);
}

#[test]
fn no_side_starts_from_a_last_backup_that_lacks_a_planned_disk() {
    let mut sites = Sites::new(1);
    sites.begin(Kind::PlannedFailover, true);
    sites.run(only(1, Step::BackUpOriginal, Verdict::LoseDisk));
    assert_eq!(sites.running(), ["hv1"]);
    assert!(sites.failure(1).contains("disk data was detached"), "{}", sites.failure(1));

    sites.begin(Kind::PlannedFailover, true);
    sites.run(succeed);
    sites.begin(Kind::Failback, true);
    sites.run(only(1, Step::BackUpStandby, Verdict::LoseDisk));
    assert_eq!(sites.running(), ["dr1"]);
    assert!(sites.failure(1).contains("disk data was detached"), "{}", sites.failure(1));
}

#[test]
fn the_last_backup_starts_in_a_full_fabric_and_no_other_backup_gets_in_its_way() {
    let mut sites = Sites::new(1);
    let limits = JobLimits { fabric: 1, per_host: 1, ..JobLimits::default() };
    sites.begin(Kind::PlannedFailover, true);
    sites.run(only(1, Step::StopOriginal, Verdict::Wait));

    let now_ms = sites.leader.w.now;
    let ordinary = sites.leader.w.backup(&key(1)).expect("created");
    let ordinary = sites.state().jobs.get(ordinary).expect("there");
    let reason = schedule::waits(sites.state(), &sites.live, &limits, ordinary, now_ms);
    assert_eq!(reason, Some(WaitReason::Switch));

    let busy_vm = sites.leader.w.vm(9, "hv1");
    sites.leader.w.leased(&busy_vm, "hv1");
    sites.run(only(1, Step::BackUpOriginal, Verdict::Wait));
    let (last_backup, _) = sites.open_job(1).expect("it waits for a host");

    let decisions = JobPlanner::default().tick(sites.state(), &sites.live, &limits, now_ms);
    let is_its_lease = |decision: &ScheduleDecision| match decision {
        ScheduleDecision::Lease { job, .. } => *job == last_backup.id,
        _ => false,
    };
    assert!(decisions.iter().any(is_its_lease), "{decisions:?}");
}

#[test]
fn a_guest_that_shuts_down_after_its_failover_has_failed_raises_a_lasting_alarm() {
    for (delay_ms, is_victim) in [(60_000, true), (2 * INTERRUPTION_WATCH_MS, false)] {
        let mut sites = Sites::new(1);
        sites.begin(Kind::PlannedFailover, true);
        sites.run(only(1, Step::StopOriginal, Verdict::Fail));
        assert!(sites.failure(1).contains("may still shut down"), "{}", sites.failure(1));
        assert_eq!(sites.alarms(), []);

        sites.leader.w.now += delay_ms;
        sites.set_power(&key(1), 1, "off");
        sites.leader.w.now += 7 * INTERRUPTION_WATCH_MS;
        assert_eq!(sites.alarms().contains(&AlarmCode::FailoverFailed), is_victim);

        sites.begin(Kind::Undo, false);
        sites.run(succeed);
        assert_eq!((sites.running(), sites.alarms()), (vec!["hv1"], vec![]));
    }
}

#[test]
fn a_switch_that_waits_for_a_host_while_both_sides_are_off_raises_an_alarm() {
    let mut sites = Sites::new(1);
    sites.begin(Kind::PlannedFailover, true);
    sites.run(only(1, Step::Activate, Verdict::Wait));
    assert_eq!(sites.alarms(), []);

    sites.leader.w.now += 2 * stalls::MAX_STALL_MS;
    assert_eq!(sites.alarms(), [AlarmCode::FailoverFailed]);
}

#[test]
fn a_standby_that_failed_to_start_is_not_ready_until_it_passes_a_test() {
    let mut sites = Sites::new(1);
    sites.begin(Kind::PlannedFailover, true);
    sites.run(only(1, Step::Activate, Verdict::Fail));
    sites.begin(Kind::Update, false);
    sites.run(succeed);
    assert_eq!(sites.running(), ["hv1"]);
    assert_eq!(sites.shown_state(), "start-failed");
    assert_eq!(sites.alarms(), [AlarmCode::StandbyNotReady]);

    sites.begin(Kind::Test, false);
    sites.run(succeed);
    assert_eq!(sites.shown_state(), "ready");
}

#[test]
fn the_estimated_downtime_includes_a_disk_that_is_read_in_full() {
    let sites = Sites::new(1);
    let operation = Operation::new(JobId::random(), Kind::PlannedFailover, None);
    let estimate = |plan: &[PlanItem]| {
        let downtime_ms = downtime::estimate_ms(sites.state(), &key(1), &operation, plan);
        downtime::plan_item(downtime_ms.expect("it shuts a side down")).text
    };

    assert!(estimate(&[]).starts_with("about 15s,"), "{}", estimate(&[]));
    let terabyte = [PlanItem::full_read("data.img", 1_000_000_000_000, "it is raw")];
    assert!(estimate(&terabyte).starts_with("about 2h 40m,"), "{}", estimate(&terabyte));
}
