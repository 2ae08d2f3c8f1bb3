//! Keeps the VMs of one operation in step: their order, and that a planned switch moves all or none.

use outrider_state::standby::{Operation, Step};

use super::steps::CurrentStep;

impl CurrentStep<'_> {
    /// The operations that have begun together with this one, and are still running.
    fn peers(&self) -> impl Iterator<Item = &Operation> {
        let standbys = self.cx.state.standbys.vms.values();
        let operations = standbys.filter_map(|standby| standby.operation.as_ref());
        operations.filter(|operation| operation.id == self.operation.id)
    }

    /// The name of the VM whose failure makes this one turn back. A VM that has failed on its
    /// new side, because its guest has not booted in time, is followed by the others.
    pub(super) fn failed_peer(&self) -> Option<&str> {
        if !self.operation.needs_all || !self.can_turn_back() {
            return None;
        }

        let state = self.cx.state;
        let id = self.operation.id.to_string();

        let mut failed_name = None;
        for standby in state.standbys.vms.values() {
            let running = standby.operation.as_ref().filter(|peer| peer.id == self.operation.id);
            let ended = standby.last_operation.as_ref().filter(|result| result.id == id);
            let failure = match (running, ended) {
                (Some(peer), _) => peer.log.failure.as_deref().unwrap_or_default(),
                (None, Some(result)) => result.failure.as_str(),
                (None, None) => continue,
            };
            if running.map_or(standby.was_withdrawn, |peer| peer.log.is_withdrawn) {
                continue;
            }

            let has_moved = running.is_none() && standby.is_on_new_side(self.operation.kind);
            if !has_moved && !failure.is_empty() {
                failed_name = Some(standby.name.as_str());
            }
        }
        failed_name
    }

    fn can_turn_back(&self) -> bool {
        let log = &self.operation.log;
        let has_standby = match self.step {
            Step::Deactivate => log.unregistered_ms.is_none(),
            Step::StartOriginal => self.cx.state.hosts.contains_key(&self.standby.host),
            _ => true,
        };
        log.failure.is_none() && has_standby
    }

    pub(super) fn waits_for_peers(&self) -> bool {
        let operation = self.operation;
        if self.step == operation.shutdown()
            && (self.peers().any(|peer| self.stops_after(peer)) || self.has_busy_peer())
        {
            return true;
        }

        match self.step {
            // No original is written to before all have passed their checks.
            Step::StopOriginal if operation.needs_all => {
                self.peers().any(|peer| peer.steps.contains(&Step::CheckOriginal))
            }
            Step::Unregister | Step::Deactivate => self.waits_for_last_data(),
            Step::Activate => self.waits_for_last_data() || self.waits_for_turn(),
            Step::StartOriginal | Step::Test => self.waits_for_turn(),
            Step::EndTest => self.peers().any(|peer| peer.steps.contains(&Step::Test)),
            _ => false,
        }
    }

    /// No VM goes down while another one is still being prepared, and they go down in the reverse
    /// of their start order.
    fn stops_after(&self, peer: &Operation) -> bool {
        let stops_first = peer.order > self.operation.order;
        peer.steps.iter().skip(usize::from(!stops_first)).any(|step| *step == peer.shutdown())
    }

    /// Whether a VM cannot shut down yet because of an ordinary backup, which may take hours.
    fn has_busy_peer(&self) -> bool {
        let state = self.cx.state;
        let is_waiting =
            |peer: &Operation| peer.id == self.operation.id && !peer.has_begun(peer.shutdown());

        state.standbys.vms.iter().any(|(original, standby)| {
            let side = standby.active().unwrap_or(original);
            standby.operation.as_ref().is_some_and(is_waiting)
                && state.jobs.active(side).is_some_and(|job| job.lease().is_some())
        })
    }

    /// No VM leaves its old side before the new sides of all have their last data.
    fn waits_for_last_data(&self) -> bool {
        let lacks_data = |peer: &Operation| {
            let writes = [Step::Update, Step::WriteBack, Step::RestoreOriginal];
            peer.steps.iter().any(|step| writes.contains(step))
        };

        self.operation.needs_all
            && self.operation.log.failure.is_none()
            && self.peers().any(lacks_data)
    }

    fn waits_for_turn(&self) -> bool {
        let Operation { id, order, delay_ms, .. } = self.operation;
        let is_in_pause = |since_ms: u64| self.cx.now.unix_ms.abs_diff(since_ms) < *delay_ms;
        let is_starting =
            |peer: &Operation| peer.log.started_ms == 0 || is_in_pause(peer.log.started_ms);
        if self.peers().any(|peer| peer.order < *order && is_starting(peer)) {
            return true;
        }

        let id = id.to_string();
        self.cx.state.standbys.vms.values().any(|standby| {
            let mut results = standby.results().filter(|result| result.id == id);
            results.any(|result| result.order < *order && is_in_pause(result.ended_unix_ms))
        })
    }
}
