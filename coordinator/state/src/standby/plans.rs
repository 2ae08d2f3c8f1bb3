//! Lists the steps of each operation, with one function for each kind of switch.
//!
//! The leader chooses the steps, and the command that begins an operation carries them. Only the
//! steps of a restart, and those that bring a VM back to its group, are chosen when the log is
//! applied. `recorded_steps` pins them all.

use std::collections::VecDeque;

use outrider_proto::error_code::NOT_BOOTED;
use outrider_proto::ids::VmKey;
use outrider_proto::rpc::{StandbyOperation as Kind, StandbyPhase};
use serde::{Deserialize, Serialize};

use super::Step::{
    self, Activate, Announce, BackUpAhead, BackUpOriginal, BackUpStandby, CheckOriginal,
    CheckStandby, ConfirmIdle, ConfirmOff, Deactivate, EndTest, Fence, Rebuild, Release, Remove,
    Resync, Revert, StartOriginal, StopOriginal, StopStandby, Test, Unregister, Update, Verify,
    WriteAhead, WriteBack,
};
use super::{Operation, Standby};
use crate::jobs::Job;
use crate::{Refusal, State, replay};

pub(crate) const FAILED_OVER: &str = "has taken the original's place: first end the failover with \
                                      `outrider standby failback`, `undo` or `commit`";

/// All that the steps of an operation depend on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Facts {
    pub(crate) is_forced: bool,
    /// An unplanned failover brings the standby to a recovery point that the operator has named.
    pub(crate) chooses_point: bool,
    /// A failback restores the lost original first.
    pub(crate) rebuilds: bool,
    pub(crate) is_failed_over: bool,
    /// The host has failed over alone, and no job has recorded that yet.
    pub(crate) is_unannounced: bool,
    /// A failover has ended, and the standby was not yet compared with its last backup.
    pub(crate) awaits_comparison: bool,
    /// Whether the point on the standby's disks is still in the catalogue.
    pub(crate) has_its_point: bool,
    /// The standby has taken over, and runs on another host than the one with its record.
    pub(crate) has_moved: bool,
    /// The standby's host was removed, and no other host has its VM.
    pub(crate) is_lost: bool,
    pub(crate) original: OriginalDisks,
}

/// What the disks of the original hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OriginalDisks {
    #[default]
    Intact,
    /// They are intact, but a change to another point has left the standby's data as their latest.
    Superseded,
    /// A failback that has not ended may have written the standby's data into them.
    Overwritten,
    /// The original has run since that failback.
    OverwrittenAndStarted,
}

impl Operation {
    /// Its steps, or why the standby of `vm` cannot begin it now.
    pub fn plan(&self, vm: &VmKey, state: &State) -> Result<VecDeque<Step>, Refusal> {
        let unknown = || Refusal::UnknownVm(vm.clone());
        self.check(state.standbys.vms.get(vm).ok_or_else(unknown)?, state)?;

        let facts = Facts::new(self, vm, state).ok_or_else(unknown)?;
        Ok(self.steps_for(&facts).into())
    }

    /// Refuses it if the standby is busy, or in the wrong condition.
    pub(crate) fn check(&self, standby: &Standby, state: &State) -> Result<(), Refusal> {
        let obstacle = self.conflict(standby, state).or_else(|| self.misfit(standby));
        obstacle.map_or(Ok(()), |why| Err(standby.refusal(why)))
    }

    pub(crate) fn steps_for(&self, facts: &Facts) -> Vec<Step> {
        match self.kind {
            Kind::PlannedFailover => planned_failover(facts),
            Kind::UnplannedFailover => unplanned_failover(facts),
            Kind::Failback => failback(facts),
            Kind::Undo => undo(facts),
            _ => self.upkeep(facts),
        }
    }

    /// The steps of an operation that switches no sides.
    fn upkeep(&self, facts: &Facts) -> Vec<Step> {
        let mut steps = match self.kind {
            Kind::Update => vec![Update],
            Kind::Test if self.is_shared => vec![Test, EndTest],
            Kind::Test => vec![Test],
            Kind::Remove => vec![Remove],
            Kind::Verify => return vec![Verify],
            Kind::Resync => return vec![Resync],
            Kind::Commit => return vec![Release],
            Kind::Fencing if facts.is_unannounced => return vec![Announce],
            Kind::Fencing => return vec![Fence],
            _ => return Vec::new(),
        };

        // It has taken the place of the comparison that follows a failover.
        if facts.awaits_comparison && !facts.is_forced {
            steps.insert(0, Verify);
        }
        steps
    }

