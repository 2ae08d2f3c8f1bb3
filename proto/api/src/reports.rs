//! What happened over time: the protection report and statistics of backups.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::general::ListFormat;

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReportQuery {
    /// 30 unless given.
    #[schema(minimum = 1, maximum = 366)]
    pub days: Option<u64>,
    pub format: ListFormat,
}

/// Which VMs were protected throughout a period, and which passed a test restore.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ProtectionReport {
    /// Later than `asked_from_unix_ms` if older jobs are not kept.
    pub from_unix_ms: u64,
    pub to_unix_ms: u64,
    pub asked_from_unix_ms: u64,
    pub total: usize,
    pub scheduled: usize,
    pub throughout: usize,
    #[serde(default)]
    pub since_first_backup: usize,
    pub proven: usize,
    pub days: Vec<ReportDay>,
    /// The first 1000, those that need attention first. CSV has all.
    pub vms: Vec<VmProtection>,
}

/// Backups that ended on one day in UTC.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ReportDay {
    pub unix_ms: u64,
    pub succeeded: u32,
    pub failed: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct VmProtection {
    pub vm: String,
    pub name: String,
    pub group: String,
    pub host: String,
    pub condition: String,
    #[serde(default)]
    pub condition_severity: String,
    pub points: usize,
    pub newest_unix_ms: Option<u64>,
    pub succeeded: u32,
    pub failed: u32,
    /// Longest time without a new, complete recovery point.
    pub longest_gap_ms: u64,
    /// Whether that is longer than the schedule allows.
    pub had_gap: Option<bool>,
    /// Null without a schedule.
    pub throughout: Option<bool>,
    /// Its first backup, if that lies in the period and it has been protected ever since.
    pub protected_since_unix_ms: Option<u64>,
    /// Its last successful test restore in the period.
    pub proven_unix_ms: Option<u64>,
    /// Why its last test restore failed.
    pub proof_failed: String,
}

/// Names a VM or a group; neither: all VMs.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StatisticsQuery {
    pub vm: String,
    pub group: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct StatisticsAnswer {
    pub statistics: BackupStatistics,
}

/// Days and months are those of UTC, the current one last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupStatistics {
    /// They count only the jobs that are still kept.
    pub days: Vec<PeriodTotals>,
    pub months: Vec<PeriodTotals>,
    pub ever: BackupTotals,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PeriodTotals {
    /// `2026-12-24` or `2026-12`.
    pub period: String,
    #[serde(flatten)]
    pub totals: BackupTotals,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupTotals {
    pub succeeded: u64,
    pub failed: u64,
    pub read_bytes: u64,
    pub sent_bytes: u64,
}

/// Protection over time, and the recovery point objective (RPO) that is reached now.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ProtectionTrends {
    /// Evenly spaced over at most 30 days; the last one is of now.
    pub protection: Vec<ProtectionSample>,
    /// VMs by the age of their newest recovery point, the youngest first.
    pub point_ages: Vec<PointAgeClass>,
    pub without_point: usize,
}

/// Numbers of VMs at one time. The past is judged by today's schedules.
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
pub struct ProtectionSample {
    pub unix_ms: u64,
    pub protected: usize,
    /// On a schedule, but without a complete and recent enough recovery point.
    pub at_risk: usize,
    pub unscheduled: usize,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct PointAgeClass {
    /// Null for the oldest class.
    pub below_ms: Option<u64>,
    pub protected: usize,
    pub at_risk: usize,
}
