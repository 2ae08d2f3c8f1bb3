//! Rollbacks of one VM and of many. They are planned as restores, and have the same answers.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::jobs::JobAnswer;
use crate::restores::{BulkRestorePlanAnswer, RestorePlanAnswer, StartedRestores};

calls! {
    rollbacks::rollback_calls;

    /// what a rollback would read and write, and how long its VM would be off; changes nothing
    plan: POST "/rollbacks/plan" (RollbackRequest) -> RestorePlanAnswer, RestoreOperator, unaudited;
    /// put the disks of an existing VM back to a recovery point
    start: POST "/rollbacks" (RollbackRequest) -> JobAnswer, RestoreOperator,
        example(r#"{"vm": "web", "power_on": true}"#);
    /// what rollbacks of many VMs would do; changes nothing
    plan_bulk: POST "/rollbacks/bulk/plan" (BulkRollbackRequest) -> BulkRestorePlanAnswer,
        RestoreOperator, unaudited, unscoped;
    /// roll many VMs back; repeating it finishes an interrupted call
    start_bulk: POST "/rollbacks/bulk" (BulkRollbackRequest) -> StartedRestores, RestoreOperator,
        unscoped, example(r#"{"group": "nightly", "before_change": true}"#);
}

/// The options of `outrider rollback`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RollbackRequest {
    pub point_id: String,
    /// For its newest recovery point, instead of `point_id`.
    pub vm: String,
    /// Compare only what change tracking names. The next backup compares all data.
    pub quick: bool,
    /// Hold the recovery point with the VM's present state until it is released.
    pub keep_replaced: bool,
    /// Do not store the VM's present state first. The rollback cannot be undone.
    pub discard: bool,
    /// Roll a VM back that has run since it was restored, and discard what it has written.
    pub again: bool,
    /// Roll back although the VM would exist twice or get no new generation ID, or a host cannot
    /// tell whether a clone builds on it.
    pub force: bool,
    pub power_on: bool,
    /// Start the VM, and check that it boots within this time.
    pub boot_check_seconds: u64,
    /// For the boot check: a text that must appear on a serial console.
    pub boot_text: String,
    /// For the boot check: a settled screen counts, too.
    pub boot_screen: bool,
}

/// Names a group, or VMs.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BulkRollbackRequest {
    pub group: String,
    /// Names or ids.
    pub vms: Vec<String>,
    /// Take the newest recovery points before this time; 0: the newest.
    pub before_unix_ms: u64,
    /// Take the point before each VM's unusual change. Without a time, other VMs are left out.
    pub before_change: bool,
    /// For all VMs. `point_id` and `vm` are ignored.
    pub options: RollbackRequest,
}
