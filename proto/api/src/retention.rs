//! Retention of recovery points: deletion, holds, locks and policies.

use outrider_proto::rpc;
use outrider_settings::retention::{RetentionChanges, RetentionRule};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::points::RecoveryPoint;
use crate::view::view;

calls! {
    retention::retention_calls;

    /// the retention policy of each group
    list: GET "/retention" () -> GroupRetentionList, Viewer, unscoped,
        grpc(&["Retention.ListRetention"]);
    /// which recovery points are kept, which expire, and why; changes nothing
    preview: POST "/retention/preview" (RetentionPreviewRequest) -> RetentionPreview, Viewer,
        unaudited, unscoped, grpc(&["Retention.ExplainRetention"]),
        example(r#"{"group": "nightly", "keep": {"daily": 7}}"#);
    /// change a group's retention policy; `{}` keeps everything
    change: PATCH "/groups/{group}/retention" (RetentionChanges) -> RetentionChange, Admin,
        grpc(&["Retention.SetRetention"]), example(r#"{"daily": 14, "weekly": 8, "monthly": 12}"#);
    /// apply it to the recovery points that VMs brought along from other groups
    accept: POST "/groups/{group}/retention/accept" (AcceptRetentionRequest) -> RetentionChange,
        Admin, grpc(&["Retention.AcceptRetention"]);
    /// end the alarm about a VM's unusual change, and the hold on the recovery point before it
    clear_change: POST "/vms/{vm}/unusual-change/clear" (ClearChangeRequest) -> RetainedPoints,
        Admin, grpc(&["Retention.ClearUnusualChange"]), example(r#"{"expected": true}"#);
}

view! {
    /// A recovery point with what decides about its expiry.
    RetainedPoint from |point: rpc::KeptPoint| {
        point: Option<RecoveryPoint>,
        /// `kept`, `expires`, `deleted` or `being removed`.
        state: String,
        reasons: Vec<String>,
        /// Empty without a hold.
        held_by: String,
        held_why: String,
        /// 0 without a lock.
        locked_until_unix_ms: u64,
        deleted_by: String,
        deleted_unix_ms: u64,
        /// Until then it can be undeleted.
        removed_after_unix_ms: u64,
    }
}

view! {
    RetainedPoints from |reply: rpc::KeptPoints| {
        points: Vec<RetainedPoint>,
        /// The point that `vm clear-change` accepts without its check for unusual change.
        #[serde(skip_serializing_if = "String::is_empty")]
        accepted_point_id: String,
        /// The points that `vm clear-change` marks as suspect.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        marked_point_ids: Vec<String> = reply.marked_point_ids.clone(),
        /// The last clean point of another change of the VM, which `vm clear-change` has left.
        #[serde(skip_serializing_if = "String::is_empty")]
        still_held_point_id: String,
        #[serde(flatten)]
        effect: RetentionEffect = reply.effect.as_ref().into(),
    }
}

view! {
    LockedPoints from |reply: rpc::KeptPoints| {
        points: Vec<RetainedPoint>,
        /// Storage nodes that enforce the lock now.
        enforced_by: Vec<String> = reply.storage_nodes.clone(),
        /// They take it over when they are reachable again.
        not_yet_enforced_by: Vec<String> = reply.lacking_nodes.clone(),
        #[serde(flatten)]
        effect: RetentionEffect = reply.effect.as_ref().into(),
    }
}

/// What a change means for the retention of recovery points. The keys are absent if it has no effect
/// on retention.
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
pub struct RetentionEffect {
    /// Points that expire now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiring: Option<u64>,
    /// Points that expire as soon as a backup of their VM succeeds again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiring_later: Option<u64>,
    /// Points that are kept until an operator accepts the policy of their VM's new group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_policy: Option<u64>,
    /// A warning, if no state backup on the storage nodes contains the change yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_durable: Option<String>,
}

impl From<Option<&rpc::RetentionEffect>> for RetentionEffect {
    fn from(effect: Option<&rpc::RetentionEffect>) -> Self {
        let Some(effect) = effect else { return Self::default() };
        let why = &effect.not_durable;
        let warning = || {
            format!(
                "the change is in effect, but not yet durable on the storage nodes, so a recovery of the coordinators would lose \
                 it: {why}. See `outrider status`"
            )
        };
        Self {
            expiring: Some(effect.expiring),
            expiring_later: Some(effect.expiring_later),
            former_policy: Some(effect.former_policy),
            not_durable: (!why.is_empty()).then(warning),
        }
    }
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PointIds {
    pub point_ids: Vec<String>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HoldRequest {
    pub point_ids: Vec<String>,
    /// Shown with the points.
    #[serde(default)]
    pub why: String,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DeletePointsRequest {
    pub point_ids: Vec<String>,
    /// Shown with the points until they are removed.
    #[serde(default)]
    pub why: String,
    /// Also the last good recovery point of a VM that exists.
    #[serde(default)]
    pub last: bool,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LockRequest {
    pub point_ids: Vec<String>,
    /// A lock can be extended, but never shortened.
    pub until_unix_ms: u64,
    /// Accept a lock of more than 400 days.
    #[serde(default)]
    pub long_lock: bool,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DeletedPointQuery {
    /// Name or id; empty: all VMs.
    pub vm: String,
}

/// Names a recovery point, a VM or a group; none: all recovery points.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RetentionPreviewRequest {
    pub point_id: String,
    pub vm: String,
    pub group: String,
    /// As if `group` had its retention policy with these changes.
    pub keep: Option<RetentionChanges>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct RetentionPreview {
    pub points: Vec<RetainedPoint>,
    pub expiring: usize,
}

impl RetentionPreview {
    #[must_use]
    pub fn new(points: &[rpc::KeptPoint]) -> Self {
        let expiring = points.iter().filter(|point| point.state == "expires").count();
        Self { points: crate::list(points), expiring }
    }
}

view! {
    GroupRetention from |group: rpc::GroupRetention| {
        group_id: String,
        name: String = group.group_name.clone(),
        keep: RetentionRule = group.rule.unwrap_or_default().into(),
    }
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct GroupRetentionList {
    pub groups: Vec<GroupRetention>,
}

view! {
    RetentionChange from |reply: rpc::GroupRetention| {
        group: GroupRetention = reply.into(),
        #[serde(flatten)]
        effect: RetentionEffect = reply.effect.as_ref().into(),
    }
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AcceptRetentionRequest {
    /// Name or id; empty: all VMs of the group.
    pub vm: String,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ClearChangeRequest {
    /// The change was harmless, and counts as usual for this VM from now on.
    pub expected: bool,
    pub dry_run: bool,
}
