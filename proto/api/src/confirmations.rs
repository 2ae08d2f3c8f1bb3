//! What an action that alarms propose would do, for the question before it.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::copy_loss::CopyLoss;

calls! {
    confirmation_calls;

    /// what an action that an alarm proposes would do, and whether it can be undone; changes nothing
    preview: POST "/confirmations/preview" (ConfirmationRequest) -> ConfirmationPreview, Admin,
        unaudited, leader_only, idempotent, previews,
        example(r#"{"action": "accept_retention", "group": "nightly"}"#);
}

/// An action with the objects that its own call takes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmationRequest {
    pub action: ConfirmedAction,
    #[serde(default)]
    pub group: String,
    #[serde(default)]
    pub vm: String,
    /// The VM whose history `vm` continues.
    #[serde(default)]
    pub from: String,
    #[serde(default)]
    pub target: String,
    #[serde(default)]
    pub node: String,
    #[serde(default)]
    pub point_ids: Vec<String>,
    /// The id of a request that waits for a second operator.
    #[serde(default)]
    pub request: String,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ConfirmedAction {
    AcceptRetention,
    ReleasePoints,
    InheritHistory,
    SettleCleanup,
    ConfirmGuardians,
    ConfirmClock,
    ConfirmRecovery,
    ConfirmGarbageCollection,
    AcceptEmptyNode,
    ConfirmCopyStop,
    LeaveGroup,
    AcceptIncomplete,
    ApproveRequest,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ConfirmationPreview {
    /// What happens, in sentences.
    pub effects: Vec<String>,
    /// Those of the first 100 VMs and targets. The sentences have the totals.
    pub losses: Vec<LostPoints>,
    /// The off-site copies and other protection that end.
    #[serde(default)]
    #[schema(required = true)]
    pub copy_loss: CopyLoss,
    /// Whether and how it can be undone.
    pub undo: String,
    /// What a person should type before an action that destroys data; empty for other actions.
    pub name_to_type: String,
}

/// The recovery points of one VM that are lost in one place.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LostPoints {
    pub vm_name: String,
    /// The off-site target; empty for the storage nodes.
    pub target: String,
    pub count: usize,
    /// The times of the newest ten, newest first.
    pub taken_unix_ms: Vec<u64>,
}
