//! Sides that stop or do not start, and switches that are cancelled or lose their coordinators.

use super::interference::assert_says;
use super::*;
use crate::standby::{plan, routine};

impl Sites {
    fn cancel(&mut self, job: JobId) -> Outcome {
        self.leader.w.apply(Change::Cancel { job, by: "ann".into() })
    }

    /// Orders an unplanned failover of all VMs, as the leader admits it.
    fn replace_switches(&mut self) -> Outcome {
        let new = Operation::new(JobId::random(), Kind::UnplannedFailover, None);
        let operations = (1..=self.count).map(|number| {
            let replaces = stalls::stranded_switch(self.state(), &self.live, &key(number));
            (key(number), Operation { replaces, ..new.clone() })
        });

        let change = StandbyChange::begin(operations.collect(), self.state());
        self.leader.w.apply(Change::Standby(Box::new(change)))
    }

    fn has_routine_work(&mut self) -> bool {
        let vm = key(1);
        let live = &self.live;
        self.leader.decide(|_, cx| routine(&vm, &cx.state.standbys.vms[&vm], live, cx)).is_some()
    }
}

#[test]
fn a_standby_that_stops_after_its_failover_raises_an_alarm_until_it_runs_again() {
    let mut sites = Sites::failed_over(1);
    for power in ["off", "paused", "saved"] {
        sites.set_power(&standby_key(1), 1, power);
        assert_eq!(sites.alarms(), [], "it may be migrating");

        sites.leader.w.now += 2 * problems::ABSENCE_GRACE_MS;
        assert_eq!(sites.alarms(), [AlarmCode::FailoverFailed]);

        sites.begin(Kind::UnplannedFailover, false);
        sites.run(succeed);
        assert_eq!(sites.shown_state(), "failed-over");
    }
}

#[test]
fn each_vm_that_waits_behind_a_stalled_one_raises_an_alarm_also_after_a_cancellation() {
    let waits_for_site = |_, step| match step {
        Step::StartOriginal | Step::ConfirmOff => Verdict::Wait,
        _ => Verdict::Succeed,
    };
    let mut sites = Sites::failed_over(2);
    sites.begin(Kind::Failback, true);
    sites.run(waits_for_site);
    assert!(sites.open_job(2).is_none(), "it waits for the first VM");
    assert_eq!(sites.alarms(), []);

    sites.leader.w.now += 2 * stalls::MAX_STALL_MS;
    assert_eq!(sites.alarms(), [AlarmCode::FailoverFailed; 2]);

    let (job, _) = sites.open_job(1).expect("it waits for a host");
    assert_eq!(sites.cancel(job.id), Outcome::Done);
    sites.run(waits_for_site);
    sites.leader.w.now += 2 * problems::ABSENCE_GRACE_MS;
    assert_eq!(sites.alarms(), [AlarmCode::FailoverFailed; 2]);
}

#[test]
fn a_standby_keeps_its_data_while_a_failed_undo_leaves_both_sides_off() {
    let mut sites = Sites::failed_over(1);
    sites.begin(Kind::Undo, false);
    sites.run(|_, step| match step {
        Step::StartOriginal | Step::ConfirmOff => Verdict::Fail,
        _ => Verdict::Succeed,
    });
    assert_eq!(sites.alarms(), [AlarmCode::FailoverFailed]);

    sites.begin(Kind::Verify, false);
    sites.run(succeed);
    assert!(!sites.has_routine_work());

    sites.set_power(&key(1), 1, "running");
    assert!(sites.has_routine_work());
}

#[test]
fn the_job_of_a_finished_step_cancels_its_switch_but_not_the_restart() {
    // The second VM is at work, or waits for the first one without a job.
    for (number, step) in [(2, Step::Fence), (1, Step::BackUpOriginal)] {
        let mut sites = Sites::new(2);
        sites.begin(Kind::PlannedFailover, true);
        sites.run(only(2, Step::CheckOriginal, Verdict::Wait));
        let (first_job, _) = sites.open_job(2).expect("it waits for a host");
        sites.run(only(number, step, Verdict::Wait));

        assert_eq!(sites.cancel(first_job.id), Outcome::Done);
        sites.run(only(2, Step::StartOriginal, Verdict::Wait));
        assert!(matches!(sites.cancel(first_job.id), Outcome::Refused(_)));

        sites.run(succeed);
        assert_eq!(sites.running(), ["hv1"; 2]);
        assert_says(sites.failure(2), "cancelled by ann");
    }
}

