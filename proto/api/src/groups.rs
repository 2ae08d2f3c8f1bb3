//! Protection groups. Their settings are in `outrider_settings`.

use outrider_settings::group::GroupSettings;
use outrider_settings::objectives::RecoveryObjectives;
use outrider_settings::policy::BackupPolicy;
use outrider_settings::retention::RetentionRule;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::copy_loss::CopyLoss;
use crate::retention::RetentionEffect;

/// The deletion of all recovery points of a group is tried first, and then takes many changes.
const MAX_DELETION_TIME: std::time::Duration = std::time::Duration::from_secs(300);

calls! {
    group_calls;

    /// protection groups
    list: GET "/groups" () -> GroupList, Viewer, cached;
    /// create a group
    create: POST "/groups" (GroupSettings) -> SavedGroup, Admin, edits,
        example(concat!(
            r#"{"name": "nightly", "name_patterns": ["*"], "schedule": {"rules": ["daily at "#,
            r#"22:00"], "zone": "Europe/Berlin"}, "keep": {"daily": 14}}"#,
        ));
    /// the members, runs and expiring recovery points that these settings would lead to
    preview: POST "/groups/preview" (GroupSettings) -> GroupPreview, Admin, unaudited, idempotent,
        previews;
    /// one group with its members and next runs
    show: GET "/groups/{group}" () -> GroupDetails, Viewer, cached, previews;
    /// change a group; omitted fields keep their values
    edit: PATCH "/groups/{group}" (GroupSettings) -> SavedGroup, Admin, edits,
        example(r#"{"only_for": "db1", "policy": {"minimum": "application"}}"#);
    /// delete a group, and keep or delete its recovery points
    delete: DELETE "/groups/{group}" (DeleteGroupRequest) -> DeletedGroup, Admin, previews, edits,
        waits(MAX_DELETION_TIME), example(r#"{"points": "keep"}"#);
    /// pause or resume the schedule
    pause: POST "/groups/{group}/pause" (PauseRequest) -> SavedGroup, Operator;
}

/// A protection group. `GroupSettings` describes the keys that can be set.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Group {
    pub group_id: String,
    pub name: String,
    /// Ids of its members.
    pub vms: Vec<String>,
    /// The same without the WAL archives of databases.
    pub workloads: Vec<String>,
    pub name_patterns: Vec<String>,
    pub host_patterns: Vec<String>,
    pub cluster_patterns: Vec<String>,
    pub label_patterns: Vec<String>,
    pub folder_patterns: Vec<String>,
    pub cluster_group_patterns: Vec<String>,
    pub except_patterns: Vec<String>,
    pub except_label_patterns: Vec<String>,
    pub order: u32,
    pub remarks: String,
    /// Null: every `policy.every_ms`, or on request only.
    pub schedule: Option<Schedule>,
    /// In which the days of retention begin; empty: UTC.
    pub zone: String,
    pub next_run_unix_ms: u64,
    pub skipped_runs: u64,
    /// Empty unless it is paused.
    pub paused_by: String,
    pub paused_unix_ms: u64,
    pub policy: BackupPolicy,
    pub own_policies: Vec<VmPolicy>,
    pub lock_for_ms: u64,
    pub own_keys: bool,
    pub objectives: RecoveryObjectives,
    #[serde(default)]
    pub scan_rules: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Schedule {
    pub rules: Vec<String>,
    pub zone: String,
    /// The backup window; empty: always.
    pub hours: Vec<String>,
    pub blackouts: Vec<String>,
    pub first_full_hours: Vec<String>,
    pub stop_at_end: bool,
}

/// The backup policy of a member that differs from the group's.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmPolicy {
    pub vm: String,
    pub policy: BackupPolicy,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupWithRetention {
    #[serde(flatten)]
    pub group: Group,
    pub keep: RetentionRule,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct GroupList {
    pub groups: Vec<GroupWithRetention>,
    /// The latest run of each group that has one.
    pub last_runs: Vec<crate::runs::GroupRun>,
    /// The groups with members that are not protected now.
    pub at_risk: Vec<GroupRisk>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupRisk {
    pub group_id: String,
    pub unprotected_members: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SavedGroup {
    pub group: GroupWithRetention,
    /// Recovery points that expire now.
    #[serde(default)]
    #[schema(required = true)]
    pub expiring: u64,
    pub copy_loss: Option<CopyLoss>,
    /// Why no state backup on the storage nodes contains the change yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_durable: Option<String>,
    #[serde(default)]
    #[schema(required = true)]
    pub effect: GroupChangeEffect,
}

/// What a change of a group does, or would do.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupChangeEffect {
    /// The group has all these settings already.
    pub unchanged: bool,
    /// All VMs that come into another group, or into none.
    pub moves: Vec<GroupMove>,
    /// For the VMs whose group or time zone changes. A saved retention policy counts for all members.
    pub retention: RetentionEffect,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupDetails {
    pub group: GroupWithRetention,
    /// The first 200 by name.
    pub members: Vec<GroupMember>,
    /// Members that were added by name.
    pub listed: Vec<GroupMember>,
    pub runs: Vec<PlannedRun>,
    pub retention: ExpiryCount,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupPreview {
    /// The first 200 by name.
    pub members: Vec<GroupMember>,
    pub total: usize,
    pub moved: Vec<PreviewedMove>,
    pub copy_loss: Option<CopyLoss>,
    /// The first 1,000 within `days`.
    pub runs: Vec<PlannedRun>,
    /// Whether further runs are within `days`.
    #[serde(default)]
    pub has_more_runs: bool,
    pub zone: String,
    pub retention: ExpiryCount,
    /// The group as it would be.
    pub group: GroupWithRetention,
    pub effect: GroupChangeEffect,
    /// The groups that keep VMs which its patterns match.
    #[serde(default)]
    #[schema(required = true)]
    pub overlaps: Vec<GroupOverlap>,
    /// What saving these settings needs.
    #[serde(default)]
    #[schema(required = true)]
    pub needs: Vec<Consent>,
}

/// VMs that stay in another group, because it lists them by name or its patterns come first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupOverlap {
    pub group_id: String,
    pub group: String,
    pub vm_count: usize,
    /// The first 200.
    pub vm_names: Vec<String>,
}

/// A key that the request must have, or a second operator who asks for the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Consent {
    ReduceProtection,
    LongLock,
    SecondOperator,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupMember {
    pub vm: String,
    pub name: String,
    pub host: Option<String>,
    pub points: usize,
}

/// The recovery points of the members, and how many of them the retention policy would remove now.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ExpiryCount {
    pub points: usize,
    pub expire: usize,
    /// Those of them that the present policy does not keep either.
    pub already_due: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PlannedRun {
    pub at_unix_ms: u64,
    pub kind: String,
}

/// A VM that changes its group. An empty name stands for no group.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupMove {
    pub vm: String,
    pub name: String,
    pub from: String,
    pub to: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PreviewedMove {
    #[serde(flatten)]
    pub moved: GroupMove,
    /// It comes into the previewed group.
    pub joins: bool,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    pub paused: bool,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DeleteGroupRequest {
    pub points: PointDisposal,
    /// Show what would happen, and change nothing. `points` may then be omitted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// What becomes of the recovery points of a deleted group's VMs. It must be given if there are any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum PointDisposal {
    #[default]
    #[serde(rename = "")]
    Unspecified,
    Keep,
    Delete,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DeletedGroup {
    pub points_deleted: usize,
    pub points_kept: usize,
    pub copy_loss: Option<CopyLoss>,
    /// The group as it was.
    pub group: GroupWithRetention,
    pub effect: GroupChangeEffect,
    /// In a dry run: what the deletion needs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<Consent>,
}
