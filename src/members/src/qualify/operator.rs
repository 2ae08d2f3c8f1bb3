//! Starts the qualification's jobs with the calls that the commands use, and follows them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use outrider_api as api;
use outrider_backends::qualify::{EndedJob, JobFabric, RestoreJob};
use outrider_client::{Follow, Operator};
use outrider_proto::ids::{VmGuid, VmKey};
use outrider_proto::rpc;
use outrider_terminal::CommandError;
use serde_json::json;
use tonic::Status;

use super::ShowLine;
use super::evidence::Evidence;

const READY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longer than an attempt waits for a busy VM or for a merge, by default.
const JOB_TIMEOUT: Duration = Duration::from_secs(15 * 60);

pub(super) struct JobOperator<'a> {
    pub(super) operator: Operator,
    pub(super) evidence: &'a Evidence,
    pub(super) show: &'a ShowLine,
}

#[async_trait(?Send)]
impl JobFabric for JobOperator<'_> {
    async fn ready(&self) -> Result<(), String> {
        let deadline = tokio::time::Instant::now() + READY_TIMEOUT;
        loop {
            let status = self.operator.status().await.map_err(sentence)?;
            let has_layout = status.layout.as_ref().is_some_and(|layout| layout.pg_count > 0);
            if status.hosts_up > 0 && has_layout {
                return Ok(());
            }

            if tokio::time::Instant::now() >= deadline {
                self.save_status().await;
                let member = if has_layout { "agent" } else { "storage node" };
                return Err(format!("the {member} has not connected; the log has the reason"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn has_vm(&self, vm: VmGuid) -> Result<bool, String> {
        let is_wanted = |listed: &api::Vm| listed.key().is_some_and(|key| key.guid == vm);
        let vms = self.operator.vms("").await.map_err(sentence)?;

        // A VM that no agent reports keeps its last host.
        Ok(vms.iter().any(|listed| is_wanted(listed) && listed.state != "gone"))
    }

    async fn back_up(&self, vm: VmGuid, kind: rpc::BackupKind) -> Result<EndedJob, String> {
        let kind = match kind {
            rpc::BackupKind::Full => api::BackupKind::Full,
            rpc::BackupKind::ConsistencyCheck => api::BackupKind::ConsistencyCheck,
            _ => api::BackupKind::Incremental,
        };
        let request = api::BackupRequest { vm: vm.to_string(), kind, ..Default::default() };
        let job = self.operator.run_backup(request).await.map_err(sentence)?.pop();

        self.follow(job.ok_or("the coordinator has started no backup")?).await
    }

    async fn restore(&self, point_id: &str, job: RestoreJob) -> Result<EndedJob, String> {
        let point_id = point_id.to_owned();
        let started = match job {
            RestoreJob::Copy { name, folder } => {
                let request = api::RestoreRequest { point_id, name, folder, ..Default::default() };
                self.operator.restore(request).await
            }
            RestoreJob::InPlace { folder } => {
                let request = api::RestoreRequest {
                    point_id,
                    folder,
                    overwrite: true,
                    again: true,
                    ..Default::default()
                };
                self.operator.restore(request).await
            }
            RestoreJob::Rollback => {
                let request = api::RollbackRequest { point_id, ..Default::default() };
                let answer = self.operator.call(api::rollback_calls::start(), &request).await;
                answer.map(|answer| answer.job)
            }
        };

        self.follow(started.map_err(sentence)?).await
    }

    async fn export(&self, point_id: &str, folder: &Path) -> Result<Vec<PathBuf>, String> {
        let files = outrider_cli_data::export_point(&self.operator, point_id, folder).await;
        files.map_err(|error| error.sentence())
    }
}

impl JobOperator<'_> {
    /// Shows the job's phases until it ends. One that takes too long is cancelled.
    async fn follow(&self, mut job: api::Job) -> Result<EndedJob, String> {
        let ids = [job.job_id.clone()];
        let watch = self.operator.watch(&ids, |seen| {
            if seen.phase != job.phase && !seen.phase.is_empty() && !seen.has_ended() {
                (self.show)(&format!("  {}: {}", seen.kind, seen.phase));
            }
            self.save_job(seen);
            job = seen.clone();
            Follow::On
        });
        let watched = tokio::time::timeout(JOB_TIMEOUT, watch).await;

        self.save_steps(&job.job_id).await;
        self.save_status().await;
        if let Ok(watched) = watched {
            return watched.map(|_| ended(job)).map_err(sentence);
        }

        self.operator
            .call(api::job_calls::cancel().of(&job.job_id), &())
            .await
            .map_err(sentence)?;
        Err(format!(
            "the job was cancelled after {} minutes, in the phase {:?}: {}",
            JOB_TIMEOUT.as_secs() / 60,
            job.phase,
            job.reason
        ))
    }

    fn save_job(&self, job: &api::Job) {
        self.evidence.note_job(&job.job_id, json!(job));
    }

    /// A job has its log only if it is asked for alone.
    async fn save_steps(&self, job_id: &str) {
        if let Ok(job) = self.operator.job(job_id).await {
            self.save_job(&job);
        }
    }

    async fn save_status(&self) {
        let status = self.operator.status().await.map_err(sentence);
        let status = status.map(|status| api::StatusAnswer { status });
        self.evidence.add_json("fabric/status.json", status.map(|status| json!(status)));
    }
}

fn ended(job: api::Job) -> EndedJob {
    let api::Job { state, error_code, reason, .. } = &job;
    let failure =
        (!job.has_succeeded()).then(|| format!("the job has {state} ({error_code}): {reason}"));

    let mut warnings = job.warnings;
    for attempt in &job.attempts {
        if failure.is_none() && attempt.end.starts_with("failed") {
            warnings.push(format!("attempt {} {}", attempt.number, attempt.end));
        }
    }

    EndedJob {
        failure,
        warnings,
        attempt_count: job.attempts.len(),
        point_id: job.point_id,
        is_incremental: job.point_kind == "incremental",
        reasons: job.reasons,
        restored_vm: job.restored_vm.parse::<VmKey>().ok().map(|vm| vm.guid),
    }
}

fn sentence(status: Status) -> String {
    CommandError::from(status).sentence()
}
