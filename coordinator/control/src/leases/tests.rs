use outrider_proto::rpc::agent_up;
use outrider_proto::time::{HOUR, SECOND};

use super::*;
use crate::state_backups::StateBackupController;
use crate::testing::{TestLeader, proposals, to_agent};

/// A leader whose agent on `hv1` has been offered a backup.
fn running() -> (TestLeader, SessionId, JobId) {
    let mut leader = TestLeader::with_storage();
    let (vm, id) = (leader.w.vm(1, "hv1"), leader.attach_agent("hv1"));
    let job = leader.w.backup(&vm).expect("created");
    let actions = leader.dispatch();
    assert!(
        matches!(to_agent(&actions, "hv1")[..], [What::Welcome(_), What::Lease(_)]),
        "{actions:?}"
    );
    (leader, id, job)
}

fn heartbeat(leader: &mut TestLeader, id: &SessionId, beat: u64) -> Vec<Action> {
    leader.agent_sends(id, agent_up::What::Heartbeat(rpc::Heartbeat { beat, ..Default::default() }))
}

fn is_leased(leader: &TestLeader, job: JobId) -> bool {
    leader.w.state.jobs.get(job).is_some_and(|job| job.current(LeaseEpoch(1)).is_some())
}

#[test]
fn a_lease_lasts_from_the_last_heartbeat_that_a_confirmed_leader_answered() {
    let (mut leader, id, job) = running();
    leader.pass(20 * SECOND);
    let answer = heartbeat(&mut leader, &id, 1);
    assert!(matches!(to_agent(&answer, "hv1")[..], [What::Renewal(r)] if r.beat == 1));
    leader.pass(20 * SECOND);
    leader.has_quorum = false;
    assert!(to_agent(&heartbeat(&mut leader, &id, 2), "hv1").is_empty());
    leader.has_quorum = true;
    leader.pass(9 * SECOND);
    leader.dispatch();
    assert!(is_leased(&leader, job));
    leader.pass(SECOND);
    let actions = leader.dispatch();
    assert!(matches!(
        proposals(&actions)[..],
        [Change::LeaseLost { .. }, Change::SourcesClosed { .. }, ..]
    ));
    assert!(!is_leased(&leader, job) && actions.contains(&Action::Count(Counter::LeaseLost)));
}

#[test]
fn an_open_stream_without_heartbeats_keeps_no_lease() {
    let (mut leader, _, job) = running();
    for _ in 0..4 {
        leader.pass(10 * SECOND);
        leader.dispatch();
    }
    assert!(!is_leased(&leader, job));
}

#[test]
fn a_renewal_carries_a_new_ticket_only_when_the_old_one_is_running_out() {
    let (mut leader, id, _) = running();
    let mut has_ticket = |after, beat| {
        leader.pass(after);
        let answer = heartbeat(&mut leader, &id, beat);
        matches!(to_agent(&answer, "hv1")[..], [What::Renewal(r)] if !r.ticket.is_empty())
    };
    let due = outrider_proto::ticket::VALIDITY - SECOND;
    assert_eq!(
        [has_ticket(SECOND, 1), has_ticket(due, 2), has_ticket(SECOND, 3)],
        [false, true, false]
    );
}

#[test]
fn an_agent_that_reconnects_learns_which_of_its_leases_ended_meanwhile() {
    let (mut leader, _, job) = running();
    leader.w.apply(Change::Cancel { job, by: "ann".into() });
    leader.attach_agent("hv1");
    let actions = leader.round(crate::Round::Announce);
    assert!(
        matches!(to_agent(&actions, "hv1")[..], [What::Welcome(_), What::Ended(e)] if e.cancelled)
    );
}

#[test]
fn only_the_holder_gives_a_lease_up_and_a_restart_closes_it() {
    let (mut leader, id, job) = running();
    assert_eq!(end_for_earlier_process(&leader.w.state, "hv1", 1), []);
    assert_eq!(end_for_earlier_process(&leader.w.state, "hv1", 2).len(), 2);
    let closed =
        agent_up::What::Closed(rpc::SourcesClosed { job_id: job.to_string(), lease_epoch: 1 });
    let other = leader.attach_agent("hv2");
    assert_eq!(leader.agent_sends(&other, closed.clone()), []);
    leader.agent_sends(&id, closed);
    assert!(!is_leased(&leader, job));
}

#[test]
fn no_backup_is_leased_before_its_keys_are_on_the_storage_nodes() {
    let mut leader = TestLeader::with_storage();
    leader.backups = StateBackupController::new(HOUR);
    let vm = leader.w.vm(1, "hv1");
    leader.attach_agent("hv1");
    let job = leader.w.backup(&vm).expect("created");
    leader.dispatch();
    assert!(!is_leased(&leader, job));
    leader.backups = StateBackupController::default();
    leader.dispatch();
    assert!(is_leased(&leader, job));
}