    /// The steps that start the stopped side again after the current step has failed. If that one
    /// may have started the other side, they first prove that it is off.
    pub(super) fn restart(
        &self,
        vm: &VmKey,
        state: &State,
        job: Option<&Job>,
    ) -> Option<&'static [Step]> {
        let has_run = job.is_some_and(|job| job.error_code == NOT_BOOTED.code);
        if self.log.stopped_ms == 0 || self.log.failure.is_some() || has_run {
            return None;
        }

        let failed_step = *self.steps.front()?;
        let restart = replay::old_restart(state, vm).unwrap_or(restart);
        restart(self.kind, failed_step, state.standbys.vms[vm].failover.is_some())
    }

    /// Why the standby's present operation does not give way to this one.
    fn conflict(&self, standby: &Standby, state: &State) -> Option<String> {
        let running = standby.operation.as_ref()?;
        let gives_way = running.kind.is_routine() && !self.kind.is_routine()
            || running.is_automatic && !self.is_automatic
            || self.replaces == Some(running.id) && running.is_interruptible(state);

        (!gives_way).then(|| {
            format!(
                "is busy with its {}: wait for that to end, or cancel the job that `outrider \
                 standby show` names",
                running.kind
            )
        })
    }

    /// Why this kind of operation makes no sense in the standby's condition.
    fn misfit(&self, standby: &Standby) -> Option<String> {
        let phase = standby.report.phase();
        let accepts_changes = self.options.force || standby.to_verify.is_some();

        let why = match (self.kind, &standby.failover) {
            (Kind::Unspecified, _) => "cannot do that: the coordinators do not know this operation",
            (Kind::Fencing, Some(_)) => return None,
            (Kind::Fencing, None) if standby.lost_original.is_some() => return None,

            (_, Some(failover)) if failover.is_permanent => {
                "is an ordinary VM since its failover was committed: delete the original"
            }
            (Kind::UnplannedFailover | Kind::Failback | Kind::Undo | Kind::Commit, Some(_)) => {
                return None;
            }
            (_, Some(_)) => FAILED_OVER,

            (Kind::Failback | Kind::Commit | Kind::Fencing, None) => {
                "is not failed over; if the original is off, `outrider standby undo` starts it"
            }
            (Kind::Undo | Kind::Resync | Kind::Verify, None) => return None,
            _ if phase == StandbyPhase::Changed && !accepts_changes => {
                return Some(format!(
                    "was changed ({}): discard the changes with `outrider standby resync`, or add \
                     --force to `failover --unplanned` or `remove`",
                    standby.report.detail
                ));
            }
            (Kind::UnplannedFailover, None) if self.point.is_some() => return None,
            (Kind::UnplannedFailover | Kind::Test, None) if phase == StandbyPhase::Empty => {
                "holds no recovery point yet: back up the VM, and wait for the update"
            }
            _ => return None,
        };
        Some(why.to_owned())
    }
}

fn planned_failover(facts: &Facts) -> Vec<Step> {
    // An update writes only what differs between two points, so damage by the standby's own storage
    // would survive it. The comparison can take hours. It comes as early as possible, because what
    // the guest writes after the backup ahead lengthens the downtime.
    let compares_first = facts.awaits_comparison && !facts.is_forced;
    let mut steps = Vec::new();

    if compares_first {
        steps.push(Verify);
    }
    steps.push(CheckOriginal);
    if !compares_first && facts.has_its_point {
        steps.push(Verify);
    }

    // The first update shows that the standby works, while the original still runs.
    steps.extend([BackUpAhead, Update]);
    if !compares_first && !facts.has_its_point {
        steps.push(Verify);
    }
    steps.push(CheckStandby);

    steps.extend([StopOriginal, BackUpOriginal, Fence, Update, Activate]);
    steps
}

fn unplanned_failover(facts: &Facts) -> Vec<Step> {
    let ends_earlier_failover = facts.is_failed_over && facts.chooses_point;
    let mut steps = Vec::new();

    if facts.is_forced {
        steps.push(ConfirmOff);
    } else if ends_earlier_failover {
        steps.push(CheckStandby);
    }

    if ends_earlier_failover {
        steps.extend([StopStandby, BackUpStandby]);
        steps.extend(facts.end_of_failover());
        steps.push(Verify);
    }

    // Even with force, no update is possible before the comparison that follows a failover.
    if facts.awaits_comparison && (facts.chooses_point || !facts.is_forced) {
        steps.push(Verify);
    }
    if facts.chooses_point {
        steps.push(Update);
    }

    steps.push(Activate);
    steps
}

