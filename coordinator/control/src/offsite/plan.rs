//! Decides which jobs start on each target.

use std::collections::BTreeSet;
use std::time::Duration;

use outrider_proto::ids::{PointId, TargetId, VmKey};
use outrider_proto::rpc;
use outrider_proto::rpc::target_job::Work;
use outrider_proto::target::Immutability;
use outrider_state::offsite::{
    CopyPolicy, CopyUpdate, OffsiteCopy, Repository, Target, TargetChange,
};
use outrider_state::points::{Point, order};

use super::{
    JobKind, OffsiteController, Presence, RunningJob, TargetWorker, access, notes, reading, start,
};
use crate::action::Action;
use crate::admission;
use crate::clocks::timers::Timers;
use crate::context::Context;
use crate::time::millis;

/// Number of points that are copied to one target at a time. Each copy fills the link by itself; a
/// second one keeps small VMs from waiting for a large one.
const MAX_COPIES: usize = 2;
/// Number of points that are retrieved from one target at a time.
const MAX_RETRIEVALS: usize = 2;
/// Keeps the order of a maintenance below gRPC's limit of 4 MiB. Its node remembers further copies.
const MAX_NAMED_COPIES: usize = 150_000;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Settings also change without an operator, as when a member of a group is renamed.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(600);
/// Pause between two comparisons of the verdicts with the notes on a target.
const NOTES_INTERVAL: Duration = Duration::from_secs(5);
/// How long a maintenance waits for a pull, which may bring new holds.
const PULL_HEAD_START: Duration = Duration::from_secs(15);
/// How long after its commit a copy waits for the check for unusual change, so that few roots need
/// a warning.
const CHECK_HEAD_START_MS: u64 = 30_000;
/// A time that is this far ahead was recorded by a wrong clock.
const MAX_CLOCK_LEAD_MS: u64 = 3_600_000;

/// What the leader's guards allow a maintenance to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expiry {
    Allowed,
    /// The state or the clock is in doubt: all locks are renewed, and nothing is removed.
    Refused,
    /// The leader is new. A maintenance now would renew the locks of expired copies.
    Undecided,
}

/// One decision about one repository.
struct Planner<'a> {
    id: TargetId,
    target: &'a Target,
    worker: &'a mut TargetWorker,
    /// The target's other disks, unless they are known to be absent.
    others: Vec<&'a TargetWorker>,
    timers: &'a Timers,
    settings: Option<&'a rpc::SealedSettings>,
    cx: &'a Context<'a>,
    actions: &'a mut Vec<Action>,
}

impl OffsiteController {
    pub(crate) fn start_jobs(
        &mut self,
        expiry: Expiry,
        timers: &Timers,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        if self.workers.is_empty() {
            return Vec::new();
        }
        self.seal_settings(cx);
        // A state that is in doubt may have older settings than the target.
        let settings = self
            .sealed_settings
            .as_ref()
            .map(|(.., sealed)| sealed)
            .filter(|_| admission::deletion_obstacle(cx).is_none());
        let mut actions = Vec::new();
        for key in Vec::from_iter(self.workers.keys().cloned()) {
            let Some(target) = cx.state.offsite.targets.get(&key.0) else { continue };
            let Some(mut own) = self.workers.remove(&key) else { continue };
            let (id, worker) = (key.0, &mut own);
            let others = self.workers_of(id).filter(|it| it.presence != Presence::Absent).collect();
            Planner { id, target, worker, others, timers, settings, cx, actions: &mut actions }
                .plan(expiry);
            self.workers.insert(key, TargetWorker { is_recording: false, ..own });
        }
        actions
    }

    fn seal_settings(&mut self, cx: &Context<'_>) {
        let entry = cx.state.audit.before(u64::MAX).next().map(|(number, _)| number);
        let is_current = self
            .sealed_settings
            .as_ref()
            .is_some_and(|(seen, at, _)| *seen == entry && cx.now.since(*at) < SETTINGS_INTERVAL);
        if !is_current {
            let sealed = cx.keys.and_then(|keys| keys.seal_settings(cx.state));
            self.sealed_settings = sealed.map(|sealed| (entry, cx.now.monotonic, sealed));
        }
    }
}

