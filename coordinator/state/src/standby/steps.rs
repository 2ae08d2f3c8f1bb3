//! The steps of each operation on a standby, and those that start the old side again if it fails.

use std::collections::VecDeque;

use outrider_proto::error_code::NOT_BOOTED;
use outrider_proto::ids::VmKey;
use outrider_proto::rpc::{StandbyOperation as Kind, StandbyPhase};
use serde::{Deserialize, Serialize};

use self::Step::{
    Activate, BackUpAhead, BackUpOriginal, BackUpStandby, CheckOriginal, CheckStandby, ConfirmIdle,
    ConfirmOff, Deactivate, Fence, StartOriginal, StopOriginal, StopStandby, Update, WriteAhead,
    WriteBack,
};
use super::{Operation, Standby};
use crate::jobs::Job;
use crate::{Refusal, State};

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
    CheckOriginal,
    CheckStandby,
    /// Of the side that runs. It only shortens the downtime, so it may fail.
    BackUpAhead,
    ConfirmOff,
    Fence,
    Rebuild,
    WriteAhead,
    WriteBack,
    /// Takes back what a failback has written to the original.
    Revert,
    EndTest,
    Announce,
    /// Of a standby that has moved to another host since it took over.
    Unregister,
}

impl Step {
    pub fn describe(self) -> &'static str {
        match self {
            Self::Update | Self::Resync => "updating the standby",
            Self::Verify => "comparing the standby with its recovery point",
            Self::Test => "testing the standby",
            Self::StopOriginal => "shutting the original down",
            Self::BackUpOriginal => "taking the last backup of the original",
            Self::Activate => "starting the standby",
            Self::StopStandby => "shutting the standby down",
            Self::BackUpStandby => "taking the last backup of the standby",
            Self::RestoreOriginal => "restoring the original",
            Self::Deactivate => "ending the failover on the standby's host",
            Self::ConfirmIdle => "checking that the standby is off",
            Self::StartOriginal => "starting the original",
            Self::Release => "making the failover permanent",
            Self::Remove => "removing the standby",
            Self::CheckOriginal => "checking the original",
            Self::CheckStandby => "checking the standby",
            Self::BackUpAhead => "backing up the VM while it is still running",
            Self::ConfirmOff => "checking that the original is off",
            Self::Fence => "turning off the original's automatic start",
            Self::Rebuild => "rebuilding the original",
            Self::WriteAhead => "copying most of the standby's changes to the original",
            Self::WriteBack => "copying the last changes to the original",
            Self::Revert => "restoring the original's data from before the failback",
            Self::EndTest => "ending the test",
            Self::Announce => "recording the failover",
            Self::Unregister => "unregistering the standby on the host that it has moved to",
        }
    }

    /// Whether it backs up a side that is off.
    pub fn is_last_backup(self) -> bool {
        matches!(self, BackUpOriginal | BackUpStandby)
    }
}

impl Operation {
    /// Whether this step has stopped a side that has to stay off.
    pub(super) fn relies_on(&self, stop: Step) -> bool {
        let has_it = matches!(
            (self.kind, stop),
            (Kind::Failback, _) | (Kind::PlannedFailover, StopOriginal) | (Kind::Undo, StopStandby)
        );
        has_it
            && self.log.failure.is_none()
            && !self.steps.contains(&stop)
            && self.steps != [StartOriginal]
    }

    /// The step with which the downtime begins.
    pub fn shutdown(&self) -> Step {
        if self.kind == Kind::PlannedFailover { StopOriginal } else { StopStandby }
    }

    /// The step with which the downtime ends.
    pub fn start(&self) -> Step {
        if matches!(self.kind, Kind::Failback | Kind::Undo) { StartOriginal } else { Activate }
    }

    /// Whether this step has begun, or is over.
    pub fn has_begun(&self, step: Step) -> bool {
        let mut waiting_steps = self.steps.iter().skip(usize::from(self.job.is_some()));
        waiting_steps.all(|waiting| *waiting != step)
    }

    /// Whether it has steps left before its shutdown.
    pub fn is_preparing(&self) -> bool {
        self.steps.iter().skip(1).any(|step| *step == self.shutdown())
    }

    /// Whether it has asked a running side to shut down, and has not started one since.
    pub fn is_in_downtime(&self) -> bool {
        self.log.stopped_ms > 0 && self.log.started_ms == 0
    }

