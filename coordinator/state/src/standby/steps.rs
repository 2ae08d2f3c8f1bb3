//! The steps of operations on standbys, and how far an operation has come.

use outrider_proto::rpc::StandbyOperation as Kind;
use serde::{Deserialize, Serialize};

use self::Step::{
    Activate, BackUpOriginal, BackUpStandby, StartOriginal, StopOriginal, StopStandby,
};
use super::Operation;
use crate::State;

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
    /// Only in the stored failbacks of 0.3.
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

    /// Whether no host is in the middle of stopping, writing or starting the side that is to run.
    pub fn is_interruptible(&self, state: &State) -> bool {
        let job = self.job.and_then(|id| state.jobs.get(id));
        self.is_preparing() || job.is_none_or(|job| job.lease().is_none())
    }

    /// Whether it has asked a running side to shut down, and has not started one since.
    pub fn is_in_downtime(&self) -> bool {
        self.log.stopped_ms > 0 && self.log.started_ms == 0
    }
}
