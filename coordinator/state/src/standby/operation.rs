//! The steps of each operation on a standby. Each step is one job, and the first failure ends the operation.

use std::collections::VecDeque;

use outrider_proto::ids::{JobId, PointId, VmKey};
use outrider_proto::rpc::{StandbyOperation as Kind, StandbyPhase};
use serde::{Deserialize, Serialize};

use super::{Advance, OperationName, Standby, StandbyOptions, StandbyResult};
use crate::facts::Consistency;
use crate::jobs::{JobEnd, JobStage, Work};
use crate::{Outcome, Refusal, State, levels};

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
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Update,
    Verify,
    Resync,
    Test,
    StopOriginal,
    BackUpOriginal,
    Activate,
    StopStandby,
    BackUpStandby,
    RestoreOriginal,
    Deactivate,
    ConfirmIdle,
    StartOriginal,
    Release,
    Remove,
}

impl Step {
    pub fn describe(self) -> &'static str {
        match self {
            Self::Update | Self::Resync => "updating the standby",
            Self::Verify => "comparing the standby with its recovery point",
            Self::Test => "testing the standby",
            Self::StopOriginal => "shutting the original down",
            Self::BackUpOriginal => "backing the original up",
            Self::Activate => "starting the standby",
            Self::StopStandby => "shutting the standby down",
            Self::BackUpStandby => "backing the standby up",
            Self::RestoreOriginal => "restoring the original",
            Self::Deactivate => "unregistering the standby",
            Self::ConfirmIdle => "checking that the standby is off",
            Self::StartOriginal => "starting the original",
            Self::Release => "making the failover permanent",
            Self::Remove => "removing the standby",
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
        }
    }

    /// Whether this step has stopped a side that has to stay off.
    pub(super) fn relies_on(&self, stop: Step) -> bool {
        let has_it = matches!(
            (self.kind, stop),
            (Kind::Failback, _)
                | (Kind::PlannedFailover, Step::StopOriginal)
                | (Kind::Undo, Step::StopStandby)
        );
        has_it && !self.steps.contains(&stop) && self.steps != [Step::StartOriginal]
    }

    fn plan(&self, standby: &Standby, state: &State) -> Result<&'static [Step], Refusal> {
        use Step::{
            Activate, BackUpOriginal, BackUpStandby, Deactivate, StartOriginal, StopOriginal,
            StopStandby, Update,
        };
        let refuse = |why: &str| Err(standby.refusal(why));
        let (phase, is_forced) =
            (standby.report.phase(), self.options.force || standby.to_verify.is_some());
        let gives_way = |running: &&Self| {
            running.kind.is_routine() && !self.kind.is_routine()
                || running.is_automatic && !self.is_automatic
        };
        if let Some(running) = standby.operation.as_ref().filter(|it| !gives_way(it)) {
            return refuse(&format!(
                "is busy with its {}: wait, or cancel the job that `outrider standby show` names",
                running.kind
            ));
        }
        Ok(match (self.kind, &standby.failover) {
            (Kind::Unspecified, _) => return refuse("has no such operation"),
            (_, Some(failover)) if failover.is_permanent => {
                return refuse("has replaced the original for good: delete the original");
            }
            (Kind::Failback, Some(_)) => &[
                StopOriginal,
                BackUpOriginal,
                StopStandby,
                BackUpStandby,
                Step::RestoreOriginal,
                Deactivate,
                StartOriginal,
            ],
            (Kind::Undo, Some(_)) => &[StopStandby, BackUpStandby, Deactivate, StartOriginal],
            (Kind::Commit, Some(_)) => &[Step::Release],
            (Kind::UnplannedFailover, Some(_)) if self.point.is_none() => &[Activate],
            (Kind::UnplannedFailover, Some(_)) if state.tracks_workloads() => {
                &[StopStandby, BackUpStandby, Deactivate, Step::Verify, Update, Activate]
            }
            (_, Some(_)) => {
                return refuse(
                    "has taken the original's place: end that with `outrider standby failback`, `undo` or `commit`",
                );
            }
            (Kind::Failback | Kind::Commit, None) => {
                return refuse("is not failed over: `outrider standby undo` starts the original");
            }
            (Kind::Undo, None) => &[Step::ConfirmIdle, StartOriginal],
            (Kind::Resync, None) => &[Step::Resync],
            (Kind::Verify, None) => &[Step::Verify],
            _ if phase == StandbyPhase::Changed && !is_forced => {
                return refuse(&format!(
                    "was changed ({}): `outrider standby resync` discards that, and --force starts or removes it as it is",
                    standby.report.detail
                ));
            }
            (Kind::Remove, None) => &[Step::Remove],
            (Kind::Update, None) => &[Update],
            // The first update shows that the standby works, while the original still runs.
            (Kind::PlannedFailover, None) => {
                &[Update, StopOriginal, BackUpOriginal, Update, Activate]
            }
            (Kind::UnplannedFailover, None) if self.point.is_some() => &[Update, Activate],
            _ if phase == StandbyPhase::Empty => {
                return refuse("holds no recovery point yet: wait for its first update");
            }
            (Kind::UnplannedFailover, None) => &[Activate],
            (Kind::Test, None) => &[Step::Test],
        })
    }
}

