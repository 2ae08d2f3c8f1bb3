use outrider_proto::rpc::LayoutSeen;
use outrider_proto::time::{HOUR, SECOND};

use super::*;
use crate::Round;
use crate::alarm::AlarmCode;
use crate::state_backups::{Objection, StateBackupController};
use crate::testing::{TestLeader, proposals};

fn changes(leader: &mut TestLeader) -> Vec<Change> {
    let actions = leader.round(Round::Dispatch);
    proposals(&actions).into_iter().cloned().collect()
}

fn is_down(leader: &TestLeader, node: &str) -> bool {
    leader.w.state.storage.desired.of(node).away
}

/// A leader with a fourth storage node, which an operator has just added to the desired layout.
fn with_four_nodes() -> TestLeader {
    let mut leader = TestLeader::with_storage();
    leader.w.storage("s4", 1);
    leader.attach_storage("s4");
    leader.w.apply(Change::Layout(Box::new(LayoutChange::Apply { copies: None })));
    leader
}

#[test]
fn the_first_layout_waits_for_a_session() {
    let mut leader = TestLeader::new();
    leader.w.state.storage.layout = Default::default();
    assert_eq!(changes(&mut leader), []);
    leader.attach_storage("s1");
    assert!(matches!(changes(&mut leader)[..], [Change::SetLayout(_)]));
}

#[test]
fn a_node_is_marked_down_after_the_repair_delay_if_others_can_replace_it() {
    for (mut leader, is_replaced) in
        [(with_four_nodes(), true), (TestLeader::with_storage(), false)]
    {
        leader.detach_storage("s3");
        changes(&mut leader);
        leader.pass(leader.settings.storage.repair_delay - SECOND);
        changes(&mut leader);
        assert!(!is_down(&leader, "s3"));
        leader.pass(SECOND);
        changes(&mut leader);
        assert_eq!(is_down(&leader, "s3"), is_replaced);
        leader.attach_storage("s3");
        changes(&mut leader);
        assert!(!is_down(&leader, "s3"));
    }
}

#[test]
fn no_step_is_taken_under_a_contested_state_or_ahead_of_the_state_backups() {
    let mut leader = with_four_nodes();
    leader.backups = StateBackupController::new(HOUR);
    assert_eq!(changes(&mut leader), []);
    leader.backups = StateBackupController::default();
    leader.backups.object("s5", Objection::Foreign);
    assert_eq!(changes(&mut leader), []);
    leader.backups.withdraw_objection("s5");
    assert_eq!(changes(&mut leader).len(), 1);
    assert_eq!(leader.w.state.storage.layout.epoch, LayoutEpoch(2));
}

#[test]
fn an_unknown_layout_is_a_takeover() {
    let after = |epoch| {
        let mut leader = TestLeader::with_storage();
        let layout = Some(LayoutSeen { epoch, ..Default::default() });
        leader.report_status("s2", StorageStatus { layout, ..Default::default() });
        changes(&mut leader)
    };
    assert_eq!(after(1), []);
    assert!(matches!(after(2)[..], [Change::Takeover(_)]));
    assert!(matches!(after(3)[..], [Change::Takeover(_)]));
}

#[test]
fn a_node_with_data_from_a_lost_layout_becomes_a_source_once() {
    let mut leader = TestLeader::with_storage();
    leader.w.storage("s4", 1);
    leader.attach_storage("s4");
    leader.report_status("s4", StorageStatus { state_copies: 2, ..Default::default() });
    assert_eq!(changes(&mut leader), []);
    leader.report_status("s4", StorageStatus { chunks: 1, ..Default::default() });
    assert!(matches!(changes(&mut leader)[..], [Change::Takeover(_)]));
    assert!(leader.w.state.storage.groups_of("s4") > 0);
    assert!(!changes(&mut leader).iter().any(|change| matches!(change, Change::Takeover(_))));
}

#[test]
fn the_data_of_a_removed_node_that_is_still_attached_is_not_gathered() {
    let mut leader = TestLeader::with_storage();
    leader.w.storage("s4", 1);
    leader.attach_storage("s4");
    let remove = LayoutChange::Remove { node: "s4".into(), force: false, lose_data: false };
    leader.w.apply(Change::Layout(Box::new(remove)));
    leader.report_status("s4", StorageStatus { chunks: 1, ..Default::default() });
    assert_eq!(changes(&mut leader), []);
}

/// Reports these gibibytes as stored and as spare, for `s1` and the following nodes.
fn report_space(leader: &mut TestLeader, nodes: &[(u64, u64)]) {
    for ((stored, spare), number) in nodes.iter().zip(1..) {
        let (stored_bytes, spare_bytes) = (stored << 30, Some(spare << 30));
        let status = StorageStatus { stored_bytes, spare_bytes, ..Default::default() };
        leader.report_status(&format!("s{number}"), status);
    }
}

#[test]
fn moves_that_do_not_fit_are_suspended_until_they_do() {
    let mut leader = with_four_nodes();
    report_space(&mut leader, &[(80, 20), (80, 20), (80, 20), (0, 30)]);
    changes(&mut leader);
    let layout = &leader.w.state.storage.layout;
    assert!(layout.is_suspended && layout.moves.is_empty());
    let alarms = leader.alarms(AlarmCode::MoveSuspended);
    assert!(matches!(&alarms[..], [alarm] if format!("{alarm:?}").contains("storage node s4")));

    leader.pass(HOUR);
    assert_eq!(changes(&mut leader), []);

    report_space(&mut leader, &[(20, 80), (20, 80), (20, 80), (0, 30)]);
    leader.pass(HOUR);
    changes(&mut leader);
    let layout = &leader.w.state.storage.layout;
    assert!(!layout.is_suspended && !layout.moves.is_empty());
    assert!(leader.alarms(AlarmCode::MoveSuspended).is_empty());
}

#[test]
fn moves_that_fill_a_node_are_taken_back() {
    let mut leader = with_four_nodes();
    changes(&mut leader);
    let before = leader.w.state.storage.layout.clone();
    assert!(!before.moves.is_empty());

    leader.report_status("s4", StorageStatus { state: "full".into(), ..Default::default() });
    changes(&mut leader);
    let layout = &leader.w.state.storage.layout;
    assert!(layout.is_suspended && layout.pgs == before.pgs);
    assert!(layout.moves.iter().all(|m| !m.to.contains(&3)));
}