fn failback(facts: &Facts) -> Vec<Step> {
    let has_standby = !facts.is_lost;
    let mut steps = Vec::new();

    if has_standby {
        steps.extend([CheckStandby, BackUpAhead]);
    }
    if facts.rebuilds {
        steps.extend([Rebuild, Fence]);
        // The restore may have taken hours.
        if has_standby {
            steps.push(BackUpAhead);
        }
    }

    steps.extend([CheckOriginal, StopOriginal]);
    // A rebuilt or overwritten original has nothing that its earlier points lack.
    if !facts.rebuilds && facts.original != OriginalDisks::Overwritten {
        steps.push(BackUpOriginal);
    }
    steps.push(WriteAhead);

    if has_standby {
        steps.extend([StopStandby, BackUpStandby]);
    }
    steps.push(WriteBack);
    steps.extend(facts.end_of_failover());
    steps.push(StartOriginal);
    steps
}

fn undo(facts: &Facts) -> Vec<Step> {
    let mut steps = match facts.original {
        OriginalDisks::Overwritten => vec![CheckOriginal, Revert],
        // The second backup keeps the first from being the VM's latest point.
        OriginalDisks::OverwrittenAndStarted => {
            vec![CheckOriginal, StopOriginal, BackUpOriginal, Revert, BackUpOriginal]
        }
        _ if !facts.is_failed_over => Vec::new(),
        OriginalDisks::Superseded => vec![CheckOriginal, StopOriginal, BackUpOriginal],
        OriginalDisks::Intact => vec![CheckOriginal],
    };

    if facts.is_failed_over {
        steps.extend([StopStandby, BackUpStandby]);
        steps.extend(facts.end_of_failover());
    } else {
        steps.push(ConfirmIdle);
    }
    steps.push(StartOriginal);
    steps
}

fn restart(kind: Kind, failed_step: Step, is_failed_over: bool) -> Option<&'static [Step]> {
    Some(match (kind, failed_step, is_failed_over) {
        (Kind::PlannedFailover, Activate, true) => &[Deactivate, StartOriginal],
        (Kind::PlannedFailover, Activate, false) => &[ConfirmIdle, StartOriginal],
        (Kind::PlannedFailover, _, false) => &[StartOriginal],

        // A change to another point has stopped the standby, which must not stay off without its
        // failover: the original would count as production again.
        (Kind::UnplannedFailover, BackUpStandby | Deactivate, true)
        | (Kind::UnplannedFailover, Update, false)
        | (Kind::Failback | Kind::Undo, _, true) => &[Activate],
        (Kind::UnplannedFailover, Deactivate | Verify, false) => &[Verify, Activate],

        (Kind::Failback | Kind::Undo, StartOriginal, false) => &[ConfirmOff, Verify, Activate],
        _ => return None,
    })
}

impl Facts {
    /// `None` if the VM has no standby.
    pub(crate) fn new(operation: &Operation, original: &VmKey, state: &State) -> Option<Self> {
        let standby = state.standbys.vms.get(original)?;

        Some(Self {
            is_forced: operation.options.force,
            chooses_point: operation.point.is_some(),
            rebuilds: operation.kind == Kind::Failback && !operation.options.to_host.is_empty(),
            is_failed_over: standby.failover.is_some(),
            is_unannounced: standby.failover.as_ref().is_some_and(|own| own.is_unannounced),
            awaits_comparison: standby.to_verify.is_some(),
            has_its_point: state.point_on_standby(standby).is_some(),
            has_moved: state.moved_standby_host(standby).is_some(),
            is_lost: state.is_standby_lost(standby),
            original: OriginalDisks::of(original, state),
        })
    }

    /// The steps that take the VM of a failover from its hypervisor.
    pub(crate) fn end_of_failover(&self) -> &'static [Step] {
        if self.has_moved { &[Unregister, Deactivate] } else { &[Deactivate] }
    }
}

impl OriginalDisks {
    fn of(original: &VmKey, state: &State) -> Self {
        let standby = &state.standbys.vms[original];
        if standby.overwritten.is_some() {
            return if standby.is_overwritten_and_unused() {
                Self::Overwritten
            } else {
                Self::OverwrittenAndStarted
            };
        }

        let held_point = state.standby_point(standby);
        let is_superseded = state.latest(original).is_some_and(|point| point.origin() != original)
            || held_point.is_some_and(|point| state.is_foreign_to_original(original, point));
        if is_superseded { Self::Superseded } else { Self::Intact }
    }
}