#[test]
fn recovered_coordinators_neither_continue_a_switch_nor_reverse_it() {
    for step in [Step::BackUpAhead, Step::Fence, Step::Activate] {
        let mut sites = Sites::new(2);
        sites.begin(Kind::PlannedFailover, true);
        sites.run(only(2, step, Verdict::Wait));

        let now_ms = sites.leader.w.now;
        sites.leader.w.state.recover(2, now_ms, now_ms);
        sites.run(|number, next| panic!("vm{number} goes on with {next:?} after {step:?}"));
        assert_says(sites.failure(2), "the coordinators were recovered");
        assert_eq!(sites.alarms().is_empty(), sites.running().len() == 2);
    }
}

#[test]
fn a_vm_that_stops_just_before_its_host_is_lost_fails_over_with_its_group() {
    for (off_minutes, is_skipped) in [(1, false), (20, true)] {
        let mut sites = Sites::new(2);
        sites.leader.w.state.groups.clear();
        let vm = key(1);
        sites.set_power(&vm, 1, "off");
        sites.leader.w.now += off_minutes * 60_000;
        assert!(plan::is_dormant(sites.state(), &sites.live, &vm, sites.standby(1)));

        let live = &sites.live;
        let is_recorded = sites.leader.decide(|_, cx| {
            plan::is_recorded_as_dormant(cx, live, &vm, &cx.state.standbys.vms[&vm])
        });
        assert_eq!(is_recorded, is_skipped);

        sites.leader.w.state.standbys.vms[&vm].report.is_dormant = is_recorded;
        sites.live.attached.remove("hv1");
        assert_eq!(plan::is_dormant(sites.state(), &sites.live, &vm, sites.standby(1)), is_skipped);
    }
}

#[test]
fn a_standby_that_has_taken_over_shows_that_its_host_is_unreachable() {
    let sites = Sites::failed_over(1);
    let problem = |lost: &str| {
        let mut live = sites.live.clone();
        live.attached.remove(lost);
        status::list(sites.state(), &live, sites.leader.w.now).remove(0).problem
    };

    assert_says(&problem("dr1"), "may be down");
    assert_eq!(problem("hv1"), "");
}

#[test]
fn an_unplanned_failover_replaces_a_switch_that_needs_a_lost_site() {
    let cases = [
        (Kind::PlannedFailover, Step::CheckOriginal),
        (Kind::PlannedFailover, Step::BackUpOriginal),
        (Kind::PlannedFailover, Step::Fence),
        (Kind::Failback, Step::WriteBack),
        (Kind::Failback, Step::StartOriginal),
        (Kind::Undo, Step::StartOriginal),
    ];

    for (kind, step) in cases {
        let mut sites =
            if kind == Kind::PlannedFailover { Sites::new(2) } else { Sites::failed_over(2) };
        sites.begin(kind, kind.is_planned());
        sites.run(only(1, step, Verdict::Wait));
        assert!(
            matches!(sites.replace_switches(), Outcome::Refused(_)),
            "its host may only be slow"
        );

        sites.live.attached.remove("hv1");
        assert!(!sites.state().has_undone_data(&key(1), sites.standby(1)));
        assert_eq!(sites.replace_switches(), Outcome::Done, "{kind} at {step:?}");
        assert_says(&sites.standby(1).last_operation.clone().expect("ended").failure, "replaced");

        sites.run(succeed);
        assert_eq!(sites.running(), ["dr1"; 2], "{kind} at {step:?}");
        assert_eq!([sites.failure(1), sites.failure(2)], [""; 2]);
    }
}

#[test]
fn an_unplanned_failover_replaces_the_restart_of_a_lost_original() {
    let mut sites = Sites::new(1);
    sites.begin(Kind::PlannedFailover, true);
    sites.run(|_, step| match step {
        Step::BackUpOriginal => Verdict::Fail,
        Step::StartOriginal => Verdict::Wait,
        _ => Verdict::Succeed,
    });

    sites.live.attached.remove("hv1");
    assert_eq!(sites.replace_switches(), Outcome::Done);
    sites.run(succeed);
    assert_eq!((sites.running(), sites.alarms()), (vec!["dr1"], vec![]));
}

#[test]
fn a_planned_failover_that_no_longer_needs_its_lost_site_keeps_its_last_data() {
    let mut sites = Sites::new(1);
    sites.begin(Kind::PlannedFailover, true);
    sites.run(only(1, Step::Fence, Verdict::Wait));
    sites.run(only(1, Step::Update, Verdict::Wait));

    sites.live.attached.remove("hv1");
    assert!(matches!(sites.replace_switches(), Outcome::Refused(_)));
}
