//! What could be recovered: the newest point, the newest off-site copy, its lock, and the last restore.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Of one VM. A time of 0 stands for none.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryStatus {
    /// When its newest good recovery point was taken.
    pub point_unix_ms: u64,
    /// When the newest point with an intact off-site copy was taken.
    pub copy_unix_ms: u64,
    pub copy_target: String,
    /// Of its newest locked copy.
    pub immutable_until_unix_ms: u64,
    /// Its last restore or test restore that read all of a point.
    pub restored_unix_ms: u64,
    /// The objectives of its group that it misses: `point`, `copy`, `immutability`, `restore`.
    pub missed: Vec<String>,
    /// The objectives that apply to its kind. Empty in reports of version 0.3.
    #[serde(default)]
    pub objectives: Vec<String>,
    /// Of a database: the moments that it can be recovered to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub windows: Vec<RecoveryWindow>,
}

/// Of all VMs that need backups.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecoverySummary {
    pub vms: u32,
    pub point: Option<RecoveryCoverage>,
    pub copy: Option<RecoveryCoverage>,
    pub immutability: Option<RecoveryCoverage>,
    pub restore: Option<RecoveryCoverage>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryCoverage {
    /// VMs that have such a time.
    pub vms: u32,
    /// Among these.
    pub earliest_unix_ms: u64,
    /// VMs that miss their objective.
    pub missed: u32,
    /// Workloads to whose kind the objective does not apply.
    pub exempt: u32,
}

/// Both ends are included, and are by the clock of the database's server.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryWindow {
    /// The off-site target, with the label of its disk. Empty: the fabric.
    pub target: String,
    pub from_unix_ms: u64,
    pub until_unix_ms: u64,
}
