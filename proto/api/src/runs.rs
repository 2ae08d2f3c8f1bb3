//! The runs of protection groups.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::jobs::Job;

calls! {
    run_calls;

    /// the runs of groups, newest first
    list: GET "/runs" (RunQuery) -> RunPage, Viewer, cached, coded_objections,
        example("group=nightly&days=7");
    /// the runs of the last 24 hours, and the results of each of the last 14 days
    summary: GET "/runs/summary" (RunSummaryQuery) -> RunSummary, Viewer, cached,
        example("zone=Europe/Berlin");
    /// one run with its backups, worst first
    show: GET "/runs/{run}" (RunDetailsQuery) -> RunDetails, Viewer, coded_objections;
}

/// The backups that a group's schedule, or one request for the whole group, has started.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct GroupRun {
    /// The id of its first job, if it has one.
    pub run_id: String,
    pub group_id: String,
    /// The present name; empty if the group was deleted.
    pub group_name: String,
    /// The name when the run began. Empty unless `members_recorded`.
    #[serde(default)]
    pub group_name_at_start: String,
    /// Empty if the schedule started it.
    pub requested_by: String,
    pub started_unix_ms: u64,
    /// 0 until all its backups have ended. Retries do not count.
    pub ended_unix_ms: u64,
    pub result: RunResult,
    pub counts: BackupCounts,
    /// VMs that were backed up again after their backup had failed or was cancelled.
    pub retried: u64,
    /// Members that it has no job for, such as paused and busy ones.
    pub left_out: u64,
    /// False for a run of version 0.6.0 or earlier. Whether it left a member out is then unknown.
    #[serde(default)]
    pub members_recorded: bool,
    /// Failed VMs that `POST /backups` with `failed_only` would back up now.
    pub retryable: u64,
    pub read_bytes: u64,
    pub sent_bytes: u64,
    /// The first three.
    pub failures: Vec<FailedBackup>,
}

/// The result of a backup, or the worst one of a run or a day. The variants are ordered from the
/// worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum RunResult {
    Failed,
    Running,
    Cancelled,
    /// A backup had warnings, or a member was left out.
    Warnings,
    /// Only of a day: nothing is known to have gone wrong, but the members of a run were not
    /// recorded, or some of its runs may no longer be kept.
    Unknown,
    Succeeded,
}

impl RunResult {
    /// The name in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Running => "running",
            Self::Cancelled => "cancelled",
            Self::Warnings => "warnings",
            Self::Unknown => "unknown",
            Self::Succeeded => "succeeded",
        }
    }
}

/// Backups by their results. A VM that was retried counts once, with its latest result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupCounts {
    /// Without warnings.
    pub succeeded: u64,
    pub warnings: u64,
    pub failed: u64,
    pub cancelled: u64,
    /// Includes those that wait.
    pub running: u64,
    /// Of `running`, those whose job is `pending`.
    #[serde(default)]
    pub waiting: u64,
}

impl Extend<RunResult> for BackupCounts {
    fn extend<Results: IntoIterator<Item = RunResult>>(&mut self, results: Results) {
        for result in results {
            match result {
                RunResult::Failed => self.failed += 1,
                RunResult::Running => self.running += 1,
                RunResult::Cancelled => self.cancelled += 1,
                RunResult::Warnings => self.warnings += 1,
                RunResult::Succeeded => self.succeeded += 1,
                RunResult::Unknown => {}
            }
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct FailedBackup {
    pub job_id: String,
    pub vm_name: String,
    /// The cause, and what to do.
    pub reason: String,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RunQuery {
    pub group: String,
    /// Only runs that started in so many days until now.
    pub days: Option<u32>,
    /// Only runs that started on this day in `zone`, such as `2027-01-31`.
    pub day: String,
    /// IANA name of a time zone; UTC unless given.
    pub zone: String,
    /// Only runs with a failed backup.
    pub failed: bool,
    pub offset: usize,
    /// 100 unless given, and at most 1000.
    pub limit: usize,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RunPage {
    pub runs: Vec<GroupRun>,
    /// Of all pages.
    pub total: usize,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RunSummaryQuery {
    /// Only runs of this group.
    pub group: String,
    /// Only runs with a failed backup.
    pub failed: bool,
    /// IANA name of the time zone in which days begin; UTC unless given.
    pub zone: String,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct RunSummary {
    /// Of all runs that were under way in the last 24 hours.
    pub counts: BackupCounts,
    /// How often one of these runs had no job for a member of its group.
    pub left_out: u64,
    /// Of these, the latest run of each group, and those with failures: the worst ten.
    pub runs: Vec<GroupRun>,
    /// Oldest first; the last one is today.
    pub days: Vec<DailyBackups>,
}

/// The backups of the runs that started on one day.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct DailyBackups {
    pub day: String,
    /// Null if there was no run.
    pub result: Option<RunResult>,
    pub counts: BackupCounts,
    /// How often one of these runs had no job for a member of its group.
    pub left_out: u64,
    /// Whether the members of all these runs were recorded.
    pub members_recorded: bool,
    /// Whether runs of this day may no longer be kept.
    pub is_pruned: bool,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RunDetailsQuery {
    /// Whole lists, instead of the first 1000 entries of each.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub all: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RunDetails {
    pub run: GroupRun,
    /// The latest job of each VM.
    pub jobs: Vec<Job>,
    /// The jobs that retries have replaced.
    pub replaced_jobs: Vec<Job>,
    /// The members that it has no job for, as they were when it began.
    #[serde(default)]
    pub omissions: Vec<RunOmission>,
    /// Those of them that are still listed, as they are now.
    pub left_out: Vec<crate::Vm>,
    /// Whether one of these lists has more entries. Ask for them with `all`.
    #[serde(default)]
    pub has_more: bool,
}

/// A member that a run has no job for.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RunOmission {
    pub vm: String,
    pub vm_name: String,
    pub reason: OmissionReason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OmissionReason {
    Paused,
    Busy,
    AwaitsWindow,
    Off,
    NoHost,
    HostLeaving,
    Duplicate,
    Refused,
}

impl OmissionReason {
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::Paused => "it was paused",
            Self::Busy => "another job was working on it",
            Self::AwaitsWindow => "its backup was waiting for a backup window",
            Self::Off => "it was off, and its host backs up only running VMs",
            Self::NoHost => "it was on no host",
            Self::HostLeaving => "its host was being retired",
            Self::Duplicate => "another VM had the same id",
            Self::Refused => "it could not be backed up",
        }
    }
}
