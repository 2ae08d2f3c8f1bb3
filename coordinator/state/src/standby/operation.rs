//! Carries an operation on a standby through its steps. Each step is one job.

use std::collections::VecDeque;

use outrider_proto::ids::{JobId, PointId, VmKey};
use outrider_proto::rpc::StandbyOperation as Kind;
use serde::{Deserialize, Serialize};

use super::{Advance, OperationName, StandbyOptions, StandbyResult, Step};
use crate::access::audit::{AuditEntry, LEADER};
use crate::facts::Consistency;
use crate::jobs::{JobEnd, JobStage, Work};
use crate::{Outcome, Refusal, State};

/// How the failure of a withdrawn operation begins.
pub const WITHDRAWN: &str = "before any shutdown";
/// In the audit log, the end of an operation that has failed without a failed job.
const ABORTED: &str = "aborted";
const STANDBY_OF: &str = "standby of ";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Operation {
    /// Shared by those that began together.
    pub id: JobId,
    #[serde(with = "OperationName")]
    pub kind: Kind,
    /// The leader has begun it, and not an operator.
    pub is_automatic: bool,
    pub options: StandbyOptions,
    /// Its VM starts after those with lower numbers, and after a pause of `delay_ms`.
    pub order: u32,
    pub delay_ms: u64,
    /// The point that the next step reads: the chosen one, or that of the last backup step.
    pub point: Option<PointId>,
    /// The point of the backup step before that one.
    pub earlier_point: Option<PointId>,
    /// What is left, beginning with the current step.
    pub steps: VecDeque<Step>,
    pub job: Option<JobId>,
    pub began_ms: u64,
    /// Whether others have begun together with it.
    #[serde(default)]
    pub is_shared: bool,
    /// It is withdrawn if one of these fails before any VM has been shut down.
    #[serde(default)]
    pub needs_all: bool,
    #[serde(default)]
    pub log: OperationLog,
}

/// What the steps so far leave for the result.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OperationLog {
    pub warnings: Vec<String>,
    /// When the shutdown of a running side began, or 0.
    pub stopped_ms: u64,
    /// When a side had started, or 0, and what was seen.
    pub started_ms: u64,
    pub summary: Option<String>,
    /// Why it has failed. The steps that are left start the stopped side again.
    pub failure: Option<String>,
}

impl OperationLog {
    fn warn(&mut self, warnings: &[String]) {
        for warning in warnings {
            if !self.warnings.contains(warning) {
                self.warnings.push(warning.clone());
            }
        }
    }
}

impl Operation {
    /// It gets its steps when it begins.
    pub fn new(id: JobId, kind: Kind, point: Option<PointId>) -> Self {
        Self {
            id,
            kind,
            point,
            options: StandbyOptions::default(),
            is_automatic: false,
            order: u32::MAX,
            delay_ms: 0,
            earlier_point: None,
            steps: VecDeque::new(),
            job: None,
            began_ms: 0,
            is_shared: false,
            needs_all: false,
            log: OperationLog::default(),
        }
    }
}

impl AuditEntry {
    /// The kind, the VM and the reason of a switch whose failure only this entry records.
    pub fn aborted_switch(&self) -> Option<(Kind, &str, &str)> {
        let kind = Kind::named(&self.action.strip_suffix(ABORTED)?.trim_end().replace(' ', "_"))?;
        let (name, why) = self.object.strip_prefix(STANDBY_OF)?.split_once(": ")?;
        (!kind.is_routine()).then_some((kind, name, why))
    }
}