impl State {
    pub(super) fn begin_operations(
        &mut self,
        wanted: Vec<(VmKey, Operation)>,
        now: u64,
    ) -> Outcome {
        let mut planned = Vec::new();
        for (vm, operation) in wanted {
            let Some(standby) = self.standbys.vms.get(&vm) else {
                return Refusal::UnknownVm(vm).into();
            };
            let id = operation.id;
            if standby.operation.as_ref().is_some_and(|it| it.id == id)
                || standby.results().any(|it| it.id == id.to_string())
            {
                continue;
            }
            match operation.plan(standby, self) {
                Ok(steps) => {
                    let mut steps = VecDeque::from(steps.to_vec());
                    // It has taken the place of the comparison that follows a failover.
                    if standby.to_verify.is_some()
                        && steps.iter().any(|it| {
                            matches!(it, Step::Update | Step::Activate | Step::Test | Step::Remove)
                        })
                        && !operation.options.force
                    {
                        steps.push_front(Step::Verify);
                    }
                    planned.push((vm, Operation { steps, began_ms: now, ..operation }));
                }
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
        let advanced = match by {
            Advance::Fail(why) => Err(why),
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
                    _ => Ok(()),
                }
            }
        };
        match advanced {
            Err(why) => self.end_operation(vm, &why, now),
            Ok(()) if !operation.steps.is_empty() => {
                self.standbys.vms[vm].operation = Some(operation);
            }
            Ok(()) if operation.kind == Kind::Remove => drop(self.standbys.vms.remove(vm)),
            Ok(()) => self.end_operation(vm, "", now),
        }
    }

    fn end_step(&mut self, vm: &VmKey, operation: &mut Operation, now: u64) -> Result<(), String> {
        if let Some(id) = operation.job.take() {
            let job = self.jobs.get(id).ok_or("its job is no longer known")?;
            if !matches!(job.stage, JobStage::Ended { end: JobEnd::Completed, .. }) {
                return Err(format!("{} (job {id})", job.message));
            }
            if let Some(point) = job.committed {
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
            && matches!(operation.steps.front(), Some(Step::RestoreOriginal | Step::Release))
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
            (Some(Step::RestoreOriginal), Some(it)) => it.is_restored = true,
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
        // The restore of a failback says how it has adapted the original.
        let is_failback =
            operation.kind == Kind::Failback && self.members.level >= levels::FAILBACK_WARNINGS;
        let restore = self.jobs.iter().take_while(|_| is_failback).filter(|it| {
            matches!(&it.work, Work::Restore(restore) if Some(restore.point) == operation.point)
                && it.vm == *vm
                && Some(it.id) != operation.job
        });
        let warnings = restore
            .flat_map(|it| &it.warnings)
            .chain(job.iter().flat_map(|it| &it.warnings))
            .cloned()
            .collect();
        let result = Some(StandbyResult {
            id: operation.id.to_string(),
            operation: operation.kind.into(),
            order: operation.order,
            began_unix_ms: operation.began_ms,
            ended_unix_ms: now,
            failure: step
                .map(|step| format!("while {}: {failure}", step.describe()))
                .unwrap_or_default(),
            summary: job
                .filter(|_| failure.is_empty())
                .map(|it| it.message.clone())
                .unwrap_or_default(),
            job_id: job.map(|it| it.id.to_string()).unwrap_or_default(),
            warnings,
        });
        match operation.kind {
            Kind::Test => standby.last_test = result,
            kind if kind.is_routine() => (standby.last_update, standby.to_verify) = (result, None),
            _ => standby.last_operation = result,
        }
        if let Some(job) = operation.job {
            self.cancel(job, "the end of its operation", now);
        }
    }
}
