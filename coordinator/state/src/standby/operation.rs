//! Carries an operation on a standby through its steps. Each step is one job.

use std::collections::{BTreeSet, VecDeque};

use outrider_proto::ids::{JobId, PointId, VmKey};
use outrider_proto::rpc::StandbyOperation as Kind;
use serde::{Deserialize, Serialize};

use super::outcome::STANDBY_OF;
use super::{Advance, Facts, Occasion, OperationName, Standby, StandbyOptions, Step};
use crate::facts::Consistency;
use crate::jobs::{JobEnd, JobStage, Work};
use crate::offsite::PointVerdict;
use crate::points::Point;
use crate::replay::OldRule;
use crate::{Outcome, Refusal, State};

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
    /// In the command that begins it: the facts for which the leader has chosen its steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned_for: Option<Facts>,
    pub job: Option<JobId>,
    pub began_ms: u64,
    /// Whether others have begun together with it.
    #[serde(default)]
    pub is_shared: bool,
    /// If one of these fails, it is withdrawn, or its VM returns from its new side.
    #[serde(default)]
    pub needs_all: bool,
    /// `None` until it begins, and in the records of 0.5 and before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub occasion: Option<Occasion>,
    /// The id of a switch that cannot end without a lost host, and gives way to this failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<JobId>,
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
    /// Whether it has failed only because another VM of its group cannot switch.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_withdrawn: bool,
    /// The jobs of a switch so far. Each of them can be named to cancel it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<JobId>,
    /// Whether it has failed during the shutdown, so that the guest may still turn itself off.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_shutdown_pending: bool,
    /// The slots of the disks that were copied before the shutdown. The last backup needs them all.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub planned_disks: BTreeSet<String>,
    /// When the standby was unregistered on the host that it had moved to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unregistered_ms: Option<u64>,
}

impl OperationLog {
    pub(super) fn warn(&mut self, warnings: &[String]) {
        for warning in warnings {
            if !self.warnings.contains(warning) {
                self.warnings.push(warning.clone());
            }
        }
    }

    /// Refuses a last backup from which the other side would start with lost or outdated data.
    fn check_planned_disks(&self, point: &Point) -> Result<(), String> {
        let is_missing = |slot: &&String| point.disks.iter().all(|disk| disk.slot != **slot);
        let Some(slot) = self.planned_disks.iter().find(is_missing) else { return Ok(()) };

        Err(format!(
            "disk {slot} was detached or became unreadable during the switch, so its last changes \
             are in no backup: attach it to the VM permanently, and try again"
        ))
    }
}

impl Operation {
    /// It gets its steps from [`super::StandbyChange::begin`].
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
            planned_for: None,
            job: None,
            began_ms: 0,
            is_shared: false,
            needs_all: false,
            occasion: None,
            replaces: None,
            log: OperationLog::default(),
        }
    }
}

impl Standby {
    /// Whether this operation has begun before, so that its command is a repetition.
    pub(crate) fn has_had(&self, id: JobId) -> bool {
        self.operation.as_ref().is_some_and(|running| running.id == id)
            || self.results().any(|result| result.id == id.to_string())
    }
}

impl State {
    pub(super) fn begin_operations(
        &mut self,
        wanted: Vec<(VmKey, Operation)>,
        now: u64,
    ) -> Outcome {
        let mut planned = Vec::new();
        for (vm, mut operation) in wanted {
            let Some(standby) = self.standbys.vms.get(&vm) else {
                return Refusal::UnknownVm(vm).into();
            };
            if standby.has_had(operation.id) {
                continue;
            }
            if let Err(refusal) = operation.check(standby, self) {
                return refusal.into();
            }
            if operation.planned_for.take() != Facts::new(&operation, &vm, self) {
                let why = "has changed while this operation was being planned: try again";
                return standby.refusal(why).into();
            }

            let occasion = Some(Occasion::Request);
            planned.push((vm, Operation { began_ms: now, occasion, ..operation }));
        }

        for (vm, operation) in planned {
            self.replace_operation(&vm, operation, now);
        }
        Outcome::Done
    }

