//! The requests that wait for a second operator.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::general::Empty;

calls! {
    approval_calls;

    /// the requests that wait for a second operator
    list: GET "/approvals" () -> PendingApprovals, Admin;
    /// approve a request; carries out what another operator has asked for
    approve: POST "/approvals/{request}/approve" (Empty) -> PendingApproval, Admin, edits,
        coded_objections;
    /// reject a request; also withdraws one's own
    reject: POST "/approvals/{request}/reject" (Empty) -> PendingApproval, Admin, coded_objections;
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct PendingApprovals {
    /// Oldest first; at most 100 wait.
    pub requests: Vec<PendingApproval>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct PendingApproval {
    /// A request for anything else has another id.
    pub id: String,
    /// What it does, as its audit entry would say.
    pub what: String,
    pub asked_by: String,
    pub asked_unix_ms: u64,
    pub expires_unix_ms: u64,
    /// Whether the caller has asked for it.
    pub is_own: bool,
    /// Why the caller cannot approve it; null if they can.
    pub obstacle: Option<String>,
}
