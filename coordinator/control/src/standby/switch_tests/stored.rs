//! A switch has its steps from its beginning, so the state may hold some that no plan has any more.

use outrider_state::standby::{OperationLog, StandbyOptions};

use super::*;

/// The steps that 0.3 stores. They have no checks, and a failback replaces the original.
const PLANNED_FAILOVER: [Step; 5] =
    [Step::Update, Step::StopOriginal, Step::BackUpOriginal, Step::Update, Step::Activate];
const FAILBACK: [Step; 7] = [
    Step::StopOriginal,
    Step::BackUpOriginal,
    Step::StopStandby,
    Step::BackUpStandby,
    Step::RestoreOriginal,
    Step::Deactivate,
    Step::StartOriginal,
];

impl Sites {
    fn store(&mut self, operation: Operation, steps: &[Step]) {
        let operation = Operation { steps: steps.iter().copied().collect(), ..operation };
        self.leader.w.state.standbys.vms[&key(1)].operation = Some(operation);
    }

    /// Runs a switch up to the job of `step`, and empties its log, which 0.3 does not have.
    fn interrupt(&mut self, kind: Kind, steps: &[Step], step: Step) {
        self.store(Operation::new(JobId::random(), kind, None), steps);
        self.run(only(1, step, Verdict::Wait));

        let operation = self.leader.w.state.standbys.vms[&key(1)].operation.as_mut();
        operation.expect("it waits").log = OperationLog::default();
    }
}

fn backed_up_sites() -> Sites {
    let mut sites = Sites::new(1);
    let (job, epoch) = sites.leader.w.leased(&key(1), "hv1");
    sites.leader.w.commit(job, epoch);
    sites.leader.w.finish(job, epoch, true, None);
    sites.report(1, StandbyPhase::Ready);
    sites
}

#[test]
fn a_failover_without_checks_finishes_from_each_step() {
    for step in PLANNED_FAILOVER {
        let mut sites = backed_up_sites();
        sites.interrupt(Kind::PlannedFailover, &PLANNED_FAILOVER, step);
        sites.run(succeed);

        assert_eq!((sites.failure(1), sites.running()), ("", vec!["dr1"]), "{step:?}");
    }
}

#[test]
fn a_failback_that_replaces_the_original_finishes_from_each_step() {
    for step in FAILBACK {
        let mut sites = Sites::failed_over(1);
        sites.interrupt(Kind::Failback, &FAILBACK, step);
        sites.run(succeed);

        assert_eq!((sites.failure(1), sites.running()), ("", vec!["hv1"]), "{step:?}");
        assert!(sites.standby(1).active().is_none(), "{step:?}");
    }
}

#[test]
fn the_original_gets_the_last_backup_of_the_standby_and_keeps_its_own_definition() {
    let mut sites = Sites::failed_over(1);
    sites.interrupt(Kind::Failback, &FAILBACK, Step::RestoreOriginal);

    let (job, _) = sites.open_job(1).expect("it waits for a host");
    let Work::Restore(restore) = &job.work else { panic!("{job:?}") };
    let latest = |vm| sites.state().latest(&vm).expect("backed up");
    assert_eq!(restore.point, latest(standby_key(1)).id);
    assert_eq!(restore.options.original_manifest, Some(latest(key(1)).manifest));
    assert!(restore.options.overwrite && restore.options.keep_guid);
}

#[test]
fn the_standby_runs_again_if_the_original_cannot_be_replaced() {
    let mut sites = Sites::failed_over(1);
    sites.interrupt(Kind::Failback, &FAILBACK, Step::BackUpOriginal);
    sites.run(only(1, Step::RestoreOriginal, Verdict::Fail));

    assert!(sites.failure(1).contains("the standby runs again"), "{}", sites.failure(1));
    assert_eq!(sites.running(), ["dr1"]);
}

#[test]
fn a_forced_failover_starts_beside_a_listed_original_only_after_asking_its_hypervisor() {
    let with_check = [Step::ConfirmOff, Step::Activate];

    for (steps, starts) in [(&with_check[..], true), (&with_check[1..], false)] {
        let mut sites = backed_up_sites();
        let options = StandbyOptions { force: true, ..StandbyOptions::default() };
        let new = Operation::new(JobId::random(), Kind::UnplannedFailover, None);
        sites.store(Operation { options, ..new }, steps);
        sites.run(succeed);

        assert_eq!(sites.running().contains(&"dr1"), starts, "{}", sites.failure(1));
    }
}
