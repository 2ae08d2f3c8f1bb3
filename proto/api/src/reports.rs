//! What happened over time: the protection report and statistics of backups.

use outrider_settings::objectives::RecoveryObjectives;
use outrider_settings::retention::RetentionRule;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::AuditEntry;
use crate::call::calls;
use crate::recovery::RecoveryStatus;
use crate::verification::{SignedReport, VerificationReportQuery};

calls! {
    report_calls;

    /// policies, gaps, copies, restores and changes in a period or a past month
    protection: GET "/report" (ReportQuery) -> ProtectionReport, Viewer, coded_objections,
        example("days=90&format=csv");
    /// how many VMs were protected over time, and the ages of their newest recovery points
    trends: GET "/trends" () -> ProtectionTrends, Viewer, cached;
    /// backups of a VM, a group or all VMs: by day, by month, and in total
    statistics: GET "/statistics" (StatisticsQuery) -> StatisticsAnswer, Viewer, cached,
        coded_objections;
    /// the signed report on verifications and measured restore times
    verification: GET "/verification-report" (VerificationReportQuery) -> SignedReport, Viewer,
        unscoped, leader_only;
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReportQuery {
    /// 30 unless given.
    #[schema(minimum = 1, maximum = 366)]
    pub days: Option<u64>,
    /// Instead of `days`.
    pub from_unix_ms: Option<u64>,
    /// Now unless given.
    pub to_unix_ms: Option<u64>,
    /// Instead of a period: the report that was kept when this month ended, such as `2026-11`.
    pub month: Option<String>,
    /// IANA name of the time zone in which the `days` of the answer begin; UTC unless given. The
    /// report on a month keeps its days in UTC.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    pub format: ReportFormat,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReportFormat {
    #[default]
    #[serde(alias = "")]
    Json,
    /// One row for each VM.
    Csv,
    /// The whole report as one document.
    Html,
}

/// Which VMs were protected throughout a period, and which have a proven restore.
///
/// The reports on months are stored in this form, so a new field needs a default.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ProtectionReport {
    /// Policies, conditions and `recovery` are as of this time.
    #[serde(default)]
    pub created_unix_ms: u64,
    #[serde(default)]
    pub installation: Installation,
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
    /// How many missed a recovery objective at some time.
    #[serde(default)]
    pub missed_objectives: usize,
    /// How many had `threats`.
    #[serde(default)]
    pub threatened: usize,
    /// When no coordinator led. A workload that missed a run then has a gap for it.
    #[serde(default)]
    pub outages: Vec<ProtectionGap>,
    /// Set if the time before this is not judged, because an earlier version ran then.
    pub recorded_from_unix_ms: Option<u64>,
    pub days: Vec<ReportDay>,
    /// IANA name of the time zone in which `days` begin. Empty: UTC.
    #[serde(default)]
    pub zone: String,
    /// The first 1000, those that need attention first. CSV has all.
    pub vms: Vec<VmProtection>,
    #[serde(default)]
    pub policies: Vec<ReportedPolicy>,
    /// The newest 1000 restores and test restores of VMs. HTML has all.
    #[serde(default)]
    pub restores: Vec<ReportedRestore>,
    /// The newest 1000 entries of the audit log, without logins; reads only as far as there is room.
    /// Null for callers who may not read it.
    pub changes: Option<Vec<AuditEntry>>,
    /// Set if the audit log no longer has the entries before this time.
    pub changes_from_unix_ms: Option<u64>,
    /// Set if `vms`, `restores` or `changes` has more entries than these. The HTML format has all.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_more: bool,
    /// The months whose reports are kept, newest first.
    #[serde(default)]
    pub months: Vec<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Installation {
    pub version: String,
    pub fabric: String,
    /// Of the leading coordinator.
    pub address: String,
    pub hosts: usize,
    pub storage_nodes: usize,
    pub replicas: u32,
}

/// The policies of one protection group.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ReportedPolicy {
    pub group: String,
    /// Empty: only on request.
    pub schedule: Vec<String>,
    pub zone: String,
    pub paused: bool,
    pub keep: RetentionRule,
    pub lock_for_ms: u64,
    pub test_restore_every_ms: u64,
    #[serde(default)]
    pub test_restore_after_backup: bool,
    /// The hosts of its standbys.
    #[serde(default)]
    pub standby_hosts: Vec<String>,
    pub objectives: RecoveryObjectives,
    pub copies: Vec<ReportedCopyPolicy>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ReportedCopyPolicy {
    pub target: String,
    /// Empty: after each backup.
    pub schedule: Vec<String>,
    pub keep: RetentionRule,
    pub immutable_for_ms: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ReportedRestore {
    pub job_id: String,
    pub vm_name: String,
    pub is_test: bool,
    /// A failover to a standby, or a test of one.
    #[serde(default)]
    pub is_standby: bool,
    /// It has started the original again: a failback, or an undone failover.
    #[serde(default)]
    pub is_failback: bool,
    /// Whether the VM had to boot.
    pub boot_check: bool,
    pub ended_unix_ms: u64,
    /// From its first attempt, or from the shutdown of the other side, to its end.
    pub took_ms: u64,
    /// Null if it has passed.
    pub failure: Option<String>,
    /// Its recovery point may be encrypted or infected, or is suspect, so it proves nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_doubtful: bool,
}

/// The causes of a gap that are not conditions.
pub const NO_COORDINATOR: &str = "no-coordinator";
pub const NOT_RECORDED: &str = "not-recorded";
/// The event of a VM that was deleted, and that an operator has forgotten.
pub const RETIRED: &str = "retired";

/// A time in which a workload was not protected, missed an objective, or had an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProtectionGap {
    /// A condition, an objective, `no-coordinator`, `not-recorded` or `retired`. Empty before
    /// version 0.4.
    #[serde(default)]
    pub cause: String,
    pub from_unix_ms: u64,
    pub to_unix_ms: u64,
}

/// An unusual change, a finding of a scan, or a point that an operator has marked as infected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReportedThreat {
    /// `unusual-change`, `finding` or `marked`.
    pub kind: String,
    /// The rule of a finding, or the reason of a mark.
    pub detail: String,
    /// When the first affected recovery point was taken.
    pub began_unix_ms: u64,
    pub noticed_unix_ms: u64,
    /// `open`, `cleared`, `expected`, `dismissed`, or `repaired`: only older points have it.
    pub outcome: String,
    /// Null while it is open.
    pub ended_unix_ms: Option<u64>,
    /// Why it was dismissed.
    pub reason: String,
}

