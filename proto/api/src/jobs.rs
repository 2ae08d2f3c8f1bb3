//! Jobs, and requests for backups.

use outrider_proto::{error_code, rpc};
use outrider_settings::policy::consistency_name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::general::{Empty, ListFilters, ListFormat};
use crate::points::{BackupStats, OmittedDisk};
use crate::view::view;
use crate::{list, text};

calls! {
    jobs::job_calls;

    /// start backups of a VM or a group
    back_up: POST "/backups" (BackupRequest) -> JobList, Operator, grpc(&["Operator.RunBackup"]),
        example(r#"{"vm": "web"}"#);
    /// jobs, newest first
    list: GET "/jobs" (JobQuery) -> JobPage, Viewer, cached, grpc(&["Operator.ListJobs"]),
        example("state=failed&days=7&format=csv");
    /// one job with its attempts
    show: GET "/jobs/{job}" () -> JobAnswer, Viewer, cached;
    /// the steps of a recent job, and its transfers over time
    timeline: GET "/jobs/{job}/timeline" () -> JobTimeline, Viewer;
    /// cancel a job
    cancel: POST "/jobs/{job}/cancel" () -> JobAnswer, Operator, grpc(&["Operator.CancelJob"]);
    /// cancel an instant recovery, and remove its VM with all that it has written
    discard: POST "/jobs/{job}/discard" (Empty) -> JobAnswer, RestoreOperator,
        grpc(&["Operator.CancelJob"]);
    /// how many jobs have failed since the user last looked
    unseen_failures: GET "/failures" () -> UnseenFailures, Viewer;
    /// mark the failed jobs as seen by the user
    mark_failures_seen: POST "/failures/seen" (Empty) -> Empty, Viewer, unaudited;
}

view! {
    /// A job of a host or of storage nodes, with its attempts, progress and results.
    Job from |job: rpc::Job| {
        job_id: String,
        /// `backup`, `cleanup`, `restore`, `instant_recovery`, `test_restore`, `file_restore`, `disk_restore`, `rollback` or `way_back`.
        /// Of storage nodes: `copy`, `retrieval`, `verification`, `maintenance` or `garbage_collection`.
        #[serde(rename = "type")]
        job_type: &'static str = text::job_type(job.job_type()),
        /// As `type`, but `restore` for all types of restore.
        kind: String,
        /// As requested.
        backup_kind: &'static str = text::backup_kind(job.backup_kind()),
        vm: String,
        vm_name: String,
        state: String,
        phase: String,
        /// Why it waits or failed, and what to do.
        reason: String,
        host: String,
        attempts: Vec<JobAttempt>,
        stats: Option<BackupStats>,
        total_bytes: u64,
        /// What earlier attempts had stored, so that the last one neither read nor sent it. A lower bound once it has ended.
        adopted_bytes: u64 = adopted_bytes(job),
        created_unix_ms: u64,
        /// 0 until it has ended.
        ended_unix_ms: u64,
        /// The recovery point is committed.
        data_safe: bool,
        /// What its recovery point has lost since, and what to do.
        point_damage: String,
        /// No checkpoint of it is left.
        host_clean: bool,
        point_id: String,
        warnings: Vec<String>,
        error_code: String,
        /// What to do about any error with this code.
        error_remedy: &'static str = error_remedy(job),
        restored_vm: String,
        commands: Vec<HookRun>,
        /// Why it was created.
        why: String,
        consistency: &'static str = consistency_name(job.consistency()),
        /// As carried out.
        point_kind: &'static str = text::backup_kind(job.point_kind()),
        reasons: Vec<String>,
        /// Of the restored VM, or of the off-site target.
        target_name: String,
        instant: bool,
        /// An instant recovery has started the VM, and its disks are not hydrated yet.
        runs_from_point: bool,
        omitted_disks: Vec<OmittedDisk> = list(&job.omitted_disks()),
        /// Its log, if this job alone was asked for.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        steps: Vec<JobStep>,
        /// The plan of a restore of a VM, if this job alone was asked for.
        #[serde(skip_serializing_if = "Option::is_none")]
        outline: Option<crate::restores::RestoreOutline>,
        /// How to undo a rollback or a replacement.
        #[serde(skip_serializing_if = "Option::is_none")]
        way_back: Option<WayBack>,
    }
}

view! {
    /// The recovery point with the state that a restore has discarded.
    WayBack from |way_back: rpc::WayBack| {
        point_id: String,
        /// The command that goes back to it.
        command: String,
        /// 0: it is held.
        kept_until_unix_ms: u64,
        /// GUID of a VM of another workload, which the way back replaces. Empty: none.
        replaces: String,
        /// Stored by earlier attempts of the job, oldest first.
        earlier_point_ids: Vec<String>,
    }
}

fn error_remedy(job: &rpc::Job) -> &'static str {
    error_code::find(&job.error_code).map_or("", |code| code.remedy)
}