impl Planner<'_> {
    fn plan(&mut self, expiry: Expiry) {
        let (target, now) = (self.target, self.cx.now.monotonic);
        self.worker.pauses.retain(|_, until| *until > now);
        let Some(repository) = target.repositories.get(&self.worker.repository) else { return };
        // A recorded failure ends only by a success, for which there may be no other work.
        let needs_proof = repository.failure.is_some()
            && self.worker.proven.is_empty()
            && self.worker.failures.is_empty();
        let is_in_doubt = self.worker.presence == Presence::Unknown
            || self.worker.failures.contains_key(&JobKind::Connect);
        if (target.settings.has_disks() || is_in_doubt) && self.may_start(JobKind::Connect) {
            self.start(JobKind::Connect, Work::Connect(rpc::ConnectWork::default()));
        }
        if self.worker.is_connected() {
            self.work_on(repository, expiry);
        }
        if needs_proof && self.worker.jobs.is_empty() && self.may_start(JobKind::Connect) {
            self.start(JobKind::Connect, Work::Connect(rpc::ConnectWork::default()));
        }
    }

    fn work_on(&mut self, repository: &Repository, expiry: Expiry) {
        let target = self.target;
        self.retrieve(repository);
        if self.worker.last_reading.is_none()
            || self.worker.failures.contains_key(&JobKind::Reading)
        {
            self.read(repository);
        }
        if self.worker.rate == Some(0) {
            return;
        }
        if !target.settings.pulls() {
            self.save_settings(repository);
            self.write_notes(repository);
            self.copy(repository);
        } else if !target.policies.is_empty()
            && !repository.is_outdated
            && self.may_start(JobKind::Pull)
        {
            self.pull(repository);
        }
        self.check(repository);
        // A verification would take the packs that a maintenance removes for lost.
        if self.count(|kind| matches!(kind, JobKind::Maintenance | JobKind::Verification)) == 0
            && !self.maintain(repository, expiry)
        {
            self.verify(repository);
        }
    }

    /// Whether the repository was read lately, so that something on it may be replaced or removed.
    /// Otherwise this has it read.
    fn is_read(&mut self, repository: &Repository) -> bool {
        let is_read = self.worker.is_read(self.target, self.cx);
        if !is_read {
            self.read(repository);
        }
        is_read
    }

    fn read(&mut self, repository: &Repository) {
        if !reading::is_needed(self.target) || !self.may_start(JobKind::Reading) {
            return;
        }
        // A key that was installed since may open the roots that were listed without a name.
        let is_first = self.worker.last_reading.is_none();
        let copies = repository.copies.iter().filter(|(_, copy)| copy.is_identified() || !is_first);
        let known = copies.map(|(id, _)| id).chain(&repository.superseded).take(MAX_NAMED_COPIES);
        let read =
            Some(rpc::ReadTargetWork { known: known.flat_map(|id| id.to_bytes()).collect() });
        self.start(
            JobKind::Reading,
            Work::Connect(rpc::ConnectWork { read, ..Default::default() }),
        );
    }

    fn check(&mut self, repository: &Repository) {
        if !self.worker.is_check_due
            || !self.may_start(JobKind::Check)
            || self.target.policies.values().any(|policy| policy.due().next().is_some())
            || self.count(|kind| matches!(kind, JobKind::Copy(_) | JobKind::Pull)) > 0
        {
            return;
        }
        let newest = repository.notes.iter().max_by_key(|(_, note)| note.revision);
        let newest_note = newest.map(|(id, note)| rpc::CopyNote {
            point_id: id.to_string(),
            revision: note.revision,
            ..rpc::CopyNote::default()
        });
        let work = rpc::ConnectWork { confirms: true, newest_note, ..Default::default() };
        self.start(JobKind::Check, Work::Connect(work));
    }

    fn pull(&mut self, repository: &Repository) {
        let mut work = rpc::PullWork {
            damaged: repository.damaged.iter().map(ToString::to_string).collect(),
            ..rpc::PullWork::default()
        };
        for (id, copy) in &repository.copies {
            work.immutable_until_unix_ms.insert(id.to_string(), copy.immutable_until_ms);
            work.unidentified
                .extend((!copy.is_identified() && !copy.deleted).then(|| id.to_string()));
        }
        self.start(JobKind::Pull, Work::Pull(work));
    }

    fn write_notes(&mut self, repository: &Repository) {
        let cx = self.cx;
        let Some(keys) = cx.keys.filter(|_| self.may_start(JobKind::Notes)) else { return };
        let mut notes = notes::missing(cx.state, (self.target, repository), keys, cx.now.unix_ms);
        if notes.is_empty() {
            let damaged = &self.worker.damaged_notes;
            notes = notes::replacements(cx.state, repository, damaged, keys, cx.now.unix_ms);
        }
        if notes.is_empty() {
            self.worker.failures.remove(&JobKind::Notes);
            self.worker.pauses.insert(JobKind::Notes, cx.now.monotonic + NOTES_INTERVAL);
        } else if self.is_read(repository) {
            self.start(
                JobKind::Notes,
                Work::Connect(rpc::ConnectWork { notes, ..Default::default() }),
            );
        }
    }

    fn save_settings(&mut self, repository: &Repository) {
        let Some(sealed) = self.settings.filter(|_| !self.target.policies.is_empty()) else {
            return;
        };
        let is_saved = self.worker.saved_settings.as_ref() == Some(&sealed.revision);
        if is_saved || !self.may_start(JobKind::Settings) || !self.is_read(repository) {
            return;
        }

        let mut revisions = repository.settings_revisions.clone();
        if revisions.insert(sealed.revision.clone()) {
            let update = CopyUpdate::SettingsRevisions(revisions);
            let change =
                TargetChange::Update { repository: self.worker.repository.clone(), update };
            return self.actions.push(Action::propose(change.of(self.id)));
        }

        self.worker.saved_settings = Some(sealed.revision.clone());
        let work = rpc::ConnectWork { settings: Some(sealed.clone()), ..Default::default() };
        self.start(JobKind::Settings, Work::Connect(work));
    }

    /// Starts what operators have asked for, and repairs points that are damaged in the fabric.
    fn retrieve(&mut self, repository: &Repository) {
        let state = self.cx.state;
        let asked = self.target.retrievals.iter().filter(|(_, retrieval)| retrieval.end.is_none());
        let repairable = state
            .damaged_points()
            .into_iter()
            .filter(|id| state.points.contains_key(id) && !self.target.settings.pulls());
        let mut wanted: Vec<_> = asked.map(|(id, _)| (*id, JobKind::Retrieval(*id))).collect();
        wanted.extend(repairable.map(|id| (id, JobKind::Repair(id))));
        for (id, kind) in wanted {
            let running = self.count(|k| matches!(k, JobKind::Retrieval(_) | JobKind::Repair(_)));
            // Any copy, also of another VM, may have a lost record.
            let repair = kind == JobKind::Repair(id) && !repository.copies.is_empty();
            let listed = state.points.get(&id).filter(|_| repair).map(|point| point.manifest);
            let manifest = listed.or(repository.copies.get(&id).map(|copy| copy.manifest));
            if let Some(manifest) = manifest
                && running < MAX_RETRIEVALS
                && self.may_start(kind)
            {
                let (point_id, manifest_id) = (id.to_string(), manifest.to_string());
                let work = rpc::RetrieveWork { point_id, manifest_id, repair };
                self.start(kind, Work::Retrieve(work));
            }
        }
    }

    /// Copies the points that are due or damaged on the target: the oldest first, and one of each VM
    /// at a time, so that no data is sent twice.
    fn copy(&mut self, repository: &Repository) {
        let is_full = |own: &Self| own.count(|kind| matches!(kind, JobKind::Copy(_))) >= MAX_COPIES;
        if is_full(self) || self.cx.now.monotonic < self.worker.copies_resume {
            return;
        }
        // A policy must not take a copy for its own that was there before.
        if repository.is_outdated {
            return;
        }
        let (state, keys) = (self.cx.state, self.cx.keys);
        let due = self.target.policies.values().flat_map(CopyPolicy::due).map(|(id, _)| id);
        let stays_queued = self.target.settings.has_disks();
        let due = due.filter(|id| !stays_queued || !self.target.is_served(repository, id));
        let is_kept = |id: &PointId| repository.copies.get(id).is_some_and(|copy| !copy.deleted);
        let wanted: BTreeSet<_> =
            due.chain(repository.damaged.iter().copied().filter(is_kept)).collect();
        for point in order::sorted(wanted.iter().filter_map(|id| state.points.get(id))) {
            if is_full(self) {
                return;
            }
            if self.may_copy(point)
                && let Some(sealed) = keys.and_then(|keys| keys.seal_point(state, point))
            {
                let copy = OffsiteCopy::of(point, self.target, state);
                self.start(JobKind::Copy(point.id), Work::Copy(sealed)).copy = Some(copy);
            }
        }
    }

    fn may_copy(&self, point: &Point) -> bool {
        let state = self.cx.state;
        if state.is_unassessed(point)
            && state.assessment_failure(&point.vm).is_none()
            && self.cx.now.unix_ms.abs_diff(point.committed_ms) < CHECK_HEAD_START_MS
        {
            return false;
        }

        let copies = |job: &RunningJob, vm: &VmKey| job.copy.as_ref().is_some_and(|c| c.vm == *vm);
        let is_in_the_way =
            |job: &RunningJob| copies(job, &point.vm) || job.expired.contains(&point.id);
        self.may_start(JobKind::Copy(point.id)) && !self.worker.jobs.values().any(is_in_the_way)
    }

    /// Returns whether a maintenance was started, or is about to be.
    fn maintain(&mut self, repository: &Repository, expiry: Expiry) -> bool {
        let (target, cx) = (self.target, self.cx);
        let is_asking = |job: &RunningJob| {
            job.kind == JobKind::Pull && cx.now.since(job.began) < PULL_HEAD_START
        };
        if self.worker.jobs.values().any(is_asking) {
            return false;
        }
        let locks = Immutability::new(Duration::from_millis(target.settings.immutable_for_ms));
        let interval =
            locks.map_or(MAINTENANCE_INTERVAL, |l| MAINTENANCE_INTERVAL.min(l.generation / 2));
        let is_due = repository.maintenance.is_none_or(|last| {
            expiry != Expiry::Undecided
                && (self.worker.owes(target, JobKind::Maintenance)
                    || self.worker.presence == Presence::Unsurveyed
                    || self.has_passed(last.at_ms, millis(interval)))
        });
        let damaged = self.worker.copies_to_rebuild(repository, cx.state);
        self.worker.rebuilt.retain(|id| repository.damaged.contains(id));
        let has_failed = self.worker.failures.contains_key(&JobKind::Maintenance);
        let rebuilds =
            expiry != Expiry::Undecided && (has_failed || !damaged.is_subset(&self.worker.rebuilt));
        if !(is_due || rebuilds || repository.is_outdated) || !self.may_start(JobKind::Maintenance)
        {
            return false;
        }
        // A shorter retention applies after the time in which a deleted point can be undeleted.
        let delay_ms = millis(cx.settings.retention.delete_delay);
        let applies = |policy: &CopyPolicy| {
            policy.weakened_ms.is_none_or(|at_ms| self.timers.has_passed(at_ms, delay_ms))
        };
        let mut expired = BTreeSet::new();
        if expiry == Expiry::Allowed {
            expired = cx.state.expired_copies(target, repository, applies);
            let runs = repository.superseded.iter().copied();
            expired.extend(runs.filter(|id| !cx.state.points.contains_key(id)));
            expired.retain(|id| {
                self.count(|kind| kind == JobKind::Copy(*id) || kind == JobKind::Repair(*id)) == 0
            });
        }
        // The notes of a repository that was not listed yet may hold any copy.
        let needs_another = repository.is_outdated && !expired.is_empty();
        if needs_another {
            expired.clear();
        }
        if !expired.is_empty() && !self.is_read(repository) {
            // Locks are renewed even if the repository cannot be read.
            if !self.worker.failures.contains_key(&JobKind::Reading) {
                return true;
            }
            expired.clear();
        }
        let kept =
            repository.copies.iter().filter(|(id, copy)| !copy.deleted && !expired.contains(id));
        let work = rpc::MaintainWork {
            kept: kept.take(MAX_NAMED_COPIES).flat_map(|(id, _)| id.to_bytes()).collect(),
            is_complete: !repository.is_outdated && repository.copies.len() <= MAX_NAMED_COPIES,
            expired: expired.iter().map(ToString::to_string).collect(),
            repair: damaged.iter().map(ToString::to_string).collect(),
        };
        self.worker.rebuilt = damaged;
        let job = self.start(JobKind::Maintenance, Work::Maintain(work));
        job.expired = expired;
        job.meets_request &= !needs_another;
        true
    }

    fn verify(&mut self, repository: &Repository) {
        let settings = &self.target.settings;
        let is_due = settings.verify_every_ms > 0
            && self.has_passed(repository.verified_ms, settings.verify_every_ms);
        let percent = self
            .target
            .verification_requested
            .filter(|_| self.worker.owes(self.target, JobKind::Verification))
            .or(is_due.then_some(settings.verify_percent));
        if let Some(percent) = percent.filter(|_| self.may_start(JobKind::Verification)) {
            let work = Work::Verify(rpc::VerifyTargetWork { percent });
            self.start(JobKind::Verification, work).reads_everything = percent >= 100;
        }
    }

    fn has_passed(&self, since_ms: u64, interval_ms: u64) -> bool {
        let now_ms = self.cx.now.unix_ms;
        since_ms.saturating_add(interval_ms) <= now_ms
            || since_ms > now_ms.saturating_add(MAX_CLOCK_LEAD_MS)
    }

    fn may_start(&self, kind: JobKind) -> bool {
        !self.worker.pauses.contains_key(&kind)
            && self.count(|running| running == kind) == 0
            && !self.is_left_to_another_disk(kind)
    }

    /// One disk brings a point back: one on which it is intact, if there is any.
    fn is_left_to_another_disk(&self, kind: JobKind) -> bool {
        let (JobKind::Retrieval(id) | JobKind::Repair(id)) = kind else { return false };
        let is_intact = |disk: &TargetWorker| {
            let mut copies = self.target.copies_of(id);
            copies
                .any(|(identity, it, _)| *identity == disk.repository && !it.damaged.contains(&id))
        };
        self.others.iter().any(|other| {
            other.jobs.values().any(|job| job.kind == kind)
                || is_intact(other) && !is_intact(self.worker)
        })
    }

    fn count(&self, matches: impl Fn(JobKind) -> bool) -> usize {
        self.worker.jobs.values().filter(|job| matches(job.kind)).count()
    }

    fn start(&mut self, kind: JobKind, work: Work) -> &mut RunningJob {
        let (job, repository) = (self.cx.ids.job(), self.worker.repository.clone());
        let access = access(self.id, &self.target.settings, vec![repository.clone()], self.cx);
        // Each copy asks for the one before, so that it cannot cover up a rollback.
        let asks = matches!(kind, JobKind::Check | JobKind::Copy(_) | JobKind::Pull);
        let newest = self.target.repositories.get(&repository).filter(|_| asks).and_then(|known| {
            let intact = known.copies.iter().filter(|(id, _)| !known.damaged.contains(id));
            Some(intact.filter(|(_, copy)| !copy.deleted).max_by_key(|(_, copy)| copy.sequence)?.0)
        });
        self.actions.push(start(&self.worker.session, job, access, work, newest));
        self.worker.jobs.entry(job).or_insert(RunningJob {
            kind,
            repository,
            began: self.cx.now.monotonic,
            sequence: self.cx.state.offsite.sequence,
            copy: None,
            expired: BTreeSet::new(),
            reads_everything: false,
            meets_request: match kind {
                JobKind::Verification => self.target.verification_requested.is_some(),
                JobKind::Maintenance => {
                    self.target.maintenance_requested
                        || self.worker.presence == Presence::Unsurveyed
                }
                _ => true,
            },
            done_bytes: 0,
            total_bytes: 0,
            reported: Vec::new(),
            recorded: 0,
            notes: Vec::new(),
            outcome: None,
        })
    }
}
