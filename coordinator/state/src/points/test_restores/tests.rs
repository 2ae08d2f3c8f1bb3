use super::*;
use crate::Change;
use crate::jobs::JobStage;
use crate::testing::{World, attempt, backed_up, test_restore};

fn report(data_safe: bool, host_clean: bool, error: &str) -> AttemptReport {
    AttemptReport {
        data_safe,
        host_clean,
        error_code: error.to_owned(),
        message: error.to_owned(),
        ..AttemptReport::default()
    }
}

fn end_of(w: &World, job: JobId) -> Option<JobEnd> {
    match w.state.jobs.get(job).expect("there").stage {
        JobStage::Ended { end, .. } => Some(end),
        _ => None,
    }
}

#[test]
fn only_names_of_test_restores_are_taken_for_them() {
    assert!(is_test_vm(&test_vm_name(JobId::random())));
    assert!(is_test_vm("Outrider qualification 2") && is_test_vm("Outrider qualification 1 0"));
    for other in [
        "Outrider qualification",
        "Outrider qualification 2026",
        "web",
        "outrider-test-",
        "outrider-test-web",
        "outrider-test-0123ABCD",
        "outrider-test-0123abcd2",
    ] {
        assert!(!is_test_vm(other), "{other}");
    }
}

#[test]
fn the_result_is_kept_by_vm_and_a_failure_does_not_hide_the_last_success() {
    let mut w = World::new();
    let (vm, point) = backed_up(&mut w, 1, "hv1");
    let good = w.create(&vm, test_restore(point, "hv1")).expect("created");
    attempt(&mut w, good, report(true, true, ""), None);
    assert_eq!(end_of(&w, good), Some(JobEnd::Completed));
    let proof = w.state.test_restores[&vm].clone();
    assert_eq!((proof.job, proof.point, &proof.result), (good, point, &TestRestoreResult::Passed));
    assert_eq!(proof.passed_ms, Some(proof.ended_ms));
    assert!(proof.began_ms < proof.ended_ms && proof.boot);

    let bad = w.create(&vm, test_restore(point, "hv1")).expect("created");
    attempt(&mut w, bad, report(false, true, "storage is away"), Some(0));
    assert_eq!(w.state.test_restores[&vm].job, good, "another attempt follows");
    attempt(&mut w, bad, report(true, true, "no heartbeat"), None);
    let last = &w.state.test_restores[&vm];
    assert_eq!(last.result, TestRestoreResult::Failed("no heartbeat".into()));
    assert_eq!((last.job, last.passed_ms), (bad, proof.passed_ms));
}

#[test]
fn the_job_continues_until_the_test_vm_is_removed_whatever_its_result() {
    let mut w = World::new();
    let (vm, point) = backed_up(&mut w, 1, "hv1");
    let table = [
        (report(true, false, ""), JobEnd::Completed),
        (report(false, false, "no memory"), JobEnd::Failed),
    ];
    for (first, expected) in table {
        let job = w.create(&vm, test_restore(point, "hv1")).expect("created");
        attempt(&mut w, job, first.clone(), None);
        let result = w.state.test_restores[&vm].clone();
        assert_eq!((result.job, end_of(&w, job)), (job, None), "the result is known at once");
        assert!(w.state.jobs.get(job).expect("there").test_restore().expect("one").only_discards());
        attempt(&mut w, job, report(true, false, ""), None);
        attempt(&mut w, job, report(true, true, ""), None);
        assert_eq!(end_of(&w, job), Some(expected));
        assert_eq!(w.state.jobs.get(job).expect("there").message, first.message);
        assert_eq!(w.state.test_restores[&vm], result, "later attempts only remove");
    }
}

#[test]
fn a_cancelled_test_restore_removes_its_vm_first_and_one_cancelled_twice_ends() {
    let mut w = World::new();
    let (vm, point) = backed_up(&mut w, 1, "hv1");
    let cancel = |w: &mut World, job| {
        assert_eq!(w.apply(Change::Cancel { job, by: "ann".into() }), Outcome::Done);
    };
    let waiting = w.create(&vm, test_restore(point, "hv1")).expect("created");
    cancel(&mut w, waiting);
    assert_eq!(end_of(&w, waiting), Some(JobEnd::Cancelled), "no host has begun it");
    assert_eq!(w.state.test_restores[&vm].result, TestRestoreResult::Cancelled("ann".into()));

    let begun = w.create(&vm, test_restore(point, "hv1")).expect("created");
    let Outcome::Leased(epoch) = w.lease(begun, "hv1") else { panic!("not leased") };
    cancel(&mut w, begun);
    assert_eq!(end_of(&w, begun), None);
    let late = Box::new(report(true, true, ""));
    let late = w.apply(Change::Finish { job: begun, epoch, report: late, retry_at_ms: None });
    assert!(matches!(late, Outcome::Superseded(_)), "{late:?}");
    attempt(&mut w, begun, report(true, true, ""), None);
    assert_eq!(end_of(&w, begun), Some(JobEnd::Cancelled));

    let stuck = w.create(&vm, test_restore(point, "hv1")).expect("created");
    w.lease(stuck, "hv1");
    cancel(&mut w, stuck);
    cancel(&mut w, stuck);
    assert_eq!(end_of(&w, stuck), Some(JobEnd::Cancelled));
    assert!(!w.state.jobs.get(stuck).expect("there").host_clean);
}

#[test]
fn a_host_that_leaves_is_clean_only_without_test_vms_and_one_that_is_lost_ends_them() {
    let mut w = World::new();
    let (vm, point) = backed_up(&mut w, 1, "hv2");
    let job = w.create(&vm, test_restore(point, "hv1")).expect("created");
    attempt(&mut w, job, report(true, false, ""), None);
    w.apply(Change::RetireHost { host: "hv1".into(), by: "ann".into() });
    let departure = w.state.drain_status("hv1");
    assert_eq!((departure.running, departure.pending), (vec![job], vec![]));
    w.apply(Change::ForgetHost { host: "hv1".into(), by: "ann".into(), force: true });
    assert_eq!(end_of(&w, job), Some(JobEnd::Completed));
}
