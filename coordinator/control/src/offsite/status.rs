//! What the leader knows of a target beside the state.

use std::collections::BTreeSet;
use std::time::Duration;

use outrider_api as api;
use outrider_proto::ids::{JobId, PointId, TargetId};
use outrider_state::offsite::{CopyUpdate, OffsiteCopy, Target, TargetChange, TargetFailure};

use super::disks::is_requested;
use super::{
    JobFailure, JobKind, OffsiteController, Presence, RunningJob, TargetWorker, choose_node,
};
use crate::action::Action;
use crate::context::Context;
use crate::sessions::SessionController;
use crate::time::millis;

/// A target counts as failing when outages and throttling have lasted this long.
const MAX_TRANSIENT_FAILURE: Duration = Duration::from_secs(900);

/// The [`TargetFailure::job`] of an operator's test.
pub const TEST_JOB: &str = "test";
/// The jobs whose success ends the failure of a test. A target may be readable and still fail it.
pub(super) const WRITING_JOBS: [&str; 2] = ["copy", "maintenance"];

/// What happens on a target now.
#[derive(Debug, Clone, Default)]
pub struct TargetActivity {
    /// Empty if no storage node works on it.
    pub node: String,
    /// The identities of the repositories that can be reached.
    pub connected: BTreeSet<String>,
    /// Those of the disks that were searched for in vain since the operators' last request.
    pub absent: BTreeSet<String>,
    pub is_paused: bool,
    /// Jobs may follow: a node is being assigned, a pull or a check is due, a disk is searched for,
    /// or outcomes are being recorded.
    pub is_starting: bool,
    pub jobs: Vec<api::TargetJob>,
    /// Why a job has failed that will be tried again.
    pub failure: Option<String>,
    /// Whether that needs an operator.
    pub is_failing: bool,
    /// Whether the cause is in the fabric, and not in the target.
    pub is_source_failure: bool,
}

impl OffsiteController {
    /// `is_settled`: storage nodes have had the time to attach.
    pub(crate) fn activity(
        &self,
        id: TargetId,
        sessions: &SessionController,
        is_settled: bool,
        cx: &Context<'_>,
    ) -> TargetActivity {
        let Some(target) =
            cx.state.offsite.targets.get(&id).filter(|t| t.settings.reader().is_none())
        else {
            return TargetActivity::default();
        };
        let workers = self.workers_of(id).filter(|worker| worker.is_current(target, sessions));
        if workers.clone().count() < target.repositories.len() {
            // Unless no node can take it, the next round gives it one.
            let failure = choose_node(id, &target.settings, sessions).err().filter(|_| is_settled);
            let (is_failing, failure) = (failure.is_some(), failure.map(|why| why.to_string()));
            return TargetActivity {
                is_starting: !is_failing,
                is_failing,
                failure,
                ..TargetActivity::default()
            };
        }
        let mut activity = TargetActivity::default();
        for worker in workers.clone() {
            let identity = || worker.repository.clone();
            activity.node.clone_from(&worker.session.name);
            activity.connected.extend((worker.is_connected() || worker.was_found).then(identity));
            activity.absent.extend((worker.presence == Presence::Absent).then(identity));
            activity.is_paused |= worker.rate == Some(0);
            activity.is_starting |= worker.is_starting(target);
            let jobs = worker.jobs.iter().filter(|(_, job)| {
                !matches!(job.kind, JobKind::Connect | JobKind::Check | JobKind::Reading)
            });
            activity.jobs.extend(jobs.map(|(id, job)| job.view(*id, target, cx)));
            if !activity.is_failing
                && let Some((failure, is_serious)) = worker.worst_failure(false, cx)
            {
                activity.failure = Some(failure_text(target, &worker.repository, &failure));
                activity.is_failing = is_serious;
            }
        }

        let source_failures = workers.clone().filter_map(|worker| worker.worst_failure(true, cx));
        if !activity.is_failing
            && let Some((failure, is_serious)) = source_failures.max_by_key(|failure| failure.1)
        {
            activity.failure =
                Some(format!("a copy cannot read its point in the fabric: {}", failure.message));
            activity.is_failing = is_serious;
            activity.is_source_failure = true;
        }

        // Whoever waits for a maintenance or a verification is not stopped by failing copies, as on
        // a full target. Their alarm follows from the recorded failure.
        let is_hindered = |kind| workers.clone().any(|it| it.failures.contains_key(&kind));
        let is_under_way = |kind| is_requested(target, kind) && !is_hindered(kind);
        activity.is_failing &= is_hindered(JobKind::Connect)
            || is_hindered(JobKind::Maintenance)
            || !(is_under_way(JobKind::Maintenance) || is_under_way(JobKind::Verification));
        activity.failure = activity.failure.or_else(|| recorded_failure(target));
        activity
    }

