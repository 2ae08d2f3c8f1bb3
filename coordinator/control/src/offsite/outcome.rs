//! Turns the outcomes of jobs into changes of the state, and pauses the jobs that have failed.

use std::time::Duration;

use outrider_proto::ids::PointId;
use outrider_proto::rpc;
use outrider_proto::target::Usage;
use outrider_state::offsite::{CopyUpdate, RetrievalEnd, Target, TargetChange};

use super::disks::is_requested;
use super::listing::{reconcile, record_stored};
use super::{JobFailure, JobKind, OffsiteController, Presence, RunningJob, TargetWorker, notes};
use crate::action::Action;
use crate::context::Context;

/// Maximum number of copies in one command.
pub const MAX_BATCH: usize = 500;
/// Pause between two searches for a removable disk.
const CONNECT_INTERVAL: Duration = Duration::from_secs(30);
const PULL_INTERVAL: Duration = Duration::from_secs(300);
/// A scrub may find more damage during a repair. The pause doubles while a point stays damaged.
const FIRST_REPAIR_PAUSE: Duration = Duration::from_secs(5);
const MAX_REPAIR_PAUSE: Duration = Duration::from_secs(3600);

impl OffsiteController {
    /// If a proposal fails, the state still asks for the job, and it runs again.
    pub(crate) fn record_outcomes(&mut self, cx: &Context<'_>) -> Vec<Action> {
        let mut actions = Vec::new();
        for ((id, _), worker) in &mut self.workers {
            let Some(target) = cx.state.offsite.targets.get(id) else { continue };
            worker.met_requests.retain(|kind| is_requested(target, *kind));
            for job in worker.jobs.values_mut().filter(|job| job.kind == JobKind::Pull) {
                let changes = record_stored(target, job, cx);
                actions.extend(changes.into_iter().map(|change| Action::propose(change.of(*id))));
            }
            let mut ended: Vec<_> =
                worker.jobs.extract_if(.., |_, job| job.outcome.is_some()).collect();
            worker.is_recording |= !ended.is_empty();
            // Findings first, because they concern the copies that end with them.
            ended.sort_by_key(|(_, job)| std::cmp::Reverse(job.kind));
            for (_, mut job) in ended {
                let mut outcome = job.outcome.take().unwrap_or_default();
                if job.kind == JobKind::Reading && outcome.failure.is_empty() {
                    let current = self.sealed_settings.as_ref().map(|(.., sealed)| sealed);
                    actions.extend(worker.reading_ended(*id, &job, &mut outcome, current, cx));
                }
                let changes = worker.job_ended(target, &mut job, &outcome, cx);
                actions.extend(changes.into_iter().map(|change| Action::propose(change.of(*id))));
            }
            worker.repair_pauses.retain(|id, _| cx.state.missing(id) > 0);
            worker.failures.retain(|kind, _| is_wanted(*kind, target, cx));
        }
        actions
    }
}

