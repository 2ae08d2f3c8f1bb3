//! Lists, adds and removes coordinators for operators. The log records who did it.

use outrider_proto::status::status;
use outrider_proto::{error_code, rpc};
use outrider_raft::{MembershipError, PeerView};
use tonic::Status;

use super::operator::Caller;
use crate::leader::Leader;

pub(super) fn list(leader: &Leader) -> Vec<rpc::Coordinator> {
    leader.member().views().into_iter().map(view).collect()
}

fn view(peer: PeerView) -> rpc::Coordinator {
    let is_catching_up = peer.is_catching_up();
    let facts = peer.facts.unwrap_or_default();
    let role = match (peer.member, peer.reachable) {
        (false, _) => "outside",
        _ if peer.outdated.is_some() => "outdated",
        (true, false) => "unreachable",
        (true, true) if is_catching_up && facts.role != "leader" => "learner",
        (true, true) => &facts.role,
    };
    rpc::Coordinator {
        id: peer.id,
        address: peer.address,
        role: role.to_owned(),
        name: facts.name,
        release: facts.release,
        applied: facts.applied.unwrap_or_default(),
        round_trip_us: u64::try_from(peer.round_trip.as_micros()).unwrap_or(u64::MAX),
        votes: peer.votes,
    }
}

pub(super) async fn add(
    leader: &Leader,
    by: &Caller,
    r: rpc::AddCoordinatorRequest,
) -> Result<rpc::AddCoordinatorReply, Status> {
    if r.id == 0 || !is_address(&r.address) {
        return Err(Status::invalid_argument(format!(
            "a coordinator has an id above 0 and an address such as 10.0.0.4:9701, not {} and {:?}",
            r.id, r.address
        )));
    }
    let waits = leader.member().add(r.id, &r.address).await.map_err(|e| refused(leader, e))?;
    tracing::info!(
        operator = by.name,
        id = r.id,
        address = r.address,
        ?waits,
        "asked to add a coordinator"
    );
    Ok(rpc::AddCoordinatorReply { waits })
}

pub(super) async fn remove(leader: &Leader, by: &Caller, id: u64) -> Result<(), Status> {
    tracing::info!(operator = by.name, id, "asked to remove a coordinator");
    leader.member().remove(id).await.map_err(|e| refused(leader, e))
}

/// Hands leadership to the coordinator `to`, or to any other one if it is 0.
pub(super) async fn transfer(leader: &Leader, by: &Caller, to: u64) -> Result<u64, Status> {
    tracing::info!(operator = by.name, to, "asked to transfer leadership");
    let to = (to != 0).then_some(to);
    leader.member().transfer(to).await.map_err(|e| refused(leader, e))
}

fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && !host.contains(['/', ' ', '@'])
            && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
}

fn refused(leader: &Leader, error: MembershipError) -> Status {
    match error {
        MembershipError::Propose(error) => super::proposal(leader, error),
        error => status(&error_code::MEMBERSHIP, error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use outrider_raft::peers::MemberFacts;

    use super::*;

    #[test]
    fn a_member_that_has_lost_its_database_is_a_learner_until_it_takes_part() {
        for (takes_part, role) in [(false, "learner"), (true, "follower")] {
            let facts = MemberFacts { role: "follower".into(), takes_part, ..Default::default() };
            let voter =
                PeerView { member: true, votes: true, reachable: true, ..Default::default() };

            assert_eq!(view(PeerView { facts: Some(facts), ..voter }).role, role);
        }
    }

    #[test]
    fn addresses_have_a_host_and_a_port() {
        for good in ["10.0.0.4:9701", "c4.example:1", "[::1]:9701"] {
            assert!(is_address(good), "{good}");
        }
        for bad in ["", "c4", ":1", "c4:", "c4:0", "c4:99999", "https://c4:1"] {
            assert!(!is_address(bad), "{bad}");
        }
    }
}