    /// Begins a planned operation, in place of the one that gives way to it.
    pub(super) fn replace_operation(&mut self, vm: &VmKey, mut operation: Operation, now: u64) {
        let running = self.standbys.vms[vm].operation.as_mut();
        if let Some(switch) = running.filter(|running| Some(running.id) == operation.replaces) {
            // The VMs that have already moved cannot return to a lost site.
            switch.needs_all = false;
            let why = "it needs a host that is not connected, so an unplanned failover has \
                       replaced it";
            self.end_operation(vm, why, now);
        }

        match self.standbys.vms[vm].operation.take() {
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
        self.standbys.vms[vm].operation = Some(operation);
    }

    pub(super) fn advance_operation(&mut self, vm: &VmKey, by: Advance, now: u64) {
        let Some(mut operation) = self.standbys.vms[vm].operation.clone() else { return };
        let rebuilt = operation.job.filter(|_| operation.steps.front() == Some(&Step::Rebuild));
        let rebuilt = rebuilt.and_then(|id| self.jobs.get(id)?.restored_vm.clone());
        let advanced = match by {
            Advance::Fail(why) => Err(why),
            Advance::Withdraw(why) => return self.withdraw_operation(vm, &why, now),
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
        let Some(&step) = operation.steps.front() else { return };
        self.prepare_last_backup(vm, operation, step);
        if !operation.kind.is_routine() {
            operation.log.jobs.extend(operation.job);
        }

        // A VM that is paused or saved goes down only by force.
        let is_forced = operation.options.turn_off;
        let standby = &mut self.standbys.vms[vm];
        let side = self.vms.get(standby.active().unwrap_or(vm));
        let goes_down =
            side.is_some_and(|side| side.state.is_running() || is_forced && !side.state.is_off());
        if step == operation.shutdown() && goes_down {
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

    /// Before the shutdown, notes the disks that the other side gets. The last backup is urgent.
    fn prepare_last_backup(&mut self, vm: &VmKey, operation: &mut Operation, step: Step) {
        if let Some(job) = operation.job.filter(|_| step.is_last_backup()) {
            self.jobs.make_urgent(job);
        }

        let is_copying_ahead = operation.kind.is_planned()
            && !operation.steps.contains(&Step::BackUpAhead)
            && operation.steps.contains(&operation.shutdown());
        let side = self.standbys.vms[vm].active().unwrap_or(vm);
        if is_copying_ahead
            && let Some(point) = self.latest(side).filter(|point| point.origin() == side)
        {
            operation.log.planned_disks.extend(point.disks.iter().map(|disk| disk.slot.clone()));
        }
    }

    /// Marks a backup of an original that an interrupted failback has written to.
    fn mark_overwritten_original(&mut self, vm: &VmKey, point: PointId) {
        let Some(earlier) = self.standbys.vms[vm].overwritten else { return };

        let suspicion = format!(
            "an interrupted failback had overwritten a part of these disks, so they may mix the \
             data of both sides; recovery point {earlier} has the original's earlier data"
        );
        self.suspect(point, PointVerdict { suspicion, ..PointVerdict::default() });
    }

    fn end_step(&mut self, vm: &VmKey, operation: &mut Operation, now: u64) -> Result<(), String> {
        if let Some((id, &step)) = operation.job.take().zip(operation.steps.front()) {
            let job =
                self.jobs.get(id).ok_or("the coordinators no longer know the job of this step")?;
            let failure = format!("{} (job {id})", job.message);
            match job.stage {
                JobStage::Ended { end: JobEnd::Completed, .. } => {}
                JobStage::Ended { end: JobEnd::Failed, .. } if step == Step::BackUpAhead => {
                    operation.log.warn(&[format!(
                        "the backup before the shutdown failed, which lengthens the downtime: \
                         {failure}"
                    )]);
                }
                // It was running before this operation, whose own backup may remove the cause.
                JobStage::Ended { end: JobEnd::Failed, .. }
                    if step == Step::Update && operation.steps.contains(&Step::BackUpAhead) => {}
                _ => return Err(failure),
            }
            if !self.replays(OldRule::StepsLeaveNoLog) {
                operation.log.warn(&job.warnings);
                if matches!(step, Step::Test | Step::Activate | Step::StartOriginal) {
                    operation.log.started_ms = now;
                    operation.log.summary = Some(job.message.clone());
                }
            }
            if step == Step::Unregister {
                operation.log.unregistered_ms = Some(now);
            }
            // A standby that a failback had to shut down was started by hand.
            let has_run = step == Step::WriteBack && operation.log.stopped_ms > 0;
            if has_run || matches!(step, Step::Test | Step::Activate) {
                self.standbys.vms[vm].start_failure = None;
            }
            // A host that fails over alone reports the failover even if the VM has not started.
            if step == Step::Announce {
                let standby = &mut self.standbys.vms[vm];
                let side = standby.active().and_then(|active| self.vms.get(active));
                if side.is_none_or(|side| side.state.is_off() || side.gone_since_ms.is_some()) {
                    standby.interrupted_ms = Some(now);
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
                let last_point = self.points.get(&point);
                let Some(last_point) = last_point.filter(|it| it.consistency == Consistency::Off)
                else {
                    return Err(
                        "the VM was not off during its last backup, or that recovery point \
                         was deleted: try again, and leave the VM off"
                            .into(),
                    );
                };
                // A failback first backs up the original, which need not have the standby's disks.
                if !operation.steps.contains(&operation.shutdown()) {
                    operation.log.check_planned_disks(last_point)?;
                }
                operation.earlier_point = operation.point.replace(point);
                if step == Step::BackUpOriginal {
                    self.mark_overwritten_original(vm, point);
                }
            }
        }
        if matches!(operation.steps.front(), Some(Step::Verify | Step::Resync | Step::Activate)) {
            self.standbys.vms[vm].to_verify = None;
        }
        if matches!(
            operation.steps.front(),
            Some(Step::RestoreOriginal | Step::WriteBack | Step::Revert | Step::Release)
        ) {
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
}