impl TargetWorker {
    fn job_ended(
        &mut self,
        target: &Target,
        job: &mut RunningJob,
        outcome: &rpc::TargetJobOutcome,
        cx: &Context<'_>,
    ) -> Vec<TargetChange> {
        let (usage, failed) =
            (Usage::from(outcome.usage.unwrap_or_default()), !outcome.failure.is_empty());
        // An operator who has just connected a disk, or offered a point, waits for a later look.
        if job.meets_request || !matches!(job.kind, JobKind::Connect | JobKind::Pull) {
            let pause =
                if failed { self.failed(job.kind, outcome, cx) } else { self.succeeded(job.kind) };
            self.pauses.insert(job.kind, cx.now.monotonic + pause);
        }
        let known = target.repositories.get(&job.repository);
        let repository = job.repository.clone();
        let mut changes = match (job.kind, known) {
            (JobKind::Connect, _) if target.settings.has_disks() && job.meets_request => {
                return self.disk_searched(target, outcome, cx);
            }
            (JobKind::Connect, _) if job.meets_request && !failed => {
                if !self.is_connected() {
                    self.presence = Presence::Ready;
                }
                Vec::new()
            }
            (JobKind::Check, _) => {
                self.is_check_due &= failed || !job.meets_request;
                Vec::new()
            }
            (JobKind::Retrieval(point), _) => {
                let end = match outcome.retrieved_as.parse() {
                    Ok(id) => Some(RetrievalEnd::Done(id)),
                    Err(_) if outcome.is_transient => None,
                    Err(_) => Some(RetrievalEnd::Failed(outcome.failure.clone())),
                };
                vec![TargetChange::Retrieved { point, usage, end }]
            }
            (JobKind::Copy(_) | JobKind::Notes, _) => {
                for id in job.notes.iter().flat_map(|note| note.point_id.parse::<PointId>()) {
                    self.damaged_notes.remove(&id);
                }
                record_stored(target, job, cx)
            }
            (JobKind::Settings, Some(known)) if !failed && known.settings_revisions.len() > 1 => {
                let revisions = self.saved_settings.iter().cloned().collect();
                let update = CopyUpdate::SettingsRevisions(revisions);
                Vec::from_iter(
                    self.saved_settings
                        .is_some()
                        .then_some(TargetChange::Update { repository, update }),
                )
            }
            (JobKind::Maintenance, Some(known)) if !failed => {
                let mut changes = reconcile(target, known, job, outcome, cx).0;
                let maintained = TargetChange::Maintained {
                    repository,
                    stored_bytes: outcome.stored_bytes,
                    tampered_objects: outcome.tampered_objects,
                    immutable_until_ms: outcome.immutable_until_unix_ms,
                };
                // Otherwise another one follows, which has seen all that the operator means.
                let counts = job.meets_request || !target.maintenance_requested;
                changes.extend(counts.then_some(maintained));
                changes
            }
            (JobKind::Verification, Some(known)) if !failed => {
                let (mut changes, damaged) = reconcile(target, known, job, outcome, cx);
                let damaged = job.reads_everything.then_some(damaged);
                let counts = job.meets_request || target.verification_requested.is_none();
                changes.extend(counts.then_some(TargetChange::Verified { repository, damaged }));
                changes
            }
            (JobKind::Maintenance, Some(known)) if outcome.findings.is_some() => {
                reconcile(target, known, job, outcome, cx).0
            }
            (
                JobKind::Repair(_)
                | JobKind::Connect
                | JobKind::Pull
                | JobKind::Settings
                | JobKind::Maintenance
                | JobKind::Verification
                | JobKind::Reading,
                _,
            ) => Vec::new(),
        };
        if matches!(job.kind, JobKind::Maintenance | JobKind::Verification) {
            self.survey_ended(target, job, outcome);
        }
        // So the settings are checked, and their lock is renewed, as often as the copies.
        if job.kind == if failed { JobKind::Settings } else { JobKind::Maintenance } {
            self.saved_settings = None;
        }
        if self.needs_maintenance(target, job, outcome, cx) {
            let running = self.jobs.values_mut().filter(|job| job.kind == JobKind::Maintenance);
            running.for_each(|job| job.meets_request = false);
            self.met_requests.remove(&JobKind::Maintenance);
            if outcome.needs_maintenance && self.is_connected() {
                self.presence = Presence::Unsurveyed;
            }
            changes.push(TargetChange::Request { maintenance: true, verify_percent: None });
        }
        // First, so that whoever waits for the job's end sees its cost.
        changes.splice(..0, (usage != Usage::default()).then_some(TargetChange::Used(usage)));
        changes
    }

    fn survey_ended(&mut self, target: &Target, job: &RunningJob, outcome: &rpc::TargetJobOutcome) {
        let has_succeeded = outcome.failure.is_empty();
        if let Some(known) = target.repositories.get(&job.repository)
            && !target.settings.pulls()
        {
            self.damaged_notes.extend(notes::damaged(known, &job.notes));
        }
        if job.meets_request && self.is_connected() && (has_succeeded || outcome.findings.is_some())
        {
            self.presence = Presence::Ready;
        }
        if job.meets_request && has_succeeded && target.settings.has_disks() {
            self.met_requests.extend(is_requested(target, job.kind).then_some(job.kind));
        }
        // The other fabric has to learn what is damaged or gone.
        if has_succeeded {
            self.pauses.remove(&JobKind::Pull);
            let pulls = self.jobs.values_mut().filter(|job| job.kind == JobKind::Pull);
            pulls.for_each(|job| job.meets_request = false);
        }
    }

