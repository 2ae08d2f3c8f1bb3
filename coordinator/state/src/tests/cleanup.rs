//! Cleanup tasks.

use super::*;

#[test]
fn a_cleanup_task_is_recorded_once_and_moves_with_the_vm() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let (job, epoch) = w.leased(&vm, "hv1");
    let Outcome::CleanupTask(duty) = w.cleanup_task(job, epoch, "cp a1") else {
        panic!("not recorded")
    };
    assert_eq!(w.cleanup_task(job, epoch, "cp a1"), Outcome::CleanupTask(duty), "asked again");
    w.place(&vm, "hv2");
    assert!(is_superseded(&w.cleanup_task(job, epoch, "cp a2")));
    assert!(is_superseded(&w.step((job, epoch), duty, CleanupState::Done)));
    let Outcome::Leased(next) = w.lease(job, "hv2") else { panic!("not leased") };
    assert_eq!(w.state.open_cleanup_tasks(&vm).count(), 1);
    w.step((job, next), duty, CleanupState::Converted);
    w.step((job, next), duty, CleanupState::Created);
    assert_eq!(w.state.cleanup_tasks[&duty].state, CleanupState::Converted, "states never go back");
    assert_eq!(w.step((job, next), duty, CleanupState::Done), Outcome::CleanupTask(duty));
    assert_eq!(
        w.step((job, next), duty, CleanupState::Done),
        Outcome::CleanupTask(duty),
        "asked again"
    );
    assert!(w.state.cleanup_tasks.is_empty());
}

#[test]
fn a_lease_cannot_end_the_cleanup_task_of_another_vm() {
    let mut w = World::new();
    let (a, b) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
    let held_a = w.leased(&a, "hv1");
    let held_b = w.leased(&b, "hv1");
    let Outcome::CleanupTask(duty) = w.cleanup_task(held_a.0, held_a.1, "cp") else {
        panic!("not recorded")
    };
    let outcome = w.step(held_b, duty, CleanupState::Done);
    assert!(matches!(outcome, Outcome::Refused(Refusal::UnknownCleanupTask(_))));
    assert_eq!(w.state.cleanup_tasks.len(), 1);
}

#[test]
fn a_job_with_an_open_cleanup_task_is_never_green() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let (job, epoch) = w.leased(&vm, "hv1");
    w.cleanup_task(job, epoch, "cp");
    w.commit(job, epoch);
    w.finish(job, epoch, true, None);
    let found = w.state.jobs.get(job).expect("there");
    assert!(found.data_safe && !found.host_clean);
    assert!(matches!(found.stage, JobStage::Ended { end: JobEnd::Completed, .. }));
}
