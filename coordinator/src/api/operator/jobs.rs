//! Creates the jobs that operators ask for, and looks them up.

pub(super) mod backups;
pub(super) mod list;
pub(super) mod view;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use outrider_api as api;
use outrider_control::remedies::cancel_job;
use outrider_control::runs;
use outrider_control::schedule::backup_window::BackupWindows;
use outrider_control::schedule::crash_check;
use outrider_proto::ids::{GroupId, JobId, VmKey};
use outrider_state::facts::BackupKind;
use outrider_state::jobs::{Job, NewJob, Work};
use outrider_state::scans::ScanChange;
use outrider_state::{Change, Outcome, Refusal};
use serde_json::json;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use self::backups::BackupSelection;
use super::refusals::{named, unknown_job};
use super::{OperatorService, names, restores};
use crate::api::{STREAM_QUEUE, facts, proposal, refused};
use crate::leader::backup;

/// How long a new job waits for a cleanup, and the pause between two looks at it.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);
const CLEANUP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of a group's jobs that are created at the same time. Each waits for the disks of a quorum,
/// so one after the other would take minutes for a large group.
const MAX_JOBS_PER_COMMAND: usize = 64;

impl OperatorService {
    /// Creates a backup job for a VM, or one for each member of a group.
    pub async fn back_up(&self, request: api::BackupRequest) -> Result<api::JobList, Status> {
        let kind = match request.kind {
            api::BackupKind::Incremental => BackupKind::Incremental,
            api::BackupKind::Full => BackupKind::Full,
            api::BackupKind::ConsistencyCheck => BackupKind::ConsistencyCheck,
        };
        let now = self.leader.member().clock().unix_millis();
        let BackupSelection { run_of, vms, mut skipped } =
            self.read_copy(|state| backups::choose(state, &request, now))?;
        let why = runs::request_reason(&self.caller.name, run_of.is_some());

        let create = vms.into_iter().map(async |vm| {
            let (group, due, reading) = self.read(|state| {
                let group = state.group_of(&vm).map(|(id, _)| id);
                (group, crash_check::is_due(state, &vm, now), crash_check::why(state, &vm))
            });
            let (kind, why) = match kind {
                BackupKind::Incremental if due => {
                    (BackupKind::ConsistencyCheck, format!("{reading}; {why}"))
                }
                kind => (kind, why.clone()),
            };
            let by = format!("{}, who runs the backup now", self.caller.name);
            if let Err(error) = self.make_way(&vm, by).await {
                return (vm, Err(error));
            }
            let created = self.create(backup(vm.clone(), group, kind, &why)).await;
            (vm, created)
        });
        let mut created = futures::stream::iter(create).buffered(MAX_JOBS_PER_COMMAND);
        let mut jobs = Vec::new();
        while let Some((vm, result)) = created.next().await {
            match result {
                Ok(job) => jobs.push(job),
                Err(error) => skipped.push((vm, error)),
            }
        }
        if jobs.is_empty()
            && let Some((_, error)) = skipped.pop()
        {
            return Err(error);
        }
        if let Some(group) = run_of {
            self.record_run(group, &jobs, &skipped).await;
        }

        // A group's run continues with the VMs that can be backed up.
        let skipped = self.read(|state| backups::skipped(state, skipped));
        Ok(api::JobList { jobs, skipped })
    }

    /// Records the members of a requested run. Its jobs are in the audit log, and go on if this
    /// fails.
    async fn record_run(&self, group: GroupId, jobs: &[api::Job], skipped: &[(VmKey, Status)]) {
        let ids = jobs.iter().filter_map(|job| job.job_id.parse().ok()).collect();
        let left_out = skipped.iter().map(|(vm, _)| vm);
        let operator = &self.caller.name;
        let record =
            self.read(|state| runs::members::requested_run(state, group, operator, ids, left_out));

        if let Some(record) = record
            && let Err(error) = self.leader.member().propose(record).await
        {
            tracing::warn!(%group, %error, "the members of a run were not recorded");
        }
    }

    /// The job with this id or this beginning of an id, with its log.
    pub fn show_job(&self, job: &str) -> Result<api::JobAnswer, Status> {
        let job = self.logged_job(self.job_id(job)?)?;

        decide_end(&job)?;
        Ok(api::JobAnswer { job })
    }

    pub fn job_timeline(&self, job: &str) -> Result<api::JobTimeline, Status> {
        Ok(self.timeline(self.job_id(job)?))
    }

    pub async fn cancel_job(&self, job: &str) -> Result<api::JobAnswer, Status> {
        let job = self.job_id(job)?;
        decide_end(&self.job(job)?)?;
        self.read(|state| restores::may_cancel(state, job, false))?;

        let by = self.caller.name.clone();
        if self.read(|state| state.scans.get(job).is_some()) {
            self.change_scans(ScanChange::Cancel { scan: job, by }).await?;
        } else {
            self.propose(Change::Cancel { job, by }).await?;
        }
        Ok(api::JobAnswer { job: self.job(job)? })
    }

    /// Cancels an instant recovery, whose host then removes the VM.
    pub async fn discard_job(
        &self,
        job: &str,
        request: api::DiscardRequest,
    ) -> Result<api::JobAnswer, Status> {
        let job = self.job_id(job)?;
        decide_end(&self.job(job)?)?;
        self.read(|state| restores::may_cancel(state, job, true))?;

        if !self.read(|state| restores::is_undone(state, job)) {
            self.confirm_vm_name(job, &request.vm_name).await?;
            self.propose(Change::Cancel { job, by: self.caller.name.clone() }).await?;
        }
        Ok(api::JobAnswer { job: self.job(job)? })
    }

