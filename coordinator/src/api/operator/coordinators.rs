//! Changes the membership of the coordinators, and confirms their recovery.

use outrider_api as api;
use outrider_proto::error_code;
use outrider_proto::status::status;
use outrider_raft::{MembershipError, PeerView};
use outrider_state::coordinators::recovery::RecoveryChange;
use outrider_state::{Change, State};
use tonic::Status;

use super::OperatorService;

impl OperatorService {
    pub fn membership(&self) -> api::RaftMembership {
        api::RaftMembership {
            coordinators: self.leader.member().views().into_iter().map(view).collect(),
            used_ids: self.read(|state| state.members.known.iter().copied().collect()),
        }
    }

    /// The caller repeats the request until the new member votes. Only that call has an audit entry.
    pub async fn add_coordinator(
        &self,
        request: api::AddCoordinatorRequest,
    ) -> Result<api::CoordinatorAddition, Status> {
        let api::AddCoordinatorRequest { id, address } = request;
        if id == 0 || !is_address(&address) {
            return Err(Status::invalid_argument(format!(
                "a coordinator has an id above 0 and an address such as 10.0.0.4:9701, not {id} \
                 and {address:?}"
            )));
        }

        let added = self.leader.member().add(id, &address).await;
        let waits = added.map_err(|error| self.membership_refusal(error))?;
        let operator = &self.caller.name;
        tracing::info!(operator, id, address, ?waits, "asked to add a coordinator");

        if waits.is_empty() {
            self.note("add coordinator", &address).await?;
        }
        Ok(api::CoordinatorAddition { waits })
    }

    pub async fn remove_coordinator(&self, coordinator: &str) -> Result<api::Empty, Status> {
        let id: u64 = coordinator.parse().map_err(|_| {
            Status::invalid_argument(format!("{coordinator:?} is not the number of a coordinator"))
        })?;

        // The entry comes first, because this member may not lead afterwards.
        self.note("remove coordinator", &id.to_string()).await?;
        tracing::info!(operator = self.caller.name, id, "asked to remove a coordinator");

        self.leader.member().remove(id).await.map_err(|error| self.membership_refusal(error))?;
        Ok(api::Empty {})
    }

    pub async fn transfer_leader(
        &self,
        request: api::TransferLeaderRequest,
    ) -> Result<api::NewLeader, Status> {
        let to = request.id;
        let successor = if to == 0 { "any other coordinator".to_owned() } else { to.to_string() };
        self.note("transfer leader", &successor).await?;
        tracing::info!(operator = self.caller.name, to, "asked to transfer leadership");

        let transferred = self.leader.member().transfer((to != 0).then_some(to)).await;
        let leader = transferred.map_err(|error| self.membership_refusal(error))?;
        Ok(api::NewLeader { leader })
    }

    pub async fn confirm_recovery(&self) -> Result<api::RecoveryConfirmation, Status> {
        self.as_previewed(|state| self.preview_recovery(state))?;

        let pending = self.read(State::is_unconfirmed);
        if pending {
            let change = RecoveryChange::Confirm { by: self.caller.name.clone() };
            self.propose(Change::Recovery(Box::new(change))).await?;
            tracing::info!(operator = self.caller.name, "the recovery was confirmed");
        }

        Ok(api::RecoveryConfirmation { confirmed: pending })
    }

    fn membership_refusal(&self, error: MembershipError) -> Status {
        match error {
            MembershipError::Propose(error) => crate::api::proposal(&self.leader, error),
            error => status(&error_code::MEMBERSHIP, error.to_string()),
        }
    }
}

fn view(peer: PeerView) -> api::RaftMember {
    let is_catching_up = peer.is_catching_up();
    let facts = peer.facts.unwrap_or_default();
    let role = match (peer.member, peer.reachable) {
        (false, _) => "outside",
        _ if peer.outdated.is_some() => "outdated",
        (true, false) => "unreachable",
        (true, true) if is_catching_up && facts.role != "leader" => "learner",
        (true, true) => &facts.role,
    };
    api::RaftMember {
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

fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && !host.contains(['/', ' ', '@'])
            && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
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