impl State {
    pub(super) fn begin_operations(
        &mut self,
        wanted: Vec<(VmKey, Operation)>,
        now: u64,
    ) -> Outcome {
        let (mut planned, is_shared) = (Vec::new(), wanted.len() > 1 && self.has_switch_plans());
        for (vm, mut operation) in wanted {
            operation.is_shared = is_shared;
            let Some(standby) = self.standbys.vms.get(&vm) else {
                return Refusal::UnknownVm(vm).into();
            };
            let id = operation.id;
            if standby.operation.as_ref().is_some_and(|it| it.id == id)
                || standby.results().any(|it| it.id == id.to_string())
            {
                continue;
            }
            match operation.plan(&vm, self) {
                Ok(steps) => planned.push((vm, Operation { steps, began_ms: now, ..operation })),
                Err(refusal) => return refusal.into(),
            }
        }
        for (vm, mut operation) in planned {
            match self.standbys.vms[&vm].operation.take() {
                // It may have run for hours.
                Some(running)
                    if running.kind == Kind::Update
                        && matches!(
                            operation.kind,
                            Kind::Update | Kind::Verify | Kind::Test | Kind::PlannedFailover
                        ) =>
                {
                    operation.job = running.job;
                    operation.steps = running.steps.into_iter().chain(operation.steps).collect();
                }
                Some(Operation { job: Some(job), .. }) => {
                    drop(self.cancel(job, &format!("the {}", operation.kind), now));
                }
                _ => {}
            }
            self.standbys.vms[&vm].operation = Some(operation);
        }
        Outcome::Done
    }

    pub(super) fn advance_operation(&mut self, vm: &VmKey, by: Advance, now: u64) {
        let Some(mut operation) = self.standbys.vms[vm].operation.clone() else { return };
        let rebuilt = operation.job.filter(|_| operation.steps.front() == Some(&Step::Rebuild));
        let rebuilt = rebuilt.and_then(|id| self.jobs.get(id)?.restored_vm.clone());
        let advanced = match by {
            Advance::Fail(why) => Err(why),
            Advance::Withdraw(why) => {
                operation.steps.clear();
                self.standbys.vms[vm].operation = Some(operation);
                return self.end_operation(vm, &why, now);
            }
            Advance::EndStep => self.end_step(vm, &mut operation, now),
            Advance::StartJob(_) if operation.job.is_some() => return,
            Advance::StartJob(job) => {
                operation.job = Some(job.id);
                // A scheduled backup may wait for hours.
                let waiting = self
                    .jobs
                    .active(&job.vm)
                    .filter(|it| job.work.occupies_vm() && it.lease().is_none());
                if let Some(waiting) = waiting.map(|it| it.id) {
                    self.cancel(waiting, &format!("the {}", operation.kind), now);
                }
                match self.create_job(*job, now) {
                    Outcome::Refused(Refusal::Busy { .. }) => return,
                    Outcome::Refused(refusal) => Err(refusal.to_string()),
                    _ => {
                        self.begin_step(vm, &mut operation, now);
                        Ok(())
                    }
                }
            }
        };
        match advanced {
            Err(why) => self.fail_step(vm, &why, now),
            Ok(()) if !operation.steps.is_empty() => {
                self.standbys.vms[vm].operation = Some(operation);
                if rebuilt.is_some() {
                    self.standbys.vms[vm].lost_original = Some(vm.clone());
                }
                if let Some(rebuilt) = rebuilt.filter(|it| it != vm) {
                    self.replace_original(vm, &rebuilt, now);
                }
            }
            Ok(()) if operation.kind == Kind::Remove => {
                let name = self.standbys.vms.remove(vm).map(|it| it.name).unwrap_or_default();
                self.audit_outcome("removal completed", &format!("{STANDBY_OF}{name}"), "", now);
            }
            Ok(()) => {
                if let Some(last) = &mut self.standbys.vms[vm].operation {
                    last.log = operation.log;
                }
                self.end_operation(vm, "", now);
            }
        }
    }

    fn begin_step(&mut self, vm: &VmKey, operation: &mut Operation, now: u64) {
        let Some(&step) = operation.steps.front().filter(|_| self.has_switch_plans()) else {
            return;
        };
        let standby = &mut self.standbys.vms[vm];
        let side = self.vms.get(standby.active().unwrap_or(vm));
        if step == operation.shutdown() && side.is_some_and(|it| it.state == "running") {
            operation.log.stopped_ms = now;
        }
        if matches!(step, Step::WriteAhead | Step::Revert) {
            standby.has_run_overwritten = false;
            standby.overwritten = standby.overwritten.or(operation.point);
            self.workloads.revision += 1;
            // Change tracking does not see these writes.
            if let Some(original) = self.vms.get_mut(vm) {
                original.incarnation = original.incarnation.next();
            }
        }
    }