    /// Streams the changes of jobs from a task of its own.
    pub fn stream_jobs(
        &self,
        request: &api::WatchJobsRequest,
    ) -> Result<ReceiverStream<Result<api::Job, Status>>, Status> {
        let caller = self.caller.certificate.clone();
        let ids =
            request.job_ids.iter().map(|id| self.job_id(id)).collect::<Result<Vec<JobId>, _>>()?;

        let (sender, receiver) = tokio::sync::mpsc::channel(STREAM_QUEUE);
        let (leader, stop) = (Arc::clone(&self.leader), self.tasks.token());
        self.tasks.spawn("watch jobs", async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = watch::watch(&leader, ids, caller.as_ref(), sender) => {}
            }
        });
        Ok(ReceiverStream::new(receiver))
    }

    /// Cancels the backup of a VM if it only waits for the backup window of its group, so that other work on
    /// the VM does not wait until the evening.
    async fn make_way(&self, vm: &VmKey, by: String) -> Result<(), Status> {
        let now = self.leader.member().clock().unix_millis();
        let waiting = self.read(|state| {
            let job = state.jobs.active(vm)?;
            BackupWindows::new(state).holds(job, now).map(|_| job.id)
        });
        match waiting {
            Some(job) => self.propose(Change::Cancel { job, by }).await.map(drop),
            None => Ok(()),
        }
    }

    /// Waits until the cleanup of a VM that refused a job has ended. False if other work refused it.
    async fn cleanup_ended(&self, refusal: &Refusal) -> bool {
        let Refusal::Busy { job, .. } = refusal else { return false };
        let cleans = || {
            self.read(|state| {
                let job = state.jobs.get(*job).filter(|j| matches!(j.work, Work::Cleanup { .. }));
                job.map(Job::has_ended)
            })
        };
        while cleans() == Some(false) {
            tokio::time::sleep(CLEANUP_POLL_INTERVAL).await;
        }
        cleans().is_some()
    }

    pub(super) async fn create(&self, job: NewJob) -> Result<api::Job, Status> {
        let id = job.id;
        let restores_in_place = matches!(job.work, Work::Restore(_)) && job.work.occupies_vm();
        if restores_in_place {
            self.make_way(&job.vm, "another job that an operator asked for".to_owned()).await?;
        }
        let until = Instant::now() + CLEANUP_TIMEOUT;
        loop {
            let created = self.leader.propose(Change::CreateJob(Box::new(job.clone()))).await;
            match created.map_err(|error| proposal(&self.leader, error))? {
                // A cleanup takes seconds, after which the operator would have to ask again.
                Outcome::Refused(refusal) => {
                    let wait = tokio::time::timeout_at(until, self.cleanup_ended(&refusal));
                    if !wait.await.unwrap_or(false) {
                        return Err(self.busy(&refusal).unwrap_or_else(|| refused(&refusal)));
                    }
                }
                _ => return self.job(id),
            }
        }
    }

    /// Says which job keeps a VM busy, and what holds that job up.
    fn busy(&self, refusal: &Refusal) -> Option<Status> {
        let Refusal::Busy { job, .. } = refusal else { return None };
        let api::Job { kind, vm_name, reason, .. } = self.job(*job).ok()?;
        let cause = if reason.is_empty() { reason } else { format!(" ({reason})") };
        let advice = api::advice!(
            "a {kind} of VM {vm_name:?} is under way{cause}; wait for it, or cancel it with {}",
            cancel_job(*job)
        );
        Some(advice.into_status(|message| outrider_proto::status::status(refusal.code(), message)))
    }

    /// The id of a job that the caller may see.
    pub(super) fn job_id(&self, text: &str) -> Result<JobId, Status> {
        let found = self.read_copy(|state| names::job(state, text)).map_err(named)?;

        found.ok_or_else(|| unknown_job(&text))
    }

    fn timeline(&self, id: JobId) -> api::JobTimeline {
        let timeline = self.leader.timeline(id);
        let steps = timeline.steps.into_iter().map(|step| api::JobStep {
            lease_epoch: step.epoch.0,
            started_unix_ms: step.started_ms,
            phase: step.phase,
            waits: step.waits,
        });
        let samples = timeline.samples.into_iter().map(|sample| api::JobSample {
            lease_epoch: sample.epoch.0,
            unix_ms: sample.at_ms,
            read_bytes: sample.read_bytes,
            sent_bytes: sample.sent_bytes,
        });

        api::JobTimeline { steps: steps.collect(), samples: samples.collect() }
    }

    /// A job with its log, and a restore with its plan.
    pub fn logged_job(&self, id: JobId) -> Result<api::Job, Status> {
        let outline = self.read(|state| match &state.jobs.get(id)?.work {
            Work::Restore(restore) => outrider_control::restores::outline(state, restore),
            Work::Backup { .. } | Work::Cleanup { .. } | Work::Standby(_) | Work::WayBack(_) => {
                None
            }
        });
        Ok(api::Job { steps: self.timeline(id).steps, outline, ..self.job(id)? })
    }

    pub(super) fn job(&self, id: JobId) -> Result<api::Job, Status> {
        let outlook = self.leader.outlook();
        self.read(|state| list::find(state, &outlook, id)).ok_or_else(|| unknown_job(&id))
    }
}

/// States what it means to end a job: a second cancellation stops the cleanup of the first.
fn decide_end(job: &api::Job) -> Result<(), Status> {
    let values = json!({ "name": job.target_name, "is_cleaning_up": job.is_cleaning_up });

    facts::decide(|facts| {
        facts.topic(&format!("job {}", job.job_id)).add(&job.job_id, &job.vm_name, &values);
    })
}
