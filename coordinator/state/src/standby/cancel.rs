//! Stops a switch of sides from outside: by `job cancel`, or by a recovery of the coordinators.

use outrider_proto::ids::{JobId, VmKey};

use super::{Advance, Operation};
use crate::jobs::Job;
use crate::{Outcome, Refusal, State};

impl State {
    /// Cancels a job. The job of a finished step stands for its switch, because most steps end
    /// before an operator has typed their id.
    pub(crate) fn cancel_job_or_switch(&mut self, id: JobId, by: &str, now: u64) -> Outcome {
        let has_ended = |job: JobId| self.jobs.get(job).is_some_and(Job::has_ended);
        let Some((vm, operation)) = self.cancellable_switch(id).filter(|_| has_ended(id)) else {
            return self.cancel(id, by, now);
        };

        // The way back depends on what the current step has done.
        if operation.job.is_some_and(has_ended) {
            self.advance_operation(&vm, Advance::EndStep, now);
        }
        let Some((vm, operation)) = self.cancellable_switch(id) else {
            return Refusal::Ended(id).into();
        };

        if let Some(job) = self.jobs.get_mut(id) {
            job.warnings.push(format!("{by} cancelled the {} after this step", operation.kind));
        }
        if let Some(current_job) = operation.job {
            return self.cancel(current_job, by, now);
        }
        self.fail_step(&vm, &format!("cancelled by {by}"), now);
        Outcome::Done
    }

    /// The switch of this job, unless it is restarting its old side, or has unregistered that side.
    fn cancellable_switch(&self, job: JobId) -> Option<(VmKey, Operation)> {
        self.standbys.vms.iter().find_map(|(vm, standby)| {
            let operation = standby.operation.as_ref()?;
            let log = &operation.log;
            let can_turn_back = log.failure.is_none() && log.unregistered_ms.is_none();
            (can_turn_back && log.jobs.contains(&job)).then(|| (vm.clone(), operation.clone()))
        })
    }

    /// A switch in a state backup may have ended long ago. Its next step, or the restart of its
    /// old side, would stop production or start a second copy of the VM.
    pub(crate) fn abandon_switches(&mut self, now: u64) {
        let why = "the coordinators were recovered, and do not know how it ended: check which \
                   side is running";

        for vm in Vec::from_iter(self.standbys.vms.keys().cloned()) {
            let operation = self.standbys.vms[&vm].operation.as_mut();
            if let Some(switch) = operation.filter(|operation| !operation.kind.is_routine()) {
                // The VMs that had already moved stay where they are.
                switch.needs_all = false;
                self.end_operation(&vm, why, now);
            }
        }
    }
}
