//! Standbys and their switches. The entries of these logs carry no steps.

#[cfg(test)]
mod recorded_steps;
mod steps;

use std::collections::VecDeque;

use imbl::ordmap::DiffItem;
use outrider_proto::ids::VmKey;
use outrider_proto::rpc::StandbyOperation as Kind;

use super::{V0_4, V0_5, V0_6, jobs};
use crate::standby::{
    Advance, FAILED_OVER, Facts, Occasion, Operation, OriginalDisks, Standby, StandbyChange,
    StandbyResult, Step,
};
use crate::{Change, Outcome, Refusal, State};

/// The steps that start the stopped side again, for a kind of switch, the step that has failed, and
/// whether the VM is failed over.
type Restart = fn(Kind, Step, bool) -> Option<&'static [Step]>;

/// Switches with other steps than today's.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    /// The hosts check nothing, a failback replaces the original, and a failure restarts no side.
    V0_3,
    /// A failback writes in place, but does not follow a standby that has moved.
    V0_4,
}

pub(super) fn apply(
    state: &mut State,
    before: &State,
    mut change: StandbyChange,
    now: u64,
) -> Outcome {
    match &mut change {
        StandbyChange::Begin(operations) => {
            let is_shared = operations.len() > 1 && !state.predates(V0_4);
            for (vm, operation) in operations {
                operation.is_shared = is_shared;
                if let Err(refusal) = plan(state, vm, operation) {
                    return refusal.into();
                }
            }
        }
        StandbyChange::Report { report, .. } if state.predates(V0_6) => report.folder.clear(),
        _ => {}
    }
    let started_vm = match &change {
        StandbyChange::Advance { vm, by: Advance::StartJob(_), .. } => Some(vm.clone()),
        _ => None,
    };

    let outcome = jobs::create(state, Change::Standby(Box::new(change)), now);

    if state.predates(V0_5) {
        state.offsite.suspects.clone_from(&before.offsite.suspects);
        started_vm.into_iter().for_each(|vm| drop_forced_shutdown(state, before, &vm));
    }
    for difference in before.disk_sources.diff(&state.disk_sources.clone()) {
        if let DiffItem::Add(_, source) | DiffItem::Update { new: (_, source), .. } = difference
            && !source.ancestry.parent.is_some_and(|point| jobs::raises_revision(state, point))
        {
            state.workloads.revision -= 1;
        }
    }
    outcome
}

/// Gives an operation the steps that its release has derived.
fn plan(state: &State, vm: &VmKey, operation: &mut Operation) -> Result<(), Refusal> {
    let standby = state.standbys.vms.get(vm).ok_or_else(|| Refusal::UnknownVm(vm.clone()))?;
    if standby.has_had(operation.id) {
        return Ok(());
    }

    let steps = operation.plan(vm, state)?;
    let changes_point = operation.kind == Kind::UnplannedFailover
        && operation.point.is_some()
        && standby.failover.is_some();
    if changes_point && state.predates(V0_4) {
        return Err(standby.refusal(FAILED_OVER));
    }

    operation.steps = old_steps(state, vm, operation).unwrap_or(steps);
    operation.planned_for = Facts::new(operation, vm, state);
    Ok(())
}

/// `None` if the operation has today's steps.
pub(crate) fn old_steps(
    state: &State,
    vm: &VmKey,
    operation: &Operation,
) -> Option<VecDeque<Step>> {
    let mut facts = Facts::new(operation, vm, state)?;
    if state.predates(V0_5) {
        facts.has_moved = false;
        facts.is_lost = !state.hosts.contains_key(&state.standbys.vms[vm].host);

        // Without an ancestry, only the latest point shows whose data the original has.
        let has_own_point = state.latest(vm).is_none_or(|point| point.origin() == vm);
        if facts.original == OriginalDisks::Superseded && has_own_point {
            facts.original = OriginalDisks::Intact;
        }
    }

    // A rebuilt original needs nothing of its former host.
    let protocol = if facts.rebuilds { protocol_of_log(state) } else { protocol(state, vm) }?;
    let steps = match operation.kind {
        Kind::PlannedFailover => steps::planned_failover(&facts, protocol),
        Kind::UnplannedFailover => steps::unplanned_failover(&facts, protocol),
        Kind::Failback => steps::failback(&facts, protocol),
        Kind::Undo => steps::undo(&facts, protocol),
        _ => {
            let is_shared = operation.is_shared && protocol != Protocol::V0_3;
            Operation { is_shared, ..operation.clone() }.steps_for(&facts)
        }
    };
    Some(steps.into())
}

