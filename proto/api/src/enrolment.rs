//! Join tokens of machines, and revoked certificates.

use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::AccessWithdrawal;
use crate::call::calls;
use crate::view::view;

calls! {
    enrolment::enrolment_calls;

    /// join tokens and the machines that used them
    list_tokens: GET "/join-tokens" () -> JoinTokenList, Admin, grpc(&["Operator.ListJoinTokens"]);
    /// let hosts or storage nodes join; only this answer shows the token
    create_token: POST "/join-tokens" (NewJoinToken) -> CreatedJoinToken, Admin,
        grpc(&["Operator.CreateJoinToken"]), example(r#"{"role": "node", "name": "hv3"}"#);
    /// revoke a join token; machines that joined with it stay
    revoke_token: DELETE "/join-tokens/{token}" () -> JoinTokenAnswer, Admin,
        grpc(&["Operator.RevokeJoinToken"]);
    /// revoked certificates
    list_revoked: GET "/revocations" () -> RevocationList, Admin,
        grpc(&["Revocations.ListRevoked"]);
    /// revoke the certificates of an operator or a removed coordinator, or undo that
    revoke: POST "/revocations" (RevokeRequest) -> RevocationResult, Admin,
        grpc(&["Revocations.Revoke"]), example(r#"{"member": "operator/bob"}"#);
}

view! {
    /// Lets hosts or storage nodes join the fabric.
    JoinToken from |token: rpc::JoinToken| {
        id: String = token.token_id.clone(),
        role: String,
        /// The only name that may join; empty: any new one.
        name: String,
        /// `open`, `used up`, `expired` or `revoked`.
        state: String,
        uses: u32,
        used: Vec<JoinTokenUse>,
        replace: bool,
        created_unix_ms: u64,
        created_by: String,
        expires_unix_ms: u64,
        revoked_by: String,
    }
}

view! {
    JoinTokenUse from |used: rpc::JoinTokenUse| {
        name: String,
        at_unix_ms: u64,
    }
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct JoinTokenList {
    pub tokens: Vec<JoinToken>,
}

view! {
    JoinTokenAnswer from |token: rpc::JoinToken| {
        token: JoinToken = token.into(),
    }
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewJoinToken {
    pub role: JoiningRole,
    /// The only name that may join.
    pub name: Option<String>,
    /// A day unless given.
    pub valid_ms: Option<u64>,
    /// How many machines may join; 1 unless given.
    pub uses: Option<u32>,
    /// The named machine takes the place of a member of that name.
    #[serde(default)]
    pub replace: bool,
    /// At which joining machines reach the coordinators; by default those at which these reach each other.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// For a guest, which is a node whose name begins with `guest:`: the VM that it runs in.
    #[serde(default)]
    pub vm: String,
}

/// `node` is the agent of a host.
#[derive(Debug, Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum JoiningRole {
    Node,
    Storage,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct CreatedJoinToken {
    /// The secret that the machine needs. It is not shown again.
    pub join: String,
    pub token: JoinToken,
}

view! {
    RevokedCertificate from |revoked: rpc::RevokedCertificate| {
        member: String = format!("{}/{}", revoked.role, revoked.name),
        /// SHA-256 of the public key; null: all certificates of this name.
        key: Option<String> = (!revoked.key.is_empty()).then(|| hex::encode(&revoked.key)),
        at_unix_ms: u64,
        by: String,
    }
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct RevocationList {
    pub revoked: Vec<RevokedCertificate>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeRequest {
    /// `operator/NAME`, or `coordinator/NAME` for one that was removed.
    pub member: String,
    /// SHA-256 of a public key, hexadecimal: only its certificates.
    pub key: Option<String>,
    /// Accept the certificates again.
    #[serde(default)]
    pub undo: bool,
    /// Hand the tokens that it has created over to the caller, instead of ending them.
    #[serde(default)]
    pub keep_tokens: bool,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct RevocationResult {
    pub member: String,
    pub revoked: bool,
    /// Its latest entry in the audit log. Null suggests a misspelled name.
    pub last_action_unix_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub withdrawal: Option<AccessWithdrawal>,
}
