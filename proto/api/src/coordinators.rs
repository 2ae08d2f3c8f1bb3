//! The coordinators, and changes of their membership.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::general::Empty;

calls! {
    coordinator_calls;

    /// the coordinators, as they last reported themselves
    list: GET "/coordinators" () -> CoordinatorList, Viewer, any_member, cached;
    /// the members of Raft, as the leader sees them
    membership: GET "/membership" () -> RaftMembership, Viewer, leader_only;
    /// add a coordinator that runs and waits; repeat it until nothing is waited for
    add: POST "/coordinators" (AddCoordinatorRequest) -> CoordinatorAddition, Admin, unaudited,
        idempotent;
    /// remove a coordinator, running or not
    remove: DELETE "/coordinators/{coordinator}" () -> Empty, Admin, idempotent;
    /// transfer leadership to another coordinator
    transfer_leader: POST "/leader/transfer" (TransferLeaderRequest) -> NewLeader, Admin,
        example(r#"{"id": 2}"#);
    /// confirm a recovery of the coordinators, so that deletions resume
    confirm_recovery: POST "/recovery/confirm" (Empty) -> RecoveryConfirmation, Admin, idempotent,
        confirms;
    /// confirm a clock that is before the newest recovery point, so that retention resumes
    confirm_clock: POST "/clock/confirm" (Empty) -> ClockConfirmation, Admin, idempotent, confirms;
    /// the key-encryption keys by id, and which coordinator has which
    keys: GET "/keys" () -> KeyStatus, Admin, leader_only;
    /// activate a key that every coordinator has
    rotate_key: POST "/keys/rotate" (RotateKeyRequest) -> KeyStatus, Admin;
}

/// A coordinator, as it last reported itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CoordinatorStatus {
    pub id: u64,
    pub address: String,
    /// `leader`, `follower`, `learner`, `unreachable` or `outdated`.
    pub role: String,
    pub release: String,
    /// Log entries that its state lacks.
    pub behind: u64,
    pub certificate_ends_unix_ms: u64,
    pub free_bytes: u64,
    /// Its clock minus that of the answering coordinator.
    pub clock_offset_ms: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CoordinatorList {
    pub coordinators: Vec<CoordinatorStatus>,
    pub leader_id: u64,
}

/// A coordinator, as the leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RaftMember {
    pub id: u64,
    /// In its certificate.
    pub name: String,
    pub address: String,
    pub role: String,
    pub votes: bool,
    pub release: String,
    /// The last log entry in its state.
    pub applied: u64,
    pub round_trip_us: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RaftMembership {
    pub coordinators: Vec<RaftMember>,
    /// The ids of present and former members. A new coordinator needs another one.
    #[serde(default)]
    pub used_ids: Vec<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddCoordinatorRequest {
    /// As in its configuration; a number that no coordinator ever had.
    pub id: u64,
    /// `host:port`, as the other coordinators reach it.
    pub address: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CoordinatorAddition {
    /// Repeat the call until this is empty: then the coordinator votes.
    pub waits: Vec<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TransferLeaderRequest {
    /// Of the new leader; 0: any other coordinator.
    pub id: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NewLeader {
    pub leader: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryConfirmation {
    /// False if there was nothing to confirm.
    pub confirmed: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClockConfirmation {
    /// What the leader's clock showed.
    pub now_unix_ms: u64,
    /// The recovery points with a later date. 0 if there was nothing to confirm.
    pub misdated_points: u64,
}

/// The key-encryption keys of a fabric, by their ids.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KeyStatus {
    /// All that have been active, oldest first. The last one is active.
    pub keys: Vec<FabricKey>,
    pub coordinators: Vec<CoordinatorKeys>,
    /// Why no state backup contains a rotation yet; empty otherwise.
    pub not_durable: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FabricKey {
    pub id: String,
    /// 0 for the fabric's first key.
    pub activated_unix_ms: u64,
    pub activated_by: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CoordinatorKeys {
    pub id: u64,
    pub name: String,
    pub reachable: bool,
    /// The keys in its key file, oldest first.
    pub keys: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateKeyRequest {
    /// Ids of all keys in the new recovery kit, as `outrider key new --json` prints them.
    pub kit_keys: Vec<String>,
    #[serde(default)]
    pub dry_run: bool,
}
