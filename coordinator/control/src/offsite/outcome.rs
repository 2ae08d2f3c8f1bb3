//! Turns the outcomes of jobs into changes of the state, and pauses the jobs that have failed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::rpc;
use outrider_proto::target::Usage;
use outrider_state::offsite::{
    CopyUpdate, OffsiteCopy, Repository, RetrievalEnd, Target, TargetChange,
};

use super::{JobFailure, JobKind, OffsiteController, RunningJob, TargetWorker, findings};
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
        for (id, worker) in &mut self.targets {
            let Some(target) = cx.state.offsite.targets.get(id) else { continue };
            let mut ended: Vec<_> =
                worker.jobs.extract_if(.., |_, job| job.outcome.is_some()).collect();
            worker.is_recording = !ended.is_empty();
            // Findings first, because they concern the copies that end with them.
            ended.sort_by_key(|(_, job)| std::cmp::Reverse(job.kind));
            for (_, mut job) in ended {
                let outcome = job.outcome.take().unwrap_or_default();
                let changes = worker.job_ended(target, &job, &outcome, cx);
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
        job: &RunningJob,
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
            (JobKind::Connect, _) => return self.disk_searched(target, outcome, cx),
            (JobKind::Retrieval(point), _) => {
                let end = match outcome.retrieved_as.parse() {
                    Ok(id) => Some(RetrievalEnd::Done(id)),
                    Err(_) if outcome.is_transient => None,
                    Err(_) => Some(RetrievalEnd::Failed(outcome.failure.clone())),
                };
                vec![TargetChange::Retrieved { point, usage, end }]
            }
            // A pull may have stored some points before it failed.
            (JobKind::Copy(_) | JobKind::Pull, _) => {
                updates(&repository, &stored(target, job), CopyUpdate::Stored)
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
                | JobKind::Settings
                | JobKind::Maintenance
                | JobKind::Verification,
                _,
            ) => Vec::new(),
        };
        // So the settings are checked, and their lock is renewed, as often as the copies.
        if job.kind == if failed { JobKind::Settings } else { JobKind::Maintenance } {
            self.saved_settings = None;
        }
        if self.needs_maintenance(target, job, outcome, cx) {
            let running = self.jobs.values_mut().filter(|job| job.kind == JobKind::Maintenance);
            running.for_each(|job| job.meets_request = false);
            changes.push(TargetChange::Request { maintenance: true, verify_percent: None });
        }
        // First, so that whoever waits for the job's end sees its cost.
        changes.splice(..0, (usage != Usage::default()).then_some(TargetChange::Used(usage)));
        changes
    }

    /// Returns the pause before the job runs again.
    fn succeeded(&mut self, kind: JobKind) -> Duration {
        self.failures.remove(&kind);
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
        if kind == JobKind::Connect && outcome.is_transient && !is_stalled {
            return self.succeeded(kind);
        }
        // A target that refuses the settings must not end the wait for the maintenance that makes room.
        let (message, is_transient) =
            (outcome.failure.clone(), outcome.is_transient || kind == JobKind::Settings);
        tracing::warn!(name = self.settings.name, job = ?kind, reason = message, "a job on a target failed; will retry");
        let earlier = self.failures.get(&kind);
        let (since, count) = earlier.map_or((cx.now.monotonic, 0), |e| (e.since, e.count + 1));
        self.failures.insert(kind, JobFailure { message, is_transient, is_stalled, since, count });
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

    /// A disk that was just connected gets the latest point of each VM, and all that is queued.
    fn disk_searched(
        &mut self,
        target: &Target,
        outcome: &rpc::TargetJobOutcome,
        cx: &Context<'_>,
    ) -> Vec<TargetChange> {
        let found = outcome.failure.is_empty().then(|| outcome.repository.clone());
        if std::mem::replace(&mut self.connected, found.clone()) == found {
            return Vec::new();
        }
        // They are about another disk.
        self.failures.retain(|kind, _| *kind == JobKind::Connect);
        let missing = found.map(|disk| cx.state.uncopied_latest(target, &disk)).unwrap_or_default();
        let run = |(name, points)| TargetChange::RunPolicy { name, points, next_run_ms: None };
        missing.into_iter().map(run).collect()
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
        | JobKind::Settings
        | JobKind::Pull
        | JobKind::Maintenance
        | JobKind::Verification => true,
    }
}