/// Backups that ended on one day.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReportDay {
    /// When the day began.
    pub unix_ms: u64,
    pub succeeded: u32,
    pub failed: u32,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct VmProtection {
    pub vm: String,
    /// As in `Vm`. Empty in reports of version 0.3.
    #[serde(default)]
    pub kind: String,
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
    /// The longest time between two recovery points, or in which it had `gaps` without a break.
    pub longest_gap_ms: u64,
    /// Whether it has `gaps`.
    pub had_gap: Option<bool>,
    /// Null without a schedule, and while it `awaits_first_run`.
    pub throughout: Option<bool>,
    /// It has no recovery point yet, and has missed no run.
    #[serde(default)]
    pub awaits_first_run: bool,
    /// When its protection began, if that lies in the period and it has had no gap.
    pub protected_since_unix_ms: Option<u64>,
    /// Its last restore or test restore in the period that read all of a point. A point that may be
    /// encrypted or infected proves nothing.
    pub proven_unix_ms: Option<u64>,
    /// Why its last test restore failed.
    pub proof_failed: String,
    /// The 20 longest, in their order.
    #[serde(default)]
    pub gaps: Vec<ProtectionGap>,
    #[serde(default)]
    pub missed_objectives: Vec<ProtectionGap>,
    /// Times in which it missed no run, although it was new, paused or absent, for example.
    /// The 20 longest, in their order.
    #[serde(default)]
    pub events: Vec<ProtectionGap>,
    /// Those that were open at some time in the period, oldest first; at most 50. With any, it is
    /// not protected `throughout`.
    #[serde(default)]
    pub threats: Vec<ReportedThreat>,
    /// Off-site copies that were made in the period, and attempts that failed.
    #[serde(default)]
    pub copies_succeeded: u32,
    #[serde(default)]
    pub copies_failed: u32,
    /// The targets to which it is no longer copied, although nobody has confirmed that.
    #[serde(default)]
    pub stopped_copies: Vec<String>,
    #[serde(default)]
    pub recovery: RecoveryStatus,
}

/// Names a VM or a group; neither: all VMs.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StatisticsQuery {
    pub vm: String,
    pub group: String,
    /// IANA name of the time zone in which days begin; UTC unless given.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct StatisticsAnswer {
    pub statistics: BackupStatistics,
}

/// The current day and month come last. Months are those of UTC.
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
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ProtectionTrends {
    /// Evenly spaced over at most 30 days; the last one is of now.
    pub protection: Vec<ProtectionSample>,
    /// VMs by the age of their newest recovery point, the youngest first.
    pub point_ages: Vec<PointAgeClass>,
    pub without_point: usize,
}

/// Numbers of VMs at one time.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct ProtectionSample {
    pub unix_ms: u64,
    pub protected: usize,
    /// On a schedule, but not protected at some time since the sample before.
    pub at_risk: usize,
    /// Without a schedule, or waiting for a first backup that is not overdue.
    pub unscheduled: usize,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PointAgeClass {
    /// Null for the oldest class.
    pub below_ms: Option<u64>,
    pub protected: usize,
    pub at_risk: usize,
}
