//! Ends an operation on a standby. After a failure, it restarts the side that was stopped, and
//! remembers what an operator has to see.

use outrider_proto::ids::VmKey;
use outrider_proto::rpc::StandbyOperation as Kind;

use super::{Operation, StandbyResult, Step};
use crate::State;
use crate::access::audit::{AuditEntry, LEADER};
use crate::inventory::vms::VmReport;
use crate::jobs::{Job, JobEnd, JobStage};
use crate::replay::OldRule;

/// How the failure of a withdrawn operation begins.
const WITHDRAWN: &str = "for the whole group";
/// A VM that goes off within this time after a failed switch counts as a victim of that switch.
pub const INTERRUPTION_WATCH_MS: u64 = 24 * 3_600_000;

/// In the audit log, the end of an operation that has failed without a failed job.
const ABORTED: &str = "aborted";
pub(super) const STANDBY_OF: &str = "standby of ";

impl AuditEntry {
    /// The kind, the VM and the reason of a switch whose failure only this entry records.
    pub fn aborted_switch(&self) -> Option<(Kind, &str, &str)> {
        let kind = Kind::named(&self.action.strip_suffix(ABORTED)?.trim_end().replace(' ', "_"))?;
        let (name, why) = self.object.strip_prefix(STANDBY_OF)?.split_once(": ")?;
        (!kind.is_routine()).then_some((kind, name, why))
    }
}

impl State {
    /// Ends the operation, but first starts the side that it has stopped, where that is safe.
    pub(crate) fn fail_step(&mut self, vm: &VmKey, why: &str, now: u64) {
        let Some(operation) = &self.standbys.vms[vm].operation else { return };
        let Some(&step) = operation.steps.front() else { return self.end_operation(vm, why, now) };

        let job = operation.job.and_then(|id| self.jobs.get(id));
        let is_failed_start = step == Step::Activate
            && !operation.log.is_shutdown_pending
            && job.is_some_and(has_failed);
        if is_failed_start {
            self.standbys.vms[vm].start_failure = Some(why.to_owned());
        }

        if !self.restart_stopped_side(vm, format!("while {}: {why}", step.describe()), now) {
            self.end_operation(vm, why, now);
        }
    }

    /// Gives the operation up, because another VM of its group cannot switch.
    pub(super) fn withdraw_operation(&mut self, vm: &VmKey, why: &str, now: u64) {
        if let Some(operation) = &mut self.standbys.vms[vm].operation {
            operation.log.is_withdrawn |= operation.log.failure.is_none();
        }
        if self.restart_stopped_side(vm, format!("{WITHDRAWN}: {why}"), now) {
            return;
        }

        if let Some(operation) = &mut self.standbys.vms[vm].operation {
            operation.steps.clear();
        }
        self.end_operation(vm, why, now);
    }

    /// Replaces the remaining steps by those of a restart. Returns whether there is one.
    fn restart_stopped_side(&mut self, vm: &VmKey, failure: String, now: u64) -> bool {
        let standby = &self.standbys.vms[vm];
        let Some(mut operation) = standby.operation.clone() else { return false };
        let job = operation.job.and_then(|id| self.jobs.get(id));
        let Some(steps) = operation.restart(vm, self, job) else { return false };

        operation.log.warn(job.map_or(&[], |job| &job.warnings));
        operation.log.failure = Some(failure);
        operation.log.is_shutdown_pending = operation.steps[0] == operation.shutdown();
        operation.steps = steps.iter().copied().collect();
        operation.order = 0;
        operation.options.boot_check = None;

        let object = format!("restart of {} after its failed {}", standby.name, operation.kind);
        self.audit_event(LEADER, "operate standby", object, now);
        if let Some(job) = operation.job.take() {
            self.cancel(job, &format!("the failure of the {}", operation.kind), now);
        }

        let standby = &mut self.standbys.vms[vm];
        if let (Step::Deactivate, Some(failover)) = (steps[0], &mut standby.failover) {
            failover.last_point = operation.point;
        }
        standby.operation = Some(operation);
        true
    }

