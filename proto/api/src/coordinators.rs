//! The coordinators, and changes of their membership.

use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::general::Empty;
use crate::list;
use crate::view::view;

calls! {
    coordinators::coordinator_calls;

    /// the coordinators, as they last reported themselves
    list: GET "/coordinators" () -> CoordinatorList, Viewer, any_member, cached;
    /// the members of Raft, as the leader sees them
    membership: GET "/membership" () -> RaftMembership, Viewer, leader_only,
        grpc(&["Operator.ListCoordinators"]);
    /// add a coordinator that runs and waits; repeat it until nothing is waited for
    add: POST "/coordinators" (AddCoordinatorRequest) -> CoordinatorAddition, Admin,
        grpc(&["Operator.AddCoordinator"]);
    /// remove a coordinator, running or not
    remove: DELETE "/coordinators/{coordinator}" () -> Empty, Admin,
        grpc(&["Operator.RemoveCoordinator"]);
    /// transfer leadership to another coordinator
    transfer_leader: POST "/leader/transfer" (TransferLeaderRequest) -> NewLeader, Admin,
        grpc(&["Operator.TransferLeader"]), example(r#"{"id": 2}"#);
    /// confirm a recovery of the coordinators, so that deletions resume
    confirm_recovery: POST "/recovery/confirm" (Empty) -> RecoveryConfirmation, Admin,
        grpc(&["Operator.ConfirmRecovery"]);
    /// confirm a clock that is before the newest recovery point, so that retention resumes
    confirm_clock: POST "/clock/confirm" (Empty) -> ClockConfirmation, Admin,
        grpc(&["Retention.ConfirmClock"]);
    /// the key-encryption keys by id, and which coordinator has which
    keys: GET "/keys" () -> KeyStatus, Admin, leader_only, grpc(&["Keys.ShowKeys"]);
    /// activate a key that every coordinator has
    rotate_key: POST "/keys/rotate" (RotateKeyRequest) -> KeyStatus, Admin,
        grpc(&["Keys.RotateKey"]);
}

view! {
    /// A coordinator, as it last reported itself.
    CoordinatorStatus from |member: rpc::Member| {
        id: u64,
        address: String,
        /// `leader`, `follower`, `learner`, `unreachable` or `outdated`.
        role: String,
        release: String,
        /// Log entries that its state lacks.
        behind: u64,
        certificate_ends_unix_ms: u64,
        free_bytes: u64,
        /// Its clock minus that of the answering coordinator.
        clock_offset_ms: i64,
    }
}

view! {
    CoordinatorList from |status: rpc::StatusReply| {
        coordinators: Vec<CoordinatorStatus> = list(&status.members),
        leader_id: u64,
    }
}

view! {
    /// A coordinator, as the leader sees it.
    RaftMember from |member: rpc::Coordinator| {
        id: u64,
        /// In its certificate.
        name: String,
        address: String,
        role: String,
        votes: bool,
        release: String,
        /// The last log entry in its state.
        applied: u64,
        round_trip_us: u64,
    }
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct RaftMembership {
    pub coordinators: Vec<RaftMember>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddCoordinatorRequest {
    /// As in its configuration; a number that no coordinator ever had.
    pub id: u64,
    /// `host:port`, as the other coordinators reach it.
    pub address: String,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct CoordinatorAddition {
    /// Repeat the call until this is empty: then the coordinator votes.
    pub waits: Vec<String>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TransferLeaderRequest {
    /// Of the new leader; 0: any other coordinator.
    pub id: u64,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct NewLeader {
    pub leader: u64,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct RecoveryConfirmation {
    /// False if there was nothing to confirm.
    pub confirmed: bool,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ClockConfirmation {
    /// What the leader's clock showed.
    pub now_unix_ms: u64,
    /// The recovery points with a later date. 0 if there was nothing to confirm.
    pub misdated_points: u64,
}

impl From<rpc::ConfirmClockReply> for ClockConfirmation {
    fn from(reply: rpc::ConfirmClockReply) -> Self {
        Self { now_unix_ms: reply.now_unix_ms, misdated_points: reply.misdated_points }
    }
}

view! {
    /// The key-encryption keys of a fabric, by their ids.
    KeyStatus from |status: rpc::KeyStatus| {
        /// All that have been active, oldest first. The last one is active.
        keys: Vec<FabricKey>,
        coordinators: Vec<CoordinatorKeys>,
        /// Why no state backup contains a rotation yet; empty otherwise.
        not_durable: String,
    }
}

view! {
    FabricKey from |key: rpc::FabricKey| {
        id: String,
        /// 0 for the fabric's first key.
        activated_unix_ms: u64,
        activated_by: String,
    }
}

view! {
    CoordinatorKeys from |member: rpc::CoordinatorKeys| {
        id: u64,
        name: String,
        reachable: bool,
        /// The keys in its key file, oldest first.
        keys: Vec<String>,
    }
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateKeyRequest {
    /// Ids of all keys in the new recovery kit, as `outrider key new --json` prints them.
    pub kit_keys: Vec<String>,
    #[serde(default)]
    pub dry_run: bool,
}