    /// Returns the pause before the job runs again.
    fn succeeded(&mut self, kind: JobKind) -> Duration {
        self.failures.remove(&kind);
        // A target that can be read may still refuse what has failed.
        if kind != JobKind::Reading {
            self.proven.insert(kind.name());
        }
        if kind != JobKind::Connect {
            self.pauses.remove(&JobKind::Notes);
        }
        match kind {
            JobKind::Connect => CONNECT_INTERVAL,
            JobKind::Pull => PULL_INTERVAL,
            JobKind::Repair(id) => {
                let pause = self.repair_pauses.entry(id).or_insert(FIRST_REPAIR_PAUSE);
                let next = MAX_REPAIR_PAUSE.min(*pause * 2);
                std::mem::replace(pause, next)
            }
            _ => Duration::ZERO,
        }
    }

    /// Returns the pause before the next attempt.
    fn failed(
        &mut self,
        kind: JobKind,
        outcome: &rpc::TargetJobOutcome,
        cx: &Context<'_>,
    ) -> Duration {
        let is_stalled = outcome.is_stalled;
        // Most of the time, a removable disk is not connected.
        if self.settings.has_disks() && outcome.is_transient && !is_stalled {
            if kind == JobKind::Connect {
                return self.succeeded(kind);
            }
            self.pauses.remove(&JobKind::Connect);
        }
        let is_of_source = outcome.is_source_failure;
        if !is_of_source {
            self.proven.clear();
        }
        // A target that refuses the settings must not end the wait for the maintenance that makes room.
        let (message, is_transient) = (
            outcome.failure.clone(),
            outcome.is_transient || matches!(kind, JobKind::Settings | JobKind::Notes),
        );
        tracing::warn!(name = self.settings.name, job = ?kind, reason = message, "a job on a target failed; will retry");
        let earlier = self.failures.get(&kind);
        let (since, count) = earlier.map_or((cx.now.monotonic, 0), |e| (e.since, e.count + 1));
        self.failures.insert(
            kind,
            JobFailure { message, is_transient, is_stalled, is_of_source, since, count },
        );
        let limits = &cx.settings.limits;
        // While a folder hangs, an attempt fails at once and costs nothing.
        let doublings = count.min(if is_stalled { 2 } else { 16 });
        let pause_ms = limits.back_off_ms.saturating_mul(1 << doublings);
        let pause = Duration::from_millis(pause_ms.min(limits.back_off_max_ms));
        if is_transient && matches!(kind, JobKind::Copy(_)) {
            self.copies_resume = cx.now.monotonic + Duration::from_millis(limits.back_off_ms);
        }
        pause
    }
}

/// Whether a job that has failed will be tried again.
fn is_wanted(kind: JobKind, target: &Target, cx: &Context<'_>) -> bool {
    match kind {
        JobKind::Copy(id) => {
            let is_damaged = || target.repositories.values().any(|r| r.damaged.contains(&id));
            cx.state.points.contains_key(&id) && (target.is_queued(&id) || is_damaged())
        }
        JobKind::Retrieval(id) => target.retrievals.get(&id).is_some_and(|r| r.end.is_none()),
        JobKind::Repair(id) => cx.state.missing(&id) > 0,
        JobKind::Connect
        | JobKind::Check
        | JobKind::Settings
        | JobKind::Notes
        | JobKind::Pull
        | JobKind::Maintenance
        | JobKind::Verification
        | JobKind::Reading => true,
    }
}

/// The commands that update many copies of a repository.
pub fn updates<T: Clone>(
    repository: &str,
    copies: &[T],
    update: fn(Vec<T>) -> CopyUpdate,
) -> Vec<TargetChange> {
    let change = |batch: &[T]| TargetChange::Update {
        repository: repository.to_owned(),
        update: update(batch.to_vec()),
    };
    copies.chunks(MAX_BATCH).map(change).collect()
}
