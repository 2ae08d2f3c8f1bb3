//! Results of verifications and test restores, and the signed report about them.

use std::collections::BTreeMap;

use outrider_proto::rpc;
use outrider_settings::policy::TestRestoreMode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::view::view;

view! {
    /// The result of a recovery point's verification at one level.
    VerificationResult from |result: rpc::Verification| {
        /// `presence`, `content`, `source`, `restore` or `boot`.
        level: String,
        ok: bool = result.failure.is_empty(),
        failure: String,
        unix_ms: u64,
        took_ms: u64,
        /// An operator or a job.
        by: String,
    }
}

view! {
    /// The result of a VM's last test restore.
    TestRestoreResult from |result: rpc::Proof| {
        job_id: String,
        point_id: String,
        /// `proven`, `failed` or `cancelled`.
        result: String,
        why: String,
        began_unix_ms: u64,
        ended_unix_ms: u64,
        checked: TestRestoreMode = TestRestoreMode::from_disks_only(result.disks_only),
        /// End of the last one that succeeded; 0: none has.
        proven_unix_ms: u64,
    }
}

/// The levels that need only the storage nodes. Jobs record the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum StoredLevel {
    Presence,
    Content,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVerification {
    pub level: StoredLevel,
    /// Empty if the point has passed.
    #[serde(default)]
    pub failure: String,
    pub took_ms: u64,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VerificationReportQuery {
    /// Name or id; empty: all VMs.
    pub group: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct SignedReport {
    pub report: VerificationReport,
    /// The report as the text that is signed.
    pub signed_text: String,
    /// Ed25519, in base64.
    pub signature: String,
    /// The fabric's public key, in base64.
    pub key: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct VerificationReport {
    pub format: u32,
    pub fabric: String,
    pub made_unix_ms: u64,
    /// Null: all VMs.
    pub group: Option<String>,
    pub vms: Vec<VerifiedVm>,
    pub groups: BTreeMap<String, RestoreTimes>,
    pub total: RestoreTimes,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct VerifiedVm {
    pub vm: String,
    pub name: Option<String>,
    pub group: Option<String>,
    pub points: usize,
    pub damaged_points: usize,
    pub newest_point_id: Option<String>,
    /// By level, the last result among its recovery points.
    pub verified: BTreeMap<String, PointVerification>,
    /// How long its last restore took.
    pub restore_ms: Option<u64>,
    pub restored_unix_ms: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PointVerification {
    pub point_id: String,
    pub taken_unix_ms: u64,
    #[serde(flatten)]
    pub result: VerificationResult,
}

/// Measured times to restore a set of VMs.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct RestoreTimes {
    pub vms: u64,
    /// VMs whose restore was measured. The others are not estimated.
    pub measured: u64,
    pub sum_ms: u64,
    pub longest_ms: u64,
}
