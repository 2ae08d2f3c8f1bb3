use outrider_proto::rpc::{agent_down, agent_up, storage_down};
use outrider_proto::time::SECOND;

use super::*;
use crate::Round;
use crate::alarm::AlarmCode;
use crate::testing::{TestLeader, proposals, to_agent, to_storage};

fn heartbeat(leader: &mut TestLeader, id: &SessionId, beat: u64) {
    leader
        .agent_sends(id, agent_up::What::Heartbeat(rpc::Heartbeat { beat, ..Default::default() }));
}

#[test]
fn each_session_receives_everything_once_and_then_only_changes() {
    use storage_down::What::{Facts, Layout, Refused};
    let mut leader = TestLeader::new();
    leader.attach_agent("hv1");
    leader.attach_storage("s1");
    let first = leader.round(Round::Announce);
    assert!(matches!(to_agent(&first, "hv1")[..], [agent_down::What::Welcome(_)]));
    assert!(matches!(to_storage(&first, "s1")[..], [Facts(_), Layout(_), Refused(_)]));
    assert_eq!(leader.round(Round::Announce), []);

    leader.attach_storage("s2");
    let changed = leader.round(Round::Announce);
    assert!(matches!(to_agent(&changed, "hv1")[..], [agent_down::What::Layout(_)]));
    assert!(matches!(to_storage(&changed, "s1")[..], [Layout(_)]));
    leader.attach_storage("s1");
    assert_eq!(to_storage(&leader.round(Round::Announce), "s1").len(), 3, "a new session");
}

#[test]
fn no_node_gets_a_key_or_a_layout_while_one_has_data_of_a_lost_fabric() {
    let mut leader = TestLeader::new();
    leader.w.state.storage.layout = Default::default();
    leader.attach_storage("s1");
    leader.backups.object("s2", crate::state_backups::Objection::Foreign);
    let actions = leader.dispatch();
    assert_eq!((proposals(&actions), to_storage(&actions, "s1")), (vec![], vec![]));
    assert!(!leader.decide(|controllers, cx| controllers.may_create_keys(Duration::ZERO, cx)));
    assert_eq!(
        (leader.alarms(AlarmCode::FabricLost).len(), leader.alarms(AlarmCode::NoLayout).len()),
        (1, 0)
    );
}

#[test]
fn the_end_of_a_replaced_session_leaves_its_successor_attached() {
    let mut leader = TestLeader::new();
    let (old, new) = (leader.attach_agent("hv1"), leader.attach_agent("hv1"));
    assert!(!leader.controllers.sessions.detach_agent(&old));
    assert!(leader.controllers.sessions.detach_agent(&new));
}

#[test]
fn an_agent_is_reported_once_when_it_times_out_and_once_when_it_is_back() {
    let mut leader = TestLeader::new();
    let reports = |leader: &mut TestLeader| -> Vec<bool> {
        let events = leader.round(Round::Dispatch).into_iter().filter_map(|action| match action {
            Action::TryReport(event) => match *event {
                FollowEvent::Unreachable { host, silent } if host == "hv1" => Some(silent),
                _ => None,
            },
            _ => None,
        });
        events.collect()
    };
    let id = leader.attach_agent("hv1");
    heartbeat(&mut leader, &id, 1);
    assert!(reports(&mut leader).is_empty());
    leader.pass(31 * SECOND);
    assert_eq!([reports(&mut leader), reports(&mut leader)], [vec![true], vec![]]);
    heartbeat(&mut leader, &id, 2);
    assert_eq!([reports(&mut leader), reports(&mut leader)], [vec![false], vec![]]);
}

#[test]
fn two_live_processes_with_one_identity_are_an_alarm_and_a_restart_is_not() {
    let mut leader = TestLeader::new();
    let id = leader.attach_agent("hv1");
    let claim = |leader: &mut TestLeader, boot_id| {
        let claimant = Claimant::Agent { host: "hv1", boot_id, address: "10.0.0.2:9" };
        leader.decide(|controllers, cx| controllers.sessions.check_identity(claimant, true, cx))
    };
    leader.pass(SECOND);
    assert_eq!(claim(&mut leader, 1), None, "the same process reconnects");
    assert_eq!(claim(&mut leader, 2).as_deref(), Some("10.0.0.1:9"));
    assert_eq!(leader.alarms(AlarmCode::IdentityShared), [], "it may be an old connection");
    leader.pass(SECOND);
    heartbeat(&mut leader, &id, 1);
    let what = &leader.alarms(AlarmCode::IdentityShared)[0].what;
    assert!(what.contains("10.0.0.1:9") && what.contains("10.0.0.2:9"), "{what}");
    leader.pass(31 * SECOND);
    assert_eq!(leader.alarms(AlarmCode::IdentityShared), [], "it has stopped trying");
    assert_eq!(claim(&mut leader, 2), None, "the holder has timed out");
}

#[test]
fn the_clone_of_a_guest_does_not_take_over_while_the_original_restarts() {
    let mut leader = TestLeader::new();
    let id = leader.attach_agent("guest:db");
    let is_admitted = |leader: &mut TestLeader, boot_id| {
        let claimant = Claimant::Agent { host: "guest:db", boot_id, address: "10.0.0.2:9" };
        leader
            .decide(|controllers, cx| controllers.sessions.check_identity(claimant, true, cx))
            .is_none()
    };
    let (clone, restarted) = (2, 3);
    assert!(!is_admitted(&mut leader, clone));
    leader.pass(6 * SECOND);
    heartbeat(&mut leader, &id, 1);
    assert!(!is_admitted(&mut leader, clone));
    assert!(!is_admitted(&mut leader, restarted), "its old connection is still open");
    leader.pass(31 * SECOND);
    assert!(!is_admitted(&mut leader, clone));
    assert_eq!(leader.alarms(AlarmCode::IdentityShared).len(), 1);
    assert!(is_admitted(&mut leader, restarted));
}

#[test]
fn members_get_time_to_attach_again_after_a_pause_of_the_leader() {
    let run_after = |leader: &mut TestLeader, time| {
        leader.pass(time);
        leader.decide(|controllers, cx| controllers.sessions.note_running(cx.now));
    };
    let missing_members = |leader: &mut TestLeader| {
        [AlarmCode::HostSilent, AlarmCode::StorageOffline].map(|code| leader.alarms(code).len())
    };
    let mut leader = TestLeader::new();
    let agent = leader.attach_agent("hv1");
    leader.attach_storage("s1");

    run_after(&mut leader, 60 * SECOND);
    leader.controllers.sessions.detach_agent(&agent);
    leader.detach_storage("s1");
    assert_eq!(missing_members(&mut leader), [2, 2], "those that were missing before");

    for _ in 0..11 {
        run_after(&mut leader, SECOND);
    }
    assert_eq!(missing_members(&mut leader), [3, 3]);
}
