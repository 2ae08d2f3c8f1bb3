//! Ends the wait of a switch for a host or for storage that is lost or full, so that the old side
//! starts again, or an unplanned failover can begin. Pure.

use outrider_proto::ids::{JobId, VmKey};
use outrider_proto::rpc::StandbyOperation as Kind;
use outrider_state::State;
use outrider_state::jobs::{Job, Work};
use outrider_state::standby::{Operation, Step};

use super::plan::host_of;
use super::steps::CurrentStep;
use crate::protection::flaws::outage_remedy;
use crate::schedule::LeaderFacts;

/// While both sides are off, a step waits no longer for a host or for storage that is not connected.
pub(super) const MAX_STALL_MS: u64 = 120_000;

/// The id of this VM's switch, if that cannot end without an original's host that is not connected.
/// An unplanned failover replaces it.
pub fn stranded_switch(state: &State, live: &LeaderFacts, original: &VmKey) -> Option<JobId> {
    let switch = state.standbys.vms.get(original)?.operation.as_ref()?;
    let is_switch = switch.kind.is_planned() || switch.kind == Kind::Undo;
    if !is_switch || !switch.is_interruptible(state) {
        return None;
    }

    // A standby that has its last data does not start before those of its group.
    let waits_for_peers = switch.job.is_none() && switch.steps == [Step::Activate];
    let is_stranded = state.standbys.vms.iter().any(|(key, standby)| {
        let peer = standby.operation.as_ref().filter(|peer| peer.id == switch.id);
        (key == original || waits_for_peers)
            && peer.is_some_and(needs_original)
            && host_of(state, key).is_some_and(|host| !live.attached.contains_key(host))
    });
    is_stranded.then_some(switch.id)
}

/// Whether a step is left for the original's host. One of these is the last such step of any switch.
fn needs_original(switch: &Operation) -> bool {
    let last_steps = [Step::BackUpOriginal, Step::Fence, Step::StartOriginal, Step::ConfirmOff];
    switch.steps.iter().any(|step| last_steps.contains(step))
}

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
        format!(
            "the storage nodes are offline: {}",
            outage_remedy(state, &live.storage_outage).text
        )
    }
}