    /// The steps that start the stopped side again after the current one has failed. If that one
    /// may have started the other side, they first prove that it is off.
    pub(super) fn fallback(
        &self,
        state: &State,
        standby: &Standby,
        job: Option<&Job>,
    ) -> Option<&'static [Step]> {
        let has_run = job.is_some_and(|it| it.error_code == NOT_BOOTED.code);
        if self.log.stopped_ms == 0 || self.log.failure.is_some() || has_run {
            return None;
        }
        Some(match (self.kind, self.steps.front()?, &standby.failover) {
            (Kind::PlannedFailover, Activate, Some(_)) => &[Deactivate, StartOriginal],
            (Kind::PlannedFailover, Activate, None) => &[ConfirmIdle, StartOriginal],
            (Kind::PlannedFailover, _, None) => &[StartOriginal],
            (Kind::Failback | Kind::Undo, _, Some(_)) => &[Activate],
            (Kind::UnplannedFailover, BackUpStandby, Some(_)) => &[Activate],
            // A change to another point has stopped the standby, which must not stay off without
            // its failover: the original would count as production again.
            (Kind::UnplannedFailover, Deactivate, Some(_))
            | (Kind::UnplannedFailover, Update, None)
                if state.has_safe_switches() =>
            {
                &[Activate]
            }
            (Kind::UnplannedFailover, Deactivate | Step::Verify, None)
                if state.has_safe_switches() =>
            {
                &[Step::Verify, Activate]
            }
            (Kind::Failback, StartOriginal, None) => &[ConfirmOff, Step::Verify, Activate],
            (Kind::Undo, StartOriginal, None) if state.has_safe_switches() => {
                &[ConfirmOff, Step::Verify, Activate]
            }
            _ => return None,
        })
    }

    /// Its steps, or why the standby of `vm` cannot begin it now.
    pub fn plan(&self, vm: &VmKey, state: &State) -> Result<VecDeque<Step>, Refusal> {
        let standby = state.standbys.vms.get(vm).ok_or_else(|| Refusal::UnknownVm(vm.clone()))?;
        let rebuilds = self.kind == Kind::Failback && !self.options.to_host.is_empty();
        let is_current = state.plans_switches(vm, standby) || rebuilds;
        let main = self.main_steps(standby, state, is_current)?;
        let uses_disks = |it: &Step| matches!(it, Update | Activate | Step::Test | Step::Remove);
        let before: &[Step] = match self.kind {
            Kind::Failback if rebuilds => &[CheckStandby, BackUpAhead, Step::Rebuild, Fence],
            Kind::Failback if is_current => &[CheckStandby],
            Kind::Undo if standby.is_torn() => &[CheckOriginal, Step::Revert],
            // The second backup keeps the first from being the VM's latest point.
            Kind::Undo if standby.overwritten.is_some() => {
                &[CheckOriginal, StopOriginal, BackUpOriginal, Step::Revert, BackUpOriginal]
            }
            // Another choice of point has left the standby's data as the original's latest.
            Kind::Undo
                if is_current
                    && standby.failover.is_some()
                    && (state.latest(vm).is_some_and(|it| it.origin() != vm)
                        || state
                            .standby_point(standby)
                            .is_some_and(|point| state.is_foreign_to_original(vm, point))) =>
            {
                &[CheckOriginal, StopOriginal, BackUpOriginal]
            }
            Kind::Undo if is_current && standby.failover.is_some() => &[CheckOriginal],
            // No update is possible before the comparison that follows a failover.
            Kind::UnplannedFailover
                if self.options.force
                    && is_current
                    && state.has_safe_switches()
                    && standby.to_verify.is_some()
                    && self.point.is_some() =>
            {
                &[ConfirmOff, Step::Verify]
            }
            Kind::UnplannedFailover if self.options.force && is_current => &[ConfirmOff],
            Kind::UnplannedFailover if is_current && main.contains(&StopStandby) => &[CheckStandby],
            _ if self.options.force => &[],
            // It has taken the place of the comparison that follows a failover.
            _ if standby.to_verify.is_some() && main.iter().any(uses_disks) => &[Step::Verify],
            _ => &[],
        };
        let is_saved = self.kind == Kind::Failback && (rebuilds || standby.is_torn());
        let is_lost = self.kind == Kind::Failback && is_current && state.is_standby_lost(standby);
        let skipped = [CheckStandby, BackUpAhead, StopStandby, BackUpStandby];
        let steps =
            before.iter().chain(main).copied().filter(|it| !(is_lost && skipped.contains(it)));
        let mut steps: VecDeque<Step> =
            steps.filter(|step| !(is_saved && *step == BackUpOriginal)).collect();

        if state.has_safe_switches()
            && state.moved_standby_host(standby).is_some()
            && let Some(position) = steps.iter().position(|step| *step == Deactivate)
        {
            steps.insert(position, Step::Unregister);
        }
        if self.kind == Kind::PlannedFailover && is_current && state.has_safe_switches() {
            add_comparison(&mut steps, state.point_on_standby(standby).is_some());
        }
        Ok(steps)
    }

    fn main_steps(
        &self,
        standby: &Standby,
        state: &State,
        is_current: bool,
    ) -> Result<&'static [Step], Refusal> {
        let refuse = |why: &str| Err(standby.refusal(why));
        let (phase, is_forced) =
            (standby.report.phase(), self.options.force || standby.to_verify.is_some());
        let gives_way = |running: &&Self| {
            running.kind.is_routine() && !self.kind.is_routine()
                || running.is_automatic && !self.is_automatic
        };
        if let Some(running) = standby.operation.as_ref().filter(|it| !gives_way(it)) {
            return refuse(&format!(
                "is busy with its {}: wait for that to end, or cancel the job that \
                 `outrider standby show` names",
                running.kind
            ));
        }
        Ok(match (self.kind, &standby.failover) {
            (Kind::Unspecified, _) => {
                return refuse("cannot do that: the coordinators do not know this operation");
            }
            (Kind::Fencing, Some(failover)) if failover.is_unannounced => &[Step::Announce],
            (Kind::Fencing, Some(_)) => &[Fence],
            (Kind::Fencing, None) if standby.lost_original.is_some() => &[Fence],
            (_, Some(failover)) if failover.is_permanent => {
                return refuse(
                    "is an ordinary VM since its failover was committed: delete the original",
                );
            }
            (Kind::Failback, Some(_)) if is_current => &[
                BackUpAhead,
                CheckOriginal,
                StopOriginal,
                BackUpOriginal,
                WriteAhead,
                StopStandby,
                BackUpStandby,
                WriteBack,
                Deactivate,
                StartOriginal,
            ],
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
                    "has taken the original's place: first end the failover with \
                     `outrider standby failback`, `undo` or `commit`",
                );
            }
            (Kind::Failback | Kind::Commit | Kind::Fencing, None) => {
                return refuse(
                    "is not failed over; if the original is off, `outrider standby undo` starts it",
                );
            }
            (Kind::Undo, None) => &[ConfirmIdle, StartOriginal],
            (Kind::Resync, None) => &[Step::Resync],
            (Kind::Verify, None) => &[Step::Verify],
            _ if phase == StandbyPhase::Changed && !is_forced => {
                return refuse(&format!(
                    "was changed ({}): discard the changes with `outrider standby resync`, or add \
                     --force to `failover --unplanned` or `remove`",
                    standby.report.detail
                ));
            }
            (Kind::Remove, None) => &[Step::Remove],
            (Kind::Update, None) => &[Update],
            // The first update shows that the standby works, while the original still runs.
            (Kind::PlannedFailover, None) if is_current => &[
                CheckOriginal,
                BackUpAhead,
                Update,
                CheckStandby,
                StopOriginal,
                BackUpOriginal,
                Fence,
                Update,
                Activate,
            ],
            (Kind::PlannedFailover, None) => {
                &[Update, StopOriginal, BackUpOriginal, Update, Activate]
            }
            (Kind::UnplannedFailover, None) if self.point.is_some() => &[Update, Activate],
            _ if phase == StandbyPhase::Empty => {
                return refuse(
                    "holds no recovery point yet: back up the VM, and wait for the update",
                );
            }
            (Kind::UnplannedFailover, None) => &[Activate],
            (Kind::Test, None) if is_current && self.is_shared => &[Step::Test, Step::EndTest],
            (Kind::Test, None) => &[Step::Test],
        })
    }
}

/// An update writes only what differs between two points, so damage by the standby's own storage
/// would survive it. The comparison can take hours. It comes first if the standby's point still
/// exists, because what the guest writes after the backup ahead lengthens the downtime.
fn add_comparison(steps: &mut VecDeque<Step>, has_point: bool) {
    let next_step = if has_point { BackUpAhead } else { CheckStandby };
    if !steps.contains(&Step::Verify)
        && let Some(position) = steps.iter().position(|step| *step == next_step)
    {
        steps.insert(position, Step::Verify);
    }
}