/// The points that a copy or a pull has completed.
fn stored(target: &Target, job: &RunningJob) -> Vec<(PointId, OffsiteCopy)> {
    let copy = |stored: &rpc::StoredCopy| {
        let point = stored.point.as_ref()?;
        let pulled = || {
            let vm = VmKey::try_from(stored.vm.as_ref()?).ok()?;
            let copy = OffsiteCopy::new(vm, point.manifest_id.parse().ok()?, point.taken_unix_ms);
            Some(OffsiteCopy { policies: target.policies.keys().cloned().collect(), ..copy })
        };
        let copy = job.copy.clone().or_else(pulled)?;
        Some((point.point_id.parse().ok()?, as_stored(copy, stored)))
    };
    job.reported.iter().filter_map(copy).collect()
}

fn as_stored(copy: OffsiteCopy, stored: &rpc::StoredCopy) -> OffsiteCopy {
    let (stored_bytes, immutable_until_ms) = (stored.stored_bytes, stored.immutable_until_unix_ms);
    OffsiteCopy { stored_bytes, immutable_until_ms, ..copy }
}

/// Makes the state agree with a complete listing of a repository. Also returns the damaged copies.
///
/// Points that the state lacks are listed without a policy, so they never expire by themselves.
fn reconcile(
    target: &Target,
    known: &Repository,
    job: &RunningJob,
    outcome: &rpc::TargetJobOutcome,
    cx: &Context<'_>,
) -> (Vec<TargetChange>, BTreeSet<PointId>) {
    let id_of = |stored: &rpc::StoredCopy| stored.point.as_ref()?.point_id.parse().ok();
    let listed: BTreeMap<PointId, _> =
        job.reported.iter().filter_map(|s| Some((id_of(s)?, s))).collect();
    let (mut found, mut locks, mut removed) = (Vec::new(), Vec::new(), Vec::new());
    for (id, stored) in &listed {
        match known.copies.get(id) {
            // Its copy is under way, or will be repeated, and then has its policies.
            None if !known.is_outdated && !target.policies_due(id).is_empty() => {}
            None => found.extend(described(*id, stored, cx).map(|copy| (*id, copy))),
            Some(copy) if copy.immutable_until_ms != stored.immutable_until_unix_ms => {
                locks.push((*id, stored.immutable_until_unix_ms));
            }
            Some(_) => {}
        }
    }
    let mut damaged: BTreeSet<PointId> = outcome.damaged.iter().flat_map(|id| id.parse()).collect();
    for (id, copy) in known.copies.iter().filter(|(id, _)| !listed.contains_key(id)) {
        // A root that cannot be read is still there.
        if job.expired.contains(id) && !damaged.contains(id) {
            removed.push(*id);
        } else if copy.sequence <= job.sequence {
            damaged.insert(*id);
            locks.extend((copy.immutable_until_ms > 0).then_some((*id, 0)));
        }
    }
    let newly_damaged: Vec<_> = damaged.difference(&known.damaged).copied().collect();
    let changes = [
        findings::record(target, job, outcome, &damaged, cx),
        updates(&job.repository, &found, CopyUpdate::Stored),
        updates(&job.repository, &locks, CopyUpdate::Locked),
        updates(&job.repository, &removed, CopyUpdate::Removed),
        updates(&job.repository, &newly_damaged, CopyUpdate::Damaged),
        Vec::from_iter(known.is_outdated.then(|| TargetChange::Update {
            repository: job.repository.clone(),
            update: CopyUpdate::Listed,
        })),
    ];
    (changes.concat(), damaged)
}

/// The copy that a sealed description stands for, if this fabric's keys authenticate it.
fn described(id: PointId, stored: &rpc::StoredCopy, cx: &Context<'_>) -> Option<OffsiteCopy> {
    let point = cx.keys?.open_description(cx.state, &stored.point.as_ref()?.description)?;
    let vm =
        VmKey::try_from(point.vm.as_ref()?).ok().filter(|_| point.point_id.parse() == Ok(id))?;
    let origin = point.taken_of.parse().unwrap_or_else(|_| vm.clone());
    let mut copy = OffsiteCopy {
        full: point.kind() == rpc::BackupKind::Full,
        good: !point.tracking_unproven && point.suspicion.is_empty(),
        vm_name: point.vm_name,
        ..OffsiteCopy::new(vm, point.manifest_id.parse().ok()?, point.taken_unix_ms)
    };
    cx.state.workloads.place(&origin, copy.taken_ms, &mut copy.vm, &mut copy.vm_name);
    Some(as_stored(copy, stored))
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