    /// `why` is empty after a success.
    pub(super) fn end_operation(&mut self, vm: &VmKey, why: &str, now: u64) {
        let standby = self.standbys.vms.get_mut(vm);
        let Some(operation) = standby.and_then(|standby| standby.operation.take()) else { return };
        let job = operation.job.and_then(|id| self.jobs.get(id));
        let result = operation.result(job, why, now);

        let has_failed_step = operation.log.failure.is_some() && !operation.log.is_withdrawn;
        let end = if result.failure.is_empty() {
            "completed"
        } else if has_failed_step || job.is_some_and(has_failed) {
            "failed"
        } else {
            ABORTED
        };

        self.note_interruption(vm, &operation, &result, now);

        let standby = &mut self.standbys.vms[vm];
        let object = format!("{STANDBY_OF}{}", standby.name);
        let failure = result.failure.clone();
        match operation.kind {
            Kind::Test => standby.last_test = Some(result),
            Kind::Fencing if failure.is_empty() => {
                standby.last_update.take_if(|last| last.operation() == Kind::Fencing);
            }
            kind if kind.is_routine() => {
                standby.last_update = Some(result);
                standby.to_verify = None;
            }
            _ => {
                standby.last_operation = Some(result);
                standby.last_occasion = operation.occasion;
                standby.was_withdrawn = operation.log.is_withdrawn;
            }
        }

        if !operation.is_automatic {
            self.audit_outcome(&format!("{} {end}", operation.kind), &object, &failure, now);
        }
        if let Some(job) = operation.job {
            self.cancel(job, &format!("the end of the {}", operation.kind), now);
        }
        if !self.replays(OldRule::SwitchesJustEnd) {
            self.reunite_group(&operation, now);
        }
    }

    fn note_interruption(
        &mut self,
        vm: &VmKey,
        operation: &Operation,
        result: &StandbyResult,
        now: u64,
    ) {
        let standby = &mut self.standbys.vms[vm];
        let side = self.vms.get(standby.active().unwrap_or(vm));
        let is_running = side.is_some_and(|side| side.state.is_running());
        let was_to_start = match operation.kind {
            Kind::UnplannedFailover | Kind::Undo => !is_running,
            // The operator may have shut it down for this switch, which has taken its autostart.
            Kind::PlannedFailover if !is_running && operation.has_begun(Step::StopOriginal) => true,
            Kind::PlannedFailover | Kind::Failback => {
                operation.steps.front() == Some(&operation.start())
            }
            Kind::Commit => false,
            _ => return,
        };

        if result.failure.is_empty() || result.started_unix_ms > 0 {
            standby.interrupted_ms = None;
        } else if result.stopped_unix_ms > 0 || was_to_start {
            standby.interrupted_ms = Some(now);
        }
    }

    /// A VM that was still running long after its failed switch goes off for another reason.
    pub(super) fn expire_interruption(&mut self, seen: &VmReport, now: u64) {
        let was_running = self.vms.get(&seen.vm).is_some_and(|vm| vm.state.is_running());
        if !was_running || seen.state.is_running() {
            return;
        }

        let Some((original, standby)) = self.standbys.of(&seen.vm) else { return };
        let is_expired = |since_ms: u64| now.abs_diff(since_ms) > INTERRUPTION_WATCH_MS;
        if *standby.active().unwrap_or(original) == seen.vm
            && standby.interrupted_ms.is_some_and(is_expired)
        {
            let original = original.clone();
            self.standbys.vms[&original].interrupted_ms = None;
        }
    }
}

impl Operation {
    /// `job` is that of its last step, and `why` is empty if that has succeeded.
    fn result(&self, job: Option<&Job>, why: &str, now: u64) -> StandbyResult {
        let failure = self.describe_failure(why);
        let summary = self.log.summary.as_ref().or(job.map(|job| &job.message));
        let summary = summary.filter(|_| failure.is_empty()).cloned().unwrap_or_default();

        let mut log = self.log.clone();
        log.warn(job.map_or(&[], |job| &job.warnings));

        StandbyResult {
            id: self.id.to_string(),
            operation: self.kind.into(),
            order: self.order,
            began_unix_ms: self.began_ms,
            ended_unix_ms: now,
            stopped_unix_ms: log.stopped_ms,
            // The restart of a guest that is still shutting down does nothing.
            started_unix_ms: if log.is_shutdown_pending { 0 } else { log.started_ms },
            failure,
            summary,
            job_id: job.map(|job| job.id.to_string()).unwrap_or_default(),
            warnings: log.warnings,
        }
    }

    /// The rest of a sentence that begins with "the failback failed". Empty after a success.
    fn describe_failure(&self, why: &str) -> String {
        let last_failure = match self.steps.front() {
            _ if why.is_empty() => String::new(),
            Some(step) => format!("while {}: {why}", step.describe()),
            None => format!("{WITHDRAWN}: {why}"),
        };
        let Some(first_failure) = &self.log.failure else { return last_failure };

        let side = if self.kind == Kind::PlannedFailover { "original" } else { "standby" };
        if !last_failure.is_empty() {
            format!("{first_failure}; the restart of the {side} also failed {last_failure}")
        } else if self.log.is_shutdown_pending {
            format!(
                "{first_failure}; the {side} is running, but its guest may still shut down: \
                 Outrider then raises an alarm, and you must start the VM again"
            )
        } else {
            format!("{first_failure}; the {side} runs again")
        }
    }
}

fn has_failed(job: &Job) -> bool {
    matches!(job.stage, JobStage::Ended { end: JobEnd::Failed, .. })
}