fn adopted_bytes(job: &rpc::Job) -> u64 {
    let stats = job.stats.unwrap_or_default();
    match (stats.adopted_pages, job.ended_unix_ms) {
        (1.., 0) if job.phase.is_empty() => 0,
        (1.., 0) => stats.changed_bytes.saturating_sub(job.total_bytes),
        (1.., _) if job.data_safe => stats.changed_bytes.saturating_sub(stats.read_bytes),
        _ => 0,
    }
}

/// The course of a job. The steps of the latest 4000 jobs are kept; samples end with the leader.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct JobTimeline {
    /// Oldest first. A step that began and ended between two reports of the agent is missing.
    pub steps: Vec<JobStep>,
    /// Oldest first.
    pub samples: Vec<JobSample>,
}

view! {
    /// It lasts until the next step, or until its attempt ends.
    JobStep from |step: rpc::JobStep| {
        /// Of its attempt.
        lease_epoch: u64,
        started_unix_ms: u64,
        phase: String,
        /// What it waits for, and what to do.
        waits: String,
    }
}

/// What an attempt had transferred by one time.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct JobSample {
    pub lease_epoch: u64,
    pub unix_ms: u64,
    pub read_bytes: u64,
    pub sent_bytes: u64,
}

view! {
    JobAttempt from |attempt: rpc::Attempt| {
        number: u32,
        host: String,
        lease_epoch: u64,
        started_unix_ms: u64,
        ended_unix_ms: u64,
        /// Empty while it runs.
        end: String,
    }
}

view! {
    /// A run of a pre- or post-backup hook.
    HookRun from |hook: rpc::CommandReport| {
        name: String,
        /// `before` or `after`.
        when: String,
        host: String,
        started_unix_ms: u64,
        duration_ms: u64,
        good: bool,
        end: String,
        /// The last part of what it printed.
        output: String,
    }
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct JobQuery {
    pub vm: String,
    /// A part of the name of the job's VM, in any letter case.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub search: String,
    pub state: String,
    /// A `type` of jobs; `restore` stands for all types of restore.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// A host that worked on the job.
    pub host: String,
    /// The group that the job's VM is in now.
    pub group: String,
    /// Only jobs that were created in so many days until now.
    pub days: Option<u32>,
    /// How many of the newest jobs to skip.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<usize>,
    /// 100 unless given; CSV has all.
    pub limit: usize,
    pub format: ListFormat,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct JobPage {
    /// Newest first.
    pub jobs: Vec<Job>,
    /// Whether older jobs follow this page.
    pub has_more: bool,
    pub removed: PrunedJobs,
    pub filters: ListFilters,
}

/// Ended jobs that were too old to be kept.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct PrunedJobs {
    pub jobs: u64,
    pub ended_until_unix_ms: u64,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct JobAnswer {
    pub job: Option<Job>,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct JobList {
    pub jobs: Vec<Job>,
    /// VMs of the group that cannot be backed up now.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<SkippedVm>,
}

impl From<&rpc::Job> for JobAnswer {
    fn from(job: &rpc::Job) -> Self {
        Self { job: Some(job.into()) }
    }
}

impl JobList {
    pub fn new<'j>(jobs: impl IntoIterator<Item = &'j rpc::Job>) -> Self {
        Self { jobs: list(jobs), skipped: Vec::new() }
    }

    #[must_use]
    pub fn with_skipped(jobs: &[rpc::Job], skipped: &[rpc::SkippedVm]) -> Self {
        Self { jobs: list(jobs), skipped: list(skipped) }
    }
}

view! {
    SkippedVm from |vm: rpc::SkippedVm| {
        vm: String,
        name: String,
        reason: String,
    }
}

/// Names a VM or a group.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupRequest {
    pub vm: String,
    pub group: String,
    pub kind: BackupKind,
    /// Of a group, only the VMs whose last run failed.
    pub failed_only: bool,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum BackupKind {
    #[default]
    #[serde(alias = "")]
    Incremental,
    Full,
    #[serde(rename = "consistency check")]
    ConsistencyCheck,
}

impl From<BackupRequest> for rpc::RunBackupRequest {
    fn from(BackupRequest { vm, group, kind, failed_only }: BackupRequest) -> Self {
        let kind = match kind {
            BackupKind::Incremental => rpc::BackupKind::Incremental,
            BackupKind::Full => rpc::BackupKind::Full,
            BackupKind::ConsistencyCheck => rpc::BackupKind::ConsistencyCheck,
        };
        Self { vm, group, kind: kind.into(), failed_only }
    }
}

/// Jobs that failed since the user last looked.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct UnseenFailures {
    pub failures: usize,
    pub since_unix_ms: u64,
}
