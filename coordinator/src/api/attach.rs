//! What the streams of agents and storage nodes have in common.

use outrider_control::sessions::Claimant;
use outrider_process::identity::{PeerName, Validity};
use outrider_proto::error_code::{IDENTITY_SHARED, MEMBER_OUTDATED};
use outrider_proto::status::status;
use outrider_raft::ProposeError;
use tonic::{Request, Status};

use crate::leader::Leader;
use crate::leader::outdated::Machine;

/// Validity of the caller's certificate.
pub(super) fn certificate_life<T>(request: &Request<T>) -> Option<Validity> {
    request.peer_certs()?.first().and_then(Validity::of)
}

/// Records the validity of a member's certificate, from a handshake or after it was issued.
pub(super) fn record_certificate(leader: &Leader, peer: &PeerName, life: Option<Validity>) {
    if let Some(life) = life {
        leader.tell(|controllers, cx| controllers.sessions.record_certificate(peer, life, cx.now));
    }
}

/// Refuses a member whose release is too old, before anything about it is recorded.
pub(super) fn check_release(
    leader: &Leader,
    machine: Machine<'_>,
    version: &str,
) -> Result<(), Status> {
    let Err(outdated) = leader.outdated.admit(machine, version, leader.now()) else {
        return Ok(());
    };
    if leader.member().leads().is_some() {
        return Err(status(&MEMBER_OUTDATED, outdated.to_string()));
    }

    // The leader has to hear of it for the alarm, and the member logs whichever answer it got last.
    let redirect = not_leader(leader);
    let details = redirect.details().to_vec().into();
    Err(Status::with_details(redirect.code(), outdated.to_string(), details))
}

/// Refuses a process whose identity another one holds. Returns the Raft term in which this member
/// leads.
pub(super) async fn check(
    leader: &Leader,
    peer: &PeerName,
    claimant: Claimant<'_>,
) -> Result<u64, Status> {
    if let Some(holder) = leader.identity_holder(claimant).await {
        return Err(status(
            &IDENTITY_SHARED,
            format!(
                "another process runs as {peer}, at {holder}: stop one of them; if both are \
                 wanted, give one an identity and a data folder of its own; if the other one is \
                 gone, restart this one"
            ),
        ));
    }
    leader.member().confirm_leadership().await.map_err(|error| super::proposal(leader, error))
}

/// The answer when the term has ended, or has not begun, by the time that the session would start.
pub(super) fn not_leader(leader: &Leader) -> Status {
    super::proposal(leader, ProposeError::NotLeader { leader: leader.member().leader_address() })
}
