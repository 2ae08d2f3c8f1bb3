//! Join tokens of machines, and revoked certificates.

use outrider_proto::role::Role;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::AccessWithdrawal;
use crate::call::calls;

calls! {
    enrolment_calls;

    /// join tokens and the machines that used them
    list_tokens: GET "/join-tokens" () -> JoinTokenList, Admin;
    /// let hosts or storage nodes join; only this answer shows the token
    create_token: POST "/join-tokens" (NewJoinToken) -> CreatedJoinToken, Admin, idempotent,
        example(r#"{"role": "node", "name": "hv3"}"#);
    /// revoke a join token; machines that joined with it stay
    revoke_token: DELETE "/join-tokens/{token}" () -> JoinTokenAnswer, Admin, idempotent;
    /// revoked certificates
    list_revoked: GET "/revocations" () -> RevocationList, Admin;
    /// revoke the certificates of an operator or a removed coordinator, or undo that
    revoke: POST "/revocations" (RevokeRequest) -> RevocationResult, Admin, idempotent,
        example(r#"{"member": "operator/bob"}"#);
}

/// Lets hosts or storage nodes join the fabric.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JoinToken {
    pub id: String,
    pub role: String,
    /// The only name that may join; empty: any new one.
    pub name: String,
    /// `open`, `used up`, `expired` or `revoked`.
    pub state: String,
    pub uses: u32,
    pub used: Vec<JoinTokenUse>,
    pub replace: bool,
    pub created_unix_ms: u64,
    pub created_by: String,
    pub expires_unix_ms: u64,
    pub revoked_by: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenUse {
    pub name: String,
    pub at_unix_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenList {
    pub tokens: Vec<JoinToken>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JoinTokenAnswer {
    pub token: JoinToken,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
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
    /// For a caller that makes the token itself: the Ed25519 public key of its secret, hexadecimal.
    /// The secret then never leaves the caller, and repeating the call creates no second token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
}

/// `node` is the agent of a host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum JoiningRole {
    #[default]
    Node,
    Storage,
}

impl From<JoiningRole> for Role {
    fn from(role: JoiningRole) -> Self {
        match role {
            JoiningRole::Node => Self::Node,
            JoiningRole::Storage => Self::Storage,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CreatedJoinToken {
    /// The secret that the machine needs. It is not shown again. Empty if the request had `public_key`.
    pub join: String,
    pub token: JoinToken,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RevokedCertificate {
    pub member: String,
    /// SHA-256 of the public key; null: all certificates of this name.
    pub key: Option<String>,
    pub at_unix_ms: u64,
    pub by: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RevocationList {
    pub revoked: Vec<RevokedCertificate>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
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
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_tokens: bool,
    /// Also revoke the certificate with which this call is made.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RevocationResult {
    pub member: String,
    pub revoked: bool,
    /// Its latest entry in the audit log. Null suggests a misspelled name.
    pub last_action_unix_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdrawal: Option<AccessWithdrawal>,
}
