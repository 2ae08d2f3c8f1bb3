//! Locks end only on the word of the storage nodes, and come back from them.

use outrider_proto::time::DAY_MS;

use super::retention::{back_up, current, delete, keep};
use super::*;
use crate::coordinators::recovery::RecoveryChange;
use crate::retention::RetentionChange;
use crate::retention::locks::ReportedLock;

fn lock(w: &mut World, point: PointId, until_ms: u64) -> Outcome {
    keep(w, RetentionChange::Lock { points: vec![point], by: "ann".into(), until_ms })
}

fn found(point: PointId, until_ms: u64) -> ReportedLock {
    ReportedLock { point, node: "s2".into(), until_ms, left_ms: DAY_MS }
}

fn take_in(w: &mut World, point: crate::points::Point) {
    w.apply(Change::Recovery(Box::new(RecoveryChange::TakeIn(vec![point]))));
}

#[test]
fn a_clock_that_is_ahead_ends_no_lock() {
    let (mut w, vm) = current();
    let points = back_up(&mut w, &vm, 2);
    lock(&mut w, points[0], 30 * DAY_MS);
    w.now = 40 * DAY_MS;
    lock(&mut w, points[1], 70 * DAY_MS);
    let Outcome::Refused(refusal) = delete(&mut w, points[0]) else { panic!("it was deleted") };
    assert!(refusal.to_string().contains("until all storage nodes confirm"), "{refusal}");

    // The leader has checked an expiry time that an operator extends meanwhile.
    lock(&mut w, points[0], 50 * DAY_MS);
    keep(&mut w, RetentionChange::EndLocks { locks: vec![(points[0], 30 * DAY_MS)] });
    assert!(w.state.lock_of(&points[0]).is_some());
    keep(&mut w, RetentionChange::EndLocks { locks: vec![(points[0], 50 * DAY_MS)] });
    assert_eq!(delete(&mut w, points[0]), Outcome::Done);
}

#[test]
fn a_lost_point_is_removed_only_if_it_is_neither_listed_nor_locked() {
    let (mut w, vm) = current();
    let (listed, locked, lost) = (back_up(&mut w, &vm, 1)[0], PointId::random(), PointId::random());
    keep(&mut w, RetentionChange::AdoptLocks { locks: vec![found(locked, 30 * DAY_MS)] });
    for point in [listed, locked, lost] {
        let outcome = keep(&mut w, RetentionChange::RemoveLost { point, vm: vm.clone() });
        assert_eq!(outcome == Outcome::Done, point == lost, "{outcome:?}");
    }
    assert_eq!(Vec::from_iter(w.state.retention.removing.keys()), [&lost]);
}

#[test]
fn log_entries_of_older_releases_end_locks_by_the_clock() {
    let mut w = World::at_level(7);
    let vm = w.vm(1, "hv1");
    let points = back_up(&mut w, &vm, 2);
    lock(&mut w, points[0], 30 * DAY_MS);
    w.now = 40 * DAY_MS;
    lock(&mut w, points[1], 70 * DAY_MS);
    assert!(!w.state.retention.locks.contains_key(&points[0]));
    assert_eq!(delete(&mut w, points[0]), Outcome::Done);
}

#[test]
fn a_lock_on_storage_brings_its_point_back_from_any_stage_of_deletion() {
    let (mut w, vm) = current();
    let [listed, deleted, removing, _] = back_up(&mut w, &vm, 4)[..] else { panic!("four") };
    let root = w.state.points.get(&removing).expect("listed").clone();
    delete(&mut w, deleted);
    delete(&mut w, removing);
    keep(&mut w, RetentionChange::Remove { points: vec![removing] });
    take_in(&mut w, root.clone());
    assert!(!w.state.points.contains_key(&removing), "without a lock it stays removed");

    let locks = [listed, deleted, removing].map(|point| found(point, 9 * DAY_MS)).to_vec();
    assert!(locks.iter().all(|lock| w.state.lacks_lock(lock)));
    keep(&mut w, RetentionChange::AdoptLocks { locks: locks.clone() });
    assert!(!locks.iter().any(|lock| w.state.lacks_lock(lock)));
    take_in(&mut w, root);
    for point in [listed, deleted, removing] {
        assert!(w.state.points.contains_key(&point));
        assert!(matches!(delete(&mut w, point), Outcome::Refused(Refusal::PointKept { .. })));
    }
    keep(&mut w, RetentionChange::AdoptLocks { locks: vec![found(listed, 2 * DAY_MS)] });
    assert_eq!(w.state.retention.locks[&listed].until_ms, 9 * DAY_MS, "no report shortens a lock");
}

#[test]
fn a_locked_point_is_taken_in_although_nothing_is_known_of_its_job() {
    let (mut w, vm) = current();
    let id = back_up(&mut w, &vm, 1)[0];
    w.state.points.remove(&id);
    // As old as the jobs that were pruned.
    let (job, taken_ms) = (JobId::random(), w.state.jobs.pruned().ended_until_ms);
    assert!(!w.state.may_be_of(job, id, taken_ms));
    keep(&mut w, RetentionChange::AdoptLocks { locks: vec![found(id, 9 * DAY_MS)] });
    assert!(w.state.may_be_of(job, id, taken_ms));
}

#[test]
fn a_recovered_point_gets_the_lock_of_its_group() {
    let (mut w, vm) = current();
    let group = w.group_with("g", &vm);
    w.state.groups.get_mut(&group).expect("there").lock_for_ms = 30 * DAY_MS;
    let before = w.state.clone();
    let id = back_up(&mut w, &vm, 1)[0];
    let point = w.state.points.get(&id).expect("listed").clone();
    let lock = w.state.retention.locks[&id].clone();
    w.state = before;
    take_in(&mut w, point);
    assert_eq!(w.state.retention.locks[&id], lock);
}