    /// Ends the operation, but first starts the side that it has stopped, where that is safe.
    fn fail_step(&mut self, vm: &VmKey, why: &str, now: u64) {
        let standby = &self.standbys.vms[vm];
        let Some(mut operation) = standby.operation.clone() else { return };
        let job = operation.job.and_then(|id| self.jobs.get(id));
        let steps = operation.fallback(standby, job).filter(|_| self.plans_switches(vm, standby));
        let Some(steps) = steps else { return self.end_operation(vm, why, now) };
        operation.log.warn(job.map_or(&[], |it| &it.warnings));
        operation.log.failure = Some(format!("while {}: {why}", operation.steps[0].describe()));
        operation.steps = steps.iter().copied().collect();
        (operation.order, operation.options.boot_check) = (0, None);
        let object = format!("restart of {} after its failed {}", standby.name, operation.kind);
        self.audit_event(LEADER, "operate standby", object, now);
        if let Some(job) = operation.job.take() {
            self.cancel(job, "the failure of its step", now);
        }
        let standby = &mut self.standbys.vms[vm];
        if let (Step::Deactivate, Some(failover)) = (steps[0], &mut standby.failover) {
            failover.last_point = operation.point;
        }
        standby.operation = Some(operation);
    }

    fn end_step(&mut self, vm: &VmKey, operation: &mut Operation, now: u64) -> Result<(), String> {
        if let Some((id, &step)) = operation.job.take().zip(operation.steps.front()) {
            let job = self.jobs.get(id).ok_or("its job is no longer known")?;
            let failure = format!("{} (job {id})", job.message);
            match job.stage {
                JobStage::Ended { end: JobEnd::Completed, .. } => {}
                JobStage::Ended { end: JobEnd::Failed, .. } if step == Step::BackUpAhead => {
                    operation
                        .log
                        .warn(&[format!("the backup before the shutdown failed: {failure}")]);
                }
                // It was running before this operation, whose own backup may remove the cause.
                JobStage::Ended { end: JobEnd::Failed, .. }
                    if step == Step::Update && operation.steps.contains(&Step::BackUpAhead) => {}
                _ => return Err(failure),
            }
            if self.has_switch_plans() {
                operation.log.warn(&job.warnings);
                if matches!(step, Step::Test | Step::Activate | Step::StartOriginal) {
                    operation.log.started_ms = now;
                    operation.log.summary = Some(job.message.clone());
                }
            }
            if let (Step::Rebuild, Work::Restore(restore)) = (step, &job.work) {
                // An undo needs the last data of the lost one.
                let standby = &self.standbys.vms[vm];
                let own = self.latest(vm).filter(|it| it.origin() == vm);
                let own = own.or(self.standby_point(standby)).map_or(restore.point, |it| it.id);
                self.standbys.vms[vm].overwritten = Some(own);
            }
            if let Some(point) = job.committed.filter(|_| step != Step::BackUpAhead) {
                if self.points.get(&point).is_none_or(|it| it.consistency != Consistency::Off) {
                    return Err(
                        "the VM was not off during its last backup, or that was deleted".into()
                    );
                }
                operation.earlier_point = operation.point.replace(point);
            }
        }
        if matches!(operation.steps.front(), Some(Step::Verify | Step::Resync | Step::Activate)) {
            self.standbys.vms[vm].to_verify = None;
        }
        if self.tracks_workloads()
            && matches!(
                operation.steps.front(),
                Some(Step::RestoreOriginal | Step::WriteBack | Step::Revert | Step::Release)
            )
        {
            self.workloads.revision += 1;
        }
        match (operation.steps.pop_front(), &mut self.standbys.vms[vm].failover) {
            // It starts again from the chosen point. If that is its own, its history goes on.
            (Some(Step::BackUpStandby), Some(it)) if operation.kind == Kind::UnplannedFailover => {
                let chosen = operation.earlier_point.take();
                it.last_point = chosen.and_then(|chosen| operation.point.replace(chosen));
                let chosen = operation.point.and_then(|id| self.points.get(&id));
                it.is_restored = chosen.is_some_and(|point| *point.origin() == it.active);
            }
            (Some(Step::BackUpStandby), Some(it)) => {
                (it.last_point, it.is_restored) = (operation.point, false);
            }
            (Some(Step::RestoreOriginal | Step::WriteBack), Some(it)) => it.is_restored = true,
            (Some(Step::Revert), _) => self.standbys.vms[vm].overwritten = None,
            (Some(Step::Fence), Some(it)) => it.is_fenced = true,
            (Some(Step::Fence), None) if operation.kind == Kind::Fencing => {
                self.standbys.vms[vm].lost_original = None;
            }
            (Some(Step::Announce), Some(it)) => it.is_unannounced = false,
            (Some(Step::Release), Some(it)) => it.is_permanent = true,
            // Its host has left the fabric, or has lost its record.
            (Some(Step::Deactivate), Some(_)) => self.end_failover(vm, now),
            _ => {}
        }
        Ok(())
    }