/// `None` if a failed switch of this VM gets today's restart.
pub(crate) fn old_restart(state: &State, vm: &VmKey) -> Option<Restart> {
    Some(match protocol(state, vm)? {
        Protocol::V0_3 => |_, _, _| None,
        Protocol::V0_4 => steps::restart,
    })
}

/// The hosts of both sides count, too.
fn protocol(state: &State, original: &VmKey) -> Option<Protocol> {
    let original_host = state.vms.get(original).and_then(|vm| vm.host.as_ref());
    let mut hosts = original_host.into_iter().chain([&state.standbys.vms[original].host]);

    if state.is_replaying() && hosts.any(|host| state.has_agent_before(host, (0, 4))) {
        return Some(Protocol::V0_3);
    }
    protocol_of_log(state)
}

fn protocol_of_log(state: &State) -> Option<Protocol> {
    if state.predates(V0_4) {
        Some(Protocol::V0_3)
    } else {
        state.predates(V0_5).then_some(Protocol::V0_4)
    }
}

/// The downtime of a VM that was paused or saved is not counted.
fn drop_forced_shutdown(state: &mut State, before: &State, vm: &VmKey) {
    let Some(standby) = before.standbys.vms.get(vm) else { return };
    let side = before.vms.get(standby.active().unwrap_or(vm));
    let operation = state.standbys.vms.get_mut(vm).and_then(|own| own.operation.as_mut());

    if let Some((operation, earlier)) = operation.zip(standby.operation.as_ref())
        && !side.is_some_and(|side| side.state.is_running())
    {
        operation.log.stopped_ms = earlier.log.stopped_ms;
    }
}

pub(super) fn drop_later_facts(state: &mut State, before: &State) {
    if !state.predates(V0_6) {
        return;
    }

    for difference in before.standbys.vms.diff(&state.standbys.vms.clone()) {
        if let DiffItem::Add(vm, _) | DiffItem::Update { new: (vm, _), .. } = difference {
            drop_later_facts_of(&mut state.standbys.vms[vm], before);
        }
    }
}

fn drop_later_facts_of(standby: &mut Standby, state: &State) {
    if let Some(operation) = &mut standby.operation {
        operation.occasion = None;
        if state.predates(V0_5) {
            operation.log.jobs.clear();
            operation.log.planned_disks.clear();
            operation.log.is_shutdown_pending = false;
        }
        if state.predates(V0_4) {
            operation.log.stopped_ms = 0;
        }
    }

    if state.predates(V0_5) {
        standby.interrupted_ms = None;
        standby.start_failure = None;
        standby.failover.iter_mut().for_each(|failover| failover.stopped_ms = None);
    }
    if state.predates(V0_4) {
        standby.point_number = 0;
        standby.turned_off_ms = 0;
        if let Some(failover) = &mut standby.failover {
            failover.is_fenced = false;
            failover.is_unannounced = false;
        }
    }
}

/// In the records of 0.5, only a warning marks the switch that brings a VM back to its group.
pub(crate) fn occasion_of(result: &StandbyResult) -> Occasion {
    if result.warnings.iter().any(|warning| warning.starts_with("Outrider began this")) {
        Occasion::Reunion
    } else {
        Occasion::Request
    }
}
