//! Ends the wait of a step for a host or for storage that is lost or full while both sides are off,
//! so that the old side starts again, or an alarm is raised. Pure.

use outrider_proto::rpc::StandbyOperation as Kind;
use outrider_state::State;
use outrider_state::jobs::{Job, Work};
use outrider_state::standby::Step;

use super::steps::CurrentStep;
use crate::protection::flaws::outage_remedy;
use crate::schedule::LeaderFacts;

/// While both sides are off, a step waits no longer for a host or for storage that is not connected.
pub(super) const MAX_STALL_MS: u64 = 120_000;

impl CurrentStep<'_> {
    /// Why the job of this step, which has not ended, is given up.
    pub(super) fn stall(&self, job: &Job) -> Option<String> {
        if let Some(host) = self.lost_host(job) {
            return Some(format!("the agent on host {host} is not connected: start it"));
        }

        self.has_lost_storage().then(|| storage_problem(self.cx.state, self.live))
    }

    fn lost_host<'j>(&'j self, job: &'j Job) -> Option<&'j str> {
        let log = &self.operation.log;
        let host = match &job.work {
            Work::Standby(work) => &work.host,
            _ => self.cx.state.vms.get(&job.vm)?.host.as_ref()?,
        };
        let is_lost = job.lease().is_none()
            && !self.live.attached.contains_key(host)
            && self.cx.now.unix_ms.abs_diff(job.created_ms) > MAX_STALL_MS;

        // A side that may have started rules the other one out, and an unregistered one cannot start.
        let can_restart = !matches!(self.step, Step::Activate | Step::StartOriginal)
            && log.unregistered_ms.is_none();
        (is_lost && can_restart && log.stopped_ms > 0 && log.failure.is_none()).then_some(host)
    }

    /// A restart of a storage node, or a new leader, must not end a last backup that has taken hours.
    fn has_lost_storage(&self) -> bool {
        let is_vm_down =
            self.operation.is_in_downtime() || self.operation.kind == Kind::UnplannedFailover;
        let outage_ms = match self.step {
            Step::BackUpOriginal | Step::BackUpStandby => self.live.write_outage_ms,
            Step::Update | Step::Verify | Step::WriteBack => self.live.storage_outage_ms,
            _ => 0,
        };

        is_vm_down && outage_ms > MAX_STALL_MS
    }
}

/// Why the storage cannot take a backup now, and what to do.
pub(super) fn storage_problem(state: &State, live: &LeaderFacts) -> String {
    if live.storage_outage.is_empty() {
        format!(
            "too few storage nodes take new data: free space on {}, or start what is offline",
            live.write_outage.join(", ")
        )
    } else {
        format!("the storage nodes are offline: {}", outage_remedy(state, &live.storage_outage))
    }
}
