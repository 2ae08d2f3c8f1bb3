//! Retention of recovery points: deletion, holds, locks and policies.

use std::fmt;

use outrider_settings::retention::{RetentionChanges, RetentionRule};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::points::RecoveryPoint;

calls! {
    retention_calls;

    /// the retention policy of each group
    list: GET "/retention" () -> GroupRetentionList, Viewer, unscoped;
    /// which recovery points are kept, which expire, and why; changes nothing
    preview: POST "/retention/preview" (RetentionPreviewRequest) -> RetentionPreview, Viewer,
        unaudited, unscoped, idempotent, previews,
        example(r#"{"group": "nightly", "keep": {"daily": 7}}"#);
    /// change a group's retention policy; `{}` keeps everything
    change: PATCH "/groups/{group}/retention" (RetentionChanges) -> RetentionChange, Admin,
        idempotent, edits, example(r#"{"daily": 14, "weekly": 8, "monthly": 12}"#);
    /// apply it to the recovery points that VMs brought along from other groups
    accept: POST "/groups/{group}/retention/accept" (AcceptRetentionRequest) -> RetentionChange,
        Admin, idempotent, edits;
    /// end the alarm about a VM's unusual change, and the hold on the recovery point before it
    clear_change: POST "/vms/{vm}/unusual-change/clear" (ClearChangeRequest) -> RetainedPoints,
        Admin, idempotent, previews, confirms, example(r#"{"expected": true}"#);
}

/// A recovery point with what decides about its expiry.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RetainedPoint {
    pub point: RecoveryPoint,
    pub state: RetentionState,
    pub reasons: Vec<String>,
    /// Empty without a hold.
    pub held_by: String,
    pub held_why: String,
    /// 0 without a lock.
    pub locked_until_unix_ms: u64,
    pub deleted_by: String,
    pub deleted_unix_ms: u64,
    /// Until then it can be undeleted.
    pub removed_after_unix_ms: u64,
}

/// How near a recovery point is to its end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RetentionState {
    #[default]
    Kept,
    Expires,
    Deleted,
    #[serde(rename = "being removed")]
    BeingRemoved,
}

/// The word in JSON.
impl fmt::Display for RetentionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RetainedPoints {
    pub points: Vec<RetainedPoint>,
    /// The point that `vm clear-change` accepts without its check for unusual change.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub accepted_point_id: String,
    /// The points that `vm clear-change` marks as suspect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub marked_point_ids: Vec<String>,
    /// The last clean point of another change of the VM, which `vm clear-change` has left.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub still_held_point_id: String,
    #[serde(flatten)]
    pub effect: RetentionEffect,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LockedPoints {
    pub points: Vec<RetainedPoint>,
    /// Storage nodes that enforce the lock now.
    pub enforced_by: Vec<String>,
    /// They take it over when they are reachable again.
    pub not_yet_enforced_by: Vec<String>,
    #[serde(flatten)]
    pub effect: RetentionEffect,
}

/// What a change means for the retention of recovery points. The keys are absent if it has no effect
/// on retention.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RetentionEffect {
    /// Points that expire now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiring: Option<u64>,
    /// Those of them that would also expire without the change; absent if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub already_due: Option<u64>,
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

impl RetentionEffect {
    /// Of a change that concerns retention, and lets no point expire.
    pub const NO_EXPIRY: Self = Self {
        expiring: Some(0),
        already_due: None,
        expiring_later: Some(0),
        former_policy: Some(0),
        not_durable: None,
    };

    /// The points that expire only because of the change.
    #[must_use]
    pub fn caused_expiries(&self) -> u64 {
        self.expiring.unwrap_or(0).saturating_sub(self.already_due.unwrap_or(0))
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PointIds {
    pub point_ids: Vec<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HoldRequest {
    pub point_ids: Vec<String>,
    /// Shown with the points.
    #[serde(default)]
    pub why: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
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

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LockRequest {
    pub point_ids: Vec<String>,
    /// A lock can be extended, but never shortened.
    pub until_unix_ms: u64,
    /// Accept a lock of more than 400 days.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub long_lock: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PointActionRequest {
    pub action: PointAction,
    pub point_ids: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum PointAction {
    Delete,
    Hold,
    Lock,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PointActionPreview {
    /// As they are now.
    pub points: Vec<RetainedPoint>,
    /// The names of the VMs that a deletion leaves without a good point. It then needs `last`.
    pub last_of: Vec<String>,
    /// A deletion also takes the part of a database's log that only these points need.
    pub deletes_log: bool,
    /// A second operator must ask for the same.
    pub needs_approval: bool,
}

/// Names a recovery point, a VM or a group; none: all recovery points.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RetentionPreviewRequest {
    pub point_id: String,
    pub vm: String,
    pub group: String,
    /// As if `group` had its retention policy with these changes; without `group`, each VM.
    pub keep: Option<RetentionChanges>,
    /// Which points the answer lists. Its counts include the others.
    #[serde(skip_serializing_if = "ListedPoints::is_all")]
    pub list: ListedPoints,
    /// The answer ends with the VM at which it lists this many points; omitted: with the last VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<usize>,
    /// The `next_vm` of the previous answer.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub from_vm: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ListedPoints {
    #[default]
    All,
    Expiring,
    None,
}

impl ListedPoints {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_all(&self) -> bool {
        *self == Self::All
    }
}

/// The counts are those of the VMs before `next_vm`, so the counts of several answers add up.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RetentionPreview {
    /// By VM, and oldest first.
    pub points: Vec<RetainedPoint>,
    pub expiring: usize,
    /// Those of them that also expire without `keep`.
    pub already_due: usize,
    /// All points, listed or not.
    pub total: usize,
    /// More follows: ask again with this as `from_vm`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub next_vm: String,
    /// What giving `group` this `keep` needs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<crate::Consent>,
}

impl RetentionPreview {
    /// Adds the next answer.
    pub fn append(&mut self, page: Self) {
        self.points.extend(page.points);
        self.expiring += page.expiring;
        self.already_due += page.already_due;
        self.total += page.total;
        self.next_vm = page.next_vm;
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupRetention {
    pub group_id: String,
    pub name: String,
    pub keep: RetentionRule,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupRetentionList {
    pub groups: Vec<GroupRetention>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RetentionChange {
    pub group: GroupRetention,
    #[serde(flatten)]
    pub effect: RetentionEffect,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AcceptRetentionRequest {
    /// Name or id; empty: all VMs of the group.
    pub vm: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ClearChangeRequest {
    /// The change was harmless, and counts as usual for this VM from now on.
    pub expected: bool,
    pub dry_run: bool,
}
