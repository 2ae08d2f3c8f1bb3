//! The gRPC services of a coordinator. All share one port and require mutual TLS.
//!
//! Each call declares who may make it ([`outrider_raft::caller`]). A member that does not lead
//! returns the leader's address.

pub(crate) mod agent;
mod attach;
mod departures;
pub(crate) mod discovery;
pub(crate) mod enrolment;
pub mod facts;
pub(crate) mod guard;
mod guests;
pub mod operator;
pub(crate) mod storage;

use outrider_proto::{error_code, status};
use outrider_raft::ProposeError;
use outrider_state::Refusal;
use tonic::Status;

use crate::leader::Leader;

/// Largest request, bytes. The commit of a long job carries the receipts of all its windows.
pub(crate) const MAX_MESSAGE: usize = 64 << 20;
/// Messages queued for a client that reads a stream.
const STREAM_QUEUE: usize = 64;

/// Confirms that this member leads, and waits until it is ready to answer as the leader.
async fn leading(leader: &Leader) -> Result<(), Status> {
    let term =
        leader.member().confirm_leadership().await.map_err(|error| not_leading(leader, error))?;
    leader.introduce(term).await;
    Ok(())
}

/// The failure of a proposal. It may still take effect, and so may earlier ones of the same call.
pub(crate) fn proposal(leader: &Leader, error: ProposeError) -> Status {
    status::in_doubt(not_leading(leader, error))
}

fn not_leading(leader: &Leader, error: ProposeError) -> Status {
    match error {
        ProposeError::NotLeader { leader: address } => {
            status::not_leader(address.or_else(|| other_leader(leader)).unwrap_or_default())
        }
        ProposeError::NoMajority => status::status(
            &error_code::NO_LEADER,
            "no quorum of the coordinators confirmed this in time; ask again, and start the coordinators that are down",
        ),
        // Clients retry at another member.
        outside @ ProposeError::Outside(_) => {
            status::status(&error_code::NO_LEADER, outside.to_string())
        }
        ProposeError::Behind(behind) => {
            status::status(&error_code::MIXED_RELEASES, format!("this {behind}"))
        }
        // Every shutdown passes through this state, and the next leader may have the change.
        ProposeError::Stopped(fatal) => status::status(
            &error_code::NO_LEADER,
            format!("Raft has stopped on this coordinator ({fatal}); ask another one"),
        ),
    }
}

fn refused(refusal: &Refusal) -> Status {
    let mut message = refusal.to_string();
    if let Refusal::Layout(_) = refusal {
        // The audit log hashes the refusal's own text, so that cannot name today's option.
        message = message.replace("apply --copies", "apply --replicas");
    }

    // The state cannot print these into its texts, because it does not know the API.
    let remedies = match refusal {
        Refusal::Busy { job, .. } => vec![outrider_control::remedies::cancel_job(*job)],
        Refusal::Unconfirmed => vec![outrider_api::Remedy::ConfirmRecovery],
        _ => Vec::new(),
    };

    let advice = outrider_api::Advice { text: message, remedies };
    let mut answer = advice.into_status(|message| status::status(refusal.code(), message));
    if let Refusal::StaleStorageNode { current, .. } = refusal {
        // A node that has lost its own record continues above this one.
        answer.metadata_mut().insert("outrider-incarnation", (*current).into());
    }
    answer
}

/// The leader's address. `None` if this member believes that it leads, because then it has just
/// failed to confirm that.
fn other_leader(leader: &Leader) -> Option<String> {
    if leader.member().leads().is_some() { None } else { leader.member().leader_address() }
}
