use outrider_proto::time::HOUR;

use super::*;
use crate::testing::TestLeader;

fn begin(leader: &mut TestLeader, term: Option<u64>) -> Option<BackupRound> {
    let now = leader.now();
    leader.backups.begin_round(term, || 7, &leader.w.state, now)
}

/// A leader whose first round has written a backup.
fn backed_up() -> TestLeader {
    let mut leader = TestLeader::new();
    leader.backups = StateBackupController::new(HOUR);
    let round = begin(&mut leader, Some(1)).expect("a new leader reads the nodes");
    assert!(round.reads_all_nodes);
    let required = BackupRequirements::of(&leader.w.state).expect("keys and a layout");
    assert!(!leader.backups.cover_keys(&required.keys) && !leader.backups.has_surveyed(Some(1)));
    let (now, backups) = (leader.now(), &mut leader.backups);
    backups.surveyed(round);
    let nodes = &BTreeSet::new();
    let request = backups.plan_backup(&required, &Holdings::default(), nodes, &leader.w.state, now);
    let backup =
        StateBackup { at_ms: now.unix_ms, nodes: 3, digest: required.digest, took: Duration::ZERO };
    backups.written(backup, request.expect("no node has one"));
    assert!(backups.end_round(round, None) && backups.cover_keys(&required.keys));
    leader
}

#[test]
fn a_backup_is_due_at_intervals_on_request_and_when_keys_layout_or_nodes_change() {
    assert_eq!(begin(&mut backed_up(), Some(1)), None);
    let causes: [fn(&mut TestLeader); 5] = [
        |l| l.pass(HOUR),
        |l| _ = l.backups.request(),
        |l| l.backups.node_attached(),
        |l| l.w.state.keys = Some(outrider_state::testing::keys()),
        |l| l.w.state.storage.layout.epoch = LayoutEpoch(2),
    ];
    for (number, cause) in causes.into_iter().enumerate() {
        let mut leader = backed_up();
        cause(&mut leader);
        assert_eq!(begin(&mut leader, Some(1)).map(|r| r.reads_all_nodes), Some(false), "{number}");
    }
}

#[test]
fn nothing_that_was_read_in_one_term_counts_in_the_next() {
    let mut leader = backed_up();
    assert!(!leader.backups.has_surveyed(Some(2)) && !leader.backups.has_surveyed(None));
    assert!(begin(&mut leader, Some(2)).is_some_and(|round| round.reads_all_nodes));
    assert!(!leader.backups.cover_layout(LayoutEpoch(1)));
}

#[test]
fn a_verdict_on_a_node_outlasts_its_further_attempts_to_attach() {
    let mut leader = backed_up();
    assert_eq!(leader.backups.object("s1", Objection::Ahead), (Objection::Ahead, true));
    assert!(begin(&mut leader, Some(1)).is_some_and(|round| round.reads_all_nodes));
    leader.backups.object("s1", Objection::Foreign);
    for later in [Objection::Ahead, Objection::Unreachable(String::new())] {
        assert_eq!(leader.backups.object("s1", later), (Objection::Foreign, false));
    }
}

#[test]
fn failures_are_an_alarm_once_the_newest_backup_is_old() {
    let mut leader = backed_up();
    leader.pass(2 * HOUR);
    let round = begin(&mut leader, Some(1)).expect("due");
    assert!(!leader.backups.end_round(round, Some("no node answers".into())));
    assert_eq!(leader.alarms(AlarmCode::StateCopyOld), []);
    leader.pass(HOUR);
    assert!(leader.alarms(AlarmCode::StateCopyOld)[0].what.contains("3h old: no node answers"));
}

#[test]
fn after_a_takeover_new_backups_are_named_above_the_included_ones() {
    let mut state = State::default();
    let own = BackupPosition { generation: 0, term: 1, index: 10 };
    assert_eq!(next_name(own, &Holdings::default(), &state, 0).index, 10);
    state.state_backups.floor = BackupPosition { term: 4, index: 99, ..own };
    let name = next_name(own, &Holdings::default(), &state, 0);
    assert_eq!((name.term, name.index), (4, 100));
}
