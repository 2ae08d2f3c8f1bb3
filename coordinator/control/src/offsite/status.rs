//! What the leader knows of a target beside the state.

use std::time::Duration;

use outrider_proto::ids::{JobId, PointId, TargetId};
use outrider_proto::rpc;
use outrider_state::offsite::{OffsiteCopy, Target};

use super::{JobFailure, JobKind, OffsiteController, RunningJob, choose_node};
use crate::context::Context;
use crate::sessions::SessionController;
use crate::time::millis;

/// A target counts as failing when outages and throttling have lasted this long.
const MAX_TRANSIENT_FAILURE: Duration = Duration::from_secs(900);

/// What happens on a target now.
#[derive(Debug, Clone, Default)]
pub struct TargetActivity {
    /// Empty if no storage node works on it.
    pub node: String,
    /// The identity of the repository that can be reached.
    pub connected: Option<String>,
    pub is_paused: bool,
    /// Jobs may follow: a node is being assigned, a pull is due, a disk is searched for, or outcomes are
    /// being recorded.
    pub is_starting: bool,
    pub jobs: Vec<rpc::RunningTargetJob>,
    /// Why a job has failed that will be tried again.
    pub failure: Option<String>,
    /// Whether that needs an operator.
    pub is_failing: bool,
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
        let Some(worker) =
            self.targets.get(&id).filter(|worker| worker.is_current(target, sessions))
        else {
            // Unless no node can take it, the next round gives it one.
            let failure = choose_node(id, &target.settings, sessions).err().filter(|_| is_settled);
            let (is_failing, failure) = (failure.is_some(), failure.map(|why| why.to_string()));
            return TargetActivity {
                is_starting: !is_failing,
                is_failing,
                failure,
                ..TargetActivity::default()
            };
        };
        let is_serious = |failure: &JobFailure| {
            !failure.is_transient
                || failure.is_stalled
                || cx.now.since(failure.since) >= MAX_TRANSIENT_FAILURE
        };
        let worst = worker.failures.iter().max_by_key(|(_, failure)| is_serious(failure));
        let is_due =
            |kind| !worker.pauses.contains_key(&kind) || worker.failures.contains_key(&kind);
        let jobs = worker.jobs.iter().filter(|(_, job)| job.kind != JobKind::Connect);
        TargetActivity {
            node: worker.session.name.clone(),
            connected: worker.connected.clone(),
            is_paused: worker.rate == Some(0),
            is_starting: worker.is_recording
                || target.settings.pulls() && !target.policies.is_empty() && is_due(JobKind::Pull)
                || target.settings.has_disks() && is_due(JobKind::Connect),
            jobs: jobs.map(|(id, job)| job.view(*id, target, cx)).collect(),
            failure: worst
                .map(|(kind, failure)| format!("a {} failed: {}", kind.name(), failure.message)),
            is_failing: worst.is_some_and(|(_, failure)| is_serious(failure)),
        }
    }
}

impl RunningJob {
    /// The copy that it makes or reads.
    pub(super) fn subject<'a>(&'a self, target: &'a Target) -> Option<&'a OffsiteCopy> {
        self.copy.as_ref().or_else(|| Some(target.copies_of(self.kind.point()?).next()?.2))
    }

    fn view(&self, id: JobId, target: &Target, cx: &Context<'_>) -> rpc::RunningTargetJob {
        rpc::RunningTargetJob {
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
            | Self::Settings
            | Self::Pull
            | Self::Maintenance
            | Self::Verification => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Connect => "search for its disks",
            Self::Retrieval(_) => "retrieval",
            Self::Repair(_) => "repair",
            Self::Copy(_) => "copy",
            Self::Pull => "pull",
            Self::Settings => "settings backup",
            Self::Maintenance => "maintenance",
            Self::Verification => "verification",
        }
    }
}
