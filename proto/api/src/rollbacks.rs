//! Rollbacks of one VM and of many. They are planned as restores, and have the same answers.

pub use outrider_settings::restore::RollbackRequest;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::jobs::JobAnswer;
use crate::restores::{
    BulkRestorePlanAnswer, MAX_PLAN_TIME, MAX_PREVIEW_TIME, RestorePlanAnswer, SKIP_PREVIEW,
    StartedRestores,
};

calls! {
    rollback_calls;

    /// what a rollback would read and write, and how long its VM would be off; changes nothing
    plan: POST "/rollbacks/plan" (RollbackRequest) -> RestorePlanAnswer, RestoreOperator, unaudited,
        idempotent, previews, waits(MAX_PREVIEW_TIME), flag(SKIP_PREVIEW);
    /// put the disks of an existing VM back to a recovery point
    start: POST "/rollbacks" (RollbackRequest) -> JobAnswer, RestoreOperator, confirms,
        waits(MAX_PREVIEW_TIME), example(r#"{"vm": "web", "power_on": true}"#);
    /// what rollbacks of many VMs would do; changes nothing
    plan_bulk: POST "/rollbacks/bulk/plan" (BulkRollbackRequest) -> BulkRestorePlanAnswer,
        RestoreOperator, unaudited, unscoped, idempotent, previews, waits(MAX_PLAN_TIME),
        flag(SKIP_PREVIEW);
    /// roll many VMs back; repeating it finishes an interrupted call
    start_bulk: POST "/rollbacks/bulk" (BulkRollbackRequest) -> StartedRestores, RestoreOperator,
        unscoped, confirms, waits(MAX_PREVIEW_TIME),
        example(r#"{"group": "nightly", "before_change": true}"#);
}

/// Names a group, or VMs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BulkRollbackRequest {
    pub group: String,
    /// Names or ids.
    pub vms: Vec<String>,
    /// Ids of recovery points, each for its VM. With one entry in `vms`, they must be of that VM.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub point_ids: Vec<String>,
    /// Take the newest recovery points before this time; 0: the newest.
    pub before_unix_ms: u64,
    /// Take the point before each VM's unusual change. Without a time, other VMs are left out.
    pub before_change: bool,
    /// Take the last clean point of each VM. Without a time, those of several VMs are left out that
    /// have no open finding, no point marked suspect and no unusual change.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub last_clean: bool,
    /// For all VMs. `point_id` and `vm` are ignored.
    pub options: RollbackRequest,
    /// The caller waits for the jobs, and calls `POST /restores/bulk/confirm` if they succeed. Until
    /// then, repeating the request continues it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub will_confirm: bool,
}