    /// `failure` is empty after a success.
    pub(super) fn end_operation(&mut self, vm: &VmKey, failure: &str, now: u64) {
        let Some(standby) = self.standbys.vms.get_mut(vm) else { return };
        let Some(operation) = standby.operation.take() else { return };
        let job = operation.job.and_then(|id| self.jobs.get(id));
        let step = operation.steps.front().filter(|_| !failure.is_empty());
        let failed = (!failure.is_empty()).then(|| match step {
            Some(step) => format!("while {}: {failure}", step.describe()),
            None => format!("{WITHDRAWN}: {failure}"),
        });
        let mut log = operation.log;
        log.warn(job.map_or(&[], |it| &it.warnings));
        let has_failed_job = log.failure.is_some()
            || job
                .is_some_and(|it| matches!(it.stage, JobStage::Ended { end: JobEnd::Failed, .. }));
        let side = if operation.kind == Kind::PlannedFailover { "original" } else { "standby" };
        let (failure, summary) = match (log.failure, failed) {
            (None, None) => (String::new(), log.summary.or(job.map(|it| it.message.clone()))),
            (None, Some(only)) => (only, None),
            (Some(first), None) => (format!("{first}; the {side} runs again"), None),
            (Some(first), Some(then)) => {
                (format!("{first}; the restart of the {side} failed {then}"), None)
            }
        };
        let end = match (failure.is_empty(), has_failed_job) {
            (true, _) => "completed",
            (false, true) => "failed",
            (false, false) => ABORTED,
        };
        let (object, why) = (format!("{STANDBY_OF}{}", standby.name), failure.clone());
        let result = Some(StandbyResult {
            id: operation.id.to_string(),
            operation: operation.kind.into(),
            order: operation.order,
            began_unix_ms: operation.began_ms,
            ended_unix_ms: now,
            stopped_unix_ms: log.stopped_ms,
            started_unix_ms: log.started_ms,
            failure,
            summary: summary.unwrap_or_default(),
            job_id: job.map(|it| it.id.to_string()).unwrap_or_default(),
            warnings: log.warnings,
        });
        match operation.kind {
            Kind::Test => standby.last_test = result,
            Kind::Fencing if step.is_none() => {
                standby.last_update.take_if(|it| it.operation() == Kind::Fencing);
            }
            kind if kind.is_routine() => (standby.last_update, standby.to_verify) = (result, None),
            _ => standby.last_operation = result,
        }
        if !operation.is_automatic {
            self.audit_outcome(&format!("{} {end}", operation.kind), &object, &why, now);
        }
        if let Some(job) = operation.job {
            self.cancel(job, "the end of its operation", now);
        }
    }
}