    /// Keeps serious failures in the state, so that no restart ends their alarm.
    pub(crate) fn record_failures(&self, cx: &Context<'_>) -> Vec<Action> {
        let change = |((id, identity), worker): (&(TargetId, String), &TargetWorker)| {
            let recorded = &cx.state.offsite.targets.get(id)?.repositories.get(identity)?.failure;
            let failure = match (recorded, worker.worst_failure(false, cx)) {
                (None, Some((failure, true))) => Some(failure),
                (Some(recorded), None) if worker.has_overcome(recorded) => None,
                _ => return None,
            };
            let (repository, update) = (identity.clone(), CopyUpdate::Failing(failure));
            Some(Action::propose(TargetChange::Update { repository, update }.of(*id)))
        };
        self.workers.iter().filter_map(change).collect()
    }
}

/// A serious failure that no success has followed yet.
pub(super) fn recorded_failure(target: &Target) -> Option<String> {
    let mut repositories = target.repositories.iter();
    repositories
        .find_map(|(identity, it)| Some(failure_text(target, identity, it.failure.as_ref()?)))
}

fn failure_text(target: &Target, identity: &str, failure: &TargetFailure) -> String {
    format!("a {} failed{}: {}", failure.job, on_disk(target, identity), failure.message)
}

/// Names a disk in a sentence. Empty for other repositories.
pub(super) fn on_disk(target: &Target, identity: &str) -> String {
    match target.disk_label(identity) {
        "" => String::new(),
        label => format!(" on disk {label:?}"),
    }
}

impl TargetWorker {
    fn is_starting(&self, target: &Target) -> bool {
        let is_due = |kind| !self.pauses.contains_key(&kind) || self.failures.contains_key(&kind);
        let writes = |kind: &JobKind| !matches!(kind, JobKind::Repair(_) | JobKind::Retrieval(_));
        self.is_recording
            || self.is_check_due
            || self.jobs.values().any(|job| job.kind == JobKind::Reading)
            || matches!(self.presence, Presence::Unknown | Presence::Unsurveyed)
            || target.settings.has_disks() && self.failures.keys().any(writes)
            || target.settings.pulls() && !target.policies.is_empty() && is_due(JobKind::Pull)
    }

    /// The worst failure of the source of copies, or of the target. Also returns whether it needs
    /// an operator.
    fn worst_failure(&self, is_of_source: bool, cx: &Context<'_>) -> Option<(TargetFailure, bool)> {
        let is_serious = |failure: &JobFailure| {
            !failure.is_transient
                || failure.is_stalled
                || cx.now.since(failure.since) >= MAX_TRANSIENT_FAILURE
        };
        let failures = self.failures.iter().filter(|(_, own)| own.is_of_source == is_of_source);
        let (kind, worst) = failures.max_by_key(|(_, failure)| is_serious(failure))?;
        let failure = TargetFailure { job: kind.name().to_owned(), message: worst.message.clone() };
        Some((failure, is_serious(worst)))
    }

    /// Whether that kind of job works again, or the repository answers and nothing is left to do.
    fn has_overcome(&self, failure: &TargetFailure) -> bool {
        if failure.job == TEST_JOB {
            return WRITING_JOBS.iter().any(|job| self.proven.contains(job));
        }

        let advances = |job: &RunningJob| job.kind.name() == failure.job && job.done_bytes > 0;
        self.proven.contains(failure.job.as_str())
            || self.jobs.values().any(advances)
            || !self.proven.is_empty() && self.jobs.is_empty() && self.rate != Some(0)
    }
}

impl RunningJob {
    /// The copy that it makes or reads.
    pub(super) fn subject<'a>(&'a self, target: &'a Target) -> Option<&'a OffsiteCopy> {
        self.copy.as_ref().or_else(|| Some(target.copies_of(self.kind.point()?).next()?.2))
    }

    fn view(&self, id: JobId, target: &Target, cx: &Context<'_>) -> api::TargetJob {
        api::TargetJob {
            job_id: id.to_string(),
            kind: self.kind.name().to_owned(),
            point_id: self.kind.point().map(|id| id.to_string()).unwrap_or_default(),
            vm_name: self.subject(target).map(|c| c.vm_name.clone()).unwrap_or_default(),
            done_bytes: self.done_bytes,
            running_ms: millis(cx.now.since(self.began)),
        }
    }
}

impl JobKind {
    pub(super) fn point(self) -> Option<PointId> {
        match self {
            Self::Copy(id) | Self::Retrieval(id) | Self::Repair(id) => Some(id),
            Self::Connect
            | Self::Check
            | Self::Settings
            | Self::Notes
            | Self::Pull
            | Self::Maintenance
            | Self::Verification
            | Self::Reading => None,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Connect | Self::Check | Self::Reading => "connection check",
            Self::Retrieval(_) => "retrieval",
            Self::Repair(_) => "repair",
            Self::Copy(_) => "copy",
            Self::Pull => "pull",
            Self::Settings => "settings backup",
            Self::Notes => "verdict update",
            Self::Maintenance => "maintenance",
            Self::Verification => "verification",
        }
    }
}
