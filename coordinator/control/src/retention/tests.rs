use outrider_proto::ids::CleanupTaskId;
use outrider_proto::rpc::storage_up;
use outrider_proto::time::{HOUR, SECOND};
use outrider_state::testing::backed_up;

use super::*;
use crate::Round;
use crate::state_backups::{Objection, StateBackupController};
use crate::testing::{NODES, TestLeader, proposals, to_storage};

/// A point whose `delete_delay` has passed.
fn deleted(leader: &mut TestLeader) -> PointId {
    let (_, point) = backed_up(&mut leader.w, 1, "hv1");
    let (points, by, why) = (vec![(point, CleanupTaskId::random())], "ann".into(), String::new());
    leader.w.apply(keep(RetentionChange::Delete { points, by, why, mode: DeleteMode::EvenLast }));
    leader.pass(leader.settings.retention.delete_delay);
    point
}

fn lock_report(point: PointId, until_unix_ms: u64, left: Duration) -> rpc::LockReport {
    let lock =
        rpc::PointLock { point_id: point.to_string(), until_unix_ms, duration_ms: millis(left) };
    rpc::LockReport { locks: vec![lock], ..Default::default() }
}

fn removals(actions: &[Action], node: &str) -> usize {
    let records = to_storage(actions, node).into_iter().map(|message| match message {
        What::Remove(remove) => remove.records.len(),
        _ => 0,
    });
    records.sum()
}

#[test]
fn a_point_leaves_the_state_only_after_every_node_has_removed_it() {
    let mut leader = TestLeader::with_storage();
    let point = deleted(&mut leader);
    let actions = leader.round(Round::Retention);
    assert_eq!(NODES.map(|node| removals(&actions, node)), [1, 1, 1]);
    let removed = || {
        storage_up::What::Removed(rpc::RemovedRoots {
            point_ids: vec![point.to_string()],
            kept: vec![],
        })
    };
    leader.storage_sends("s1", removed());
    leader.storage_sends("s2", removed());
    leader.pass(REMOVAL_RETRY_INTERVAL);
    let actions = leader.round(Round::Retention);
    assert_eq!(NODES.map(|node| removals(&actions, node)), [0, 0, 1]);
    assert!(leader.w.state.retention.removing.contains_key(&point));
    leader.storage_sends("s3", removed());
    leader.round(Round::Retention);
    assert!(leader.w.state.retention.removing.is_empty());
}

#[test]
fn each_guard_alone_prevents_a_removal() {
    type Fault = fn(&mut TestLeader);
    let faults: [(&str, Fault); 7] = [
        ("a node is offline", |l| l.detach_storage("s3")),
        ("a node has not listed its locks", |l| l.attach_storage("s3")),
        ("the leader's clock is ahead", |l| l.compare_clocks(-3_600_000)),
        ("the delay has not passed", |l| l.settings.retention.delete_delay += HOUR),
        ("the state backups were not read", |l| l.backups = StateBackupController::new(HOUR)),
        ("a node holds a newer state", |l| _ = l.backups.object("s4", Objection::Ahead)),
        ("a recovery is not confirmed", |l| l.w.state.recover(2, 0, l.w.now)),
    ];
    for (name, fault) in faults {
        let mut leader = TestLeader::with_storage();
        let point = deleted(&mut leader);
        fault(&mut leader);
        let actions = leader.round(Round::Retention);
        assert_eq!((removals(&actions, "s1"), proposals(&actions)), (0, vec![]), "{name}");
        assert!(leader.w.state.retention.deleted.contains_key(&point), "{name}");
    }
}

#[test]
fn no_root_record_is_removed_during_a_garbage_collection() {
    let mut leader = TestLeader::with_storage();
    leader.controllers.request_gc(true, false);
    leader.round(Round::Retention);
    let point = deleted(&mut leader);
    assert_eq!(removals(&leader.round(Round::Retention), "s1"), 0);
    assert!(leader.w.state.retention.removing.contains_key(&point));
}

#[test]
fn a_lock_on_one_node_brings_a_deleted_point_back_also_after_a_failed_proposal() {
    let mut leader = TestLeader::with_storage();
    let point = deleted(&mut leader);
    leader.report_locks("s2", lock_report(point, leader.w.now + millis(HOUR), HOUR));
    leader.has_quorum = false;
    leader.round(Round::Retention);
    leader.has_quorum = true;
    let actions = leader.round(Round::Retention);
    assert!(leader.w.state.points.contains_key(&point));
    assert!(actions.contains(&Action::BackUpState));
    assert_eq!(removals(&actions, "s1"), 0);
}

#[test]
fn a_lock_ends_only_when_every_node_has_answered_and_counted_it_down() {
    let mut leader = TestLeader::with_storage();
    let (_, point) = backed_up(&mut leader.w, 1, "hv1");
    let until_ms = leader.w.now + millis(HOUR);
    leader.w.apply(keep(RetentionChange::Lock { points: vec![point], by: "ann".into(), until_ms }));
    let actions = leader.round(Round::Retention);
    let pushed = |message: &&What| matches!(message, What::Locks(all) if all.locks.len() == 1);
    assert!(NODES.iter().all(|node| to_storage(&actions, node).iter().any(pushed)));
    let ends_revision = Some(leader.w.state.retention.locks_revision);
    let answer = |left| rpc::LockReport { ends_revision, ..lock_report(point, until_ms, left) };
    let is_locked_after = |leader: &mut TestLeader, time| {
        leader.pass(time);
        leader.round(Round::Retention);
        leader.w.state.retention.locks.contains_key(&point)
    };
    leader.report_locks("s1", answer(HOUR));
    leader.report_locks("s2", answer(HOUR));
    assert!(is_locked_after(&mut leader, 2 * HOUR), "s3 has not answered");
    leader.report_locks("s3", answer(HOUR));
    assert!(is_locked_after(&mut leader, HOUR - SECOND), "s3 still counts");
    assert!(!is_locked_after(&mut leader, SECOND));
}

#[test]
fn a_takeover_has_the_nodes_list_their_locks_again() {
    let mut leader = TestLeader::with_storage();
    let is_asked = |leader: &mut TestLeader| {
        let actions = leader.round(Round::Retention);
        to_storage(&actions, "s1").iter().any(|message| matches!(message, What::ListLocks(_)))
    };
    assert_eq!([is_asked(&mut leader), is_asked(&mut leader)], [true, false]);
    assert!(!leader.decide(|controllers, cx| controllers.is_reading_locks(cx)));
    leader.w.state.state_backups.taken_over_ms = Some(leader.w.now);
    assert!(is_asked(&mut leader));
    assert!(leader.decide(|controllers, cx| controllers.is_reading_locks(cx)));
}
