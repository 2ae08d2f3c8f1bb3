//! What an operation would do, and what is in its way, as far as the coordinators know. Pure.

use outrider_proto::ids::VmKey;
use outrider_proto::model::HostFeature;
use outrider_proto::rpc::{PlanItem, StandbyAction, StandbyOperation as Kind};
use outrider_proto::shell::quote;
use outrider_state::State;
use outrider_state::facts::Consistency;
use outrider_state::jobs::{NewJob, Work};
use outrider_state::points::Point;
use outrider_state::standby::{Advance, Operation, Standby, Step};

use super::destination::Destination;
use super::stalls::storage_problem;
use super::steps::{CurrentStep, running_original};
use super::warnings::{precautions, warnings};
use super::{disks, downtime, sides};
use crate::context::Context;
use crate::instances::{InstanceStatus, Instances, present};
use crate::schedule::LeaderFacts;

pub(super) const HELD: &str = "Outrider has detected an unusual change of the VM's data, and has \
    stopped updating the standby: if the data is sound, run `outrider vm clear-change VM \
    --expected`; if not, \
    turn the VM off, and fail over with --unplanned";

pub(super) const ROLLED_BACK: &str = "the VM was restored to an earlier recovery point, and the \
    standby has the data that this restore has discarded";

/// VMs that go off within this time were shut down together, for example by a UPS.
const GROUP_SHUTDOWN_MS: u64 = 15 * 60_000;

/// Whether the original is gone, was off at its last backup, or was turned off while its group ran
/// on. One that went down with its group or its host, or for a failover, is not.
pub fn is_dormant(state: &State, live: &LeaderFacts, key: &VmKey, standby: &Standby) -> bool {
    is_out_of_use(state, live, key, standby) || has_stopped_alone(state, live, key, standby)
}

/// What the standby's host records. It keeps that when the site is lost, so a VM that has only just
/// stopped does not count: the rest of its group may be about to follow.
pub(super) fn is_recorded_as_dormant(
    cx: &Context<'_>,
    live: &LeaderFacts,
    key: &VmKey,
    standby: &Standby,
) -> bool {
    let is_settled = cx.now.unix_ms.abs_diff(standby.turned_off_ms) > GROUP_SHUTDOWN_MS;
    is_out_of_use(cx.state, live, key, standby)
        || is_settled && has_stopped_alone(cx.state, live, key, standby)
}

/// Whether the original is gone, or was off at its last backup.
fn is_out_of_use(state: &State, live: &LeaderFacts, key: &VmKey, standby: &Standby) -> bool {
    let Some(vm) = state.vms.get(key) else { return true };
    let is_attached = vm.host.as_ref().is_some_and(|host| live.attached.contains_key(host));
    if vm.gone_since_ms.is_some() && (is_attached || standby.report.is_dormant) {
        return true;
    }

    let was_off = |point: &Point| {
        point.consistency == Consistency::Off && follows_last_switch(standby, point.committed_ms)
    };
    vm.state.is_off() && state.latest(key).is_some_and(was_off)
}

/// Whether another VM of the group is known to have kept running. The last report of a lost host
/// does not show that.
fn has_stopped_alone(state: &State, live: &LeaderFacts, key: &VmKey, standby: &Standby) -> bool {
    let is_off = state.vms.get(key).is_some_and(|vm| vm.state.is_off());
    if !is_off || !follows_last_switch(standby, standby.turned_off_ms) {
        return false;
    }

    let instances = Instances::now(state, live);
    let is_known_off = instances.status(key) == InstanceStatus::Off;
    let group = |vm: &VmKey| state.group_of(vm).map(|(id, _)| id);
    let window_end_ms = standby.turned_off_ms.saturating_add(GROUP_SHUTDOWN_MS);
    let ran_on = |(peer, peer_standby): (&VmKey, &Standby)| {
        let is_on = is_known_off && instances.is_running(peer);
        (is_on || peer_standby.turned_off_ms > window_end_ms) && group(peer) == group(key)
    };
    standby.report.is_dormant || state.standbys.vms.iter().any(ran_on)
}

fn follows_last_switch(standby: &Standby, at_ms: u64) -> bool {
    standby.last_operation.as_ref().is_none_or(|result| result.ended_unix_ms < at_ms)
}

/// Why a failback must not write: the standby has changed unusually since it took over.
pub(super) fn infection(state: &State, standby: &Standby) -> Option<String> {
    let failover = standby.failover.as_ref()?;
    let (clean, change) = state.change_on_disks(&failover.active)?;
    (change.noticed_ms >= failover.since_ms).then(|| {
        format!(
            "the standby's data has changed unusually since recovery point {}: fail over to that \
             point with --unplanned --point, or run `outrider standby undo`; if the data is sound, \
             run `outrider vm clear-change VM --expected`",
            clean.id
        )
    })
}

/// Why a failback must not write: the original would keep outdated data on a disk that the backups
/// of the standby cannot read. A disk that was not backed up on the original either does not count.
pub(super) fn unreadable_disk(state: &State, standby: &Standby) -> Option<String> {
    let active = standby.active().filter(|_| !state.is_standby_lost(standby))?;
    let missing = state.latest(active).filter(|point| point.origin() == active)?.missing_disks();
    let shared = state.history(active).into_iter().filter(|point| point.origin() != active);
    let known_count = shared.map(|point| point.missing_disks().len()).max().unwrap_or(0);

    (missing.len() > known_count).then(|| {
        let paths = Vec::from_iter(missing.iter().map(|disk| disk.path.as_str())).join(", ");
        format!(
            "the standby's backup lacks {paths}, so that data would not be copied back: correct \
             what the backup reports, or detach the disk, and back up the VM"
        )
    })
}

/// Why a planned failover must stop: its own backup lacks a disk of which its plan did not warn.
pub(super) fn unplanned_omission(
    state: &State,
    key: &VmKey,
    operation: &Operation,
) -> Option<String> {
    let mut own_points = state.history(key);
    own_points.retain(|point| point.origin() == key);
    let planned = own_points.iter().rfind(|point| point.committed_ms <= operation.began_ms)?;

    let known_disks = planned.missing_disks();
    let missing_disks = own_points.last()?.missing_disks();
    let disk = missing_disks
        .iter()
        .find(|disk| known_disks.iter().all(|known| known.slot != disk.slot))?;
    Some(format!(
        "the VM's backups now lack {}, so the standby would start without that disk: correct what \
         the backup reports, or repeat the failover to leave the disk behind",
        disk.path
    ))
}

/// The VM's place in the order of its policy.
pub fn start_order(state: &State, key: &VmKey) -> u32 {
    let standby = &state.standbys.vms[key];
    let policy = state.standby_policy(standby.active().unwrap_or(key));
    let place = policy.and_then(|it| it.start_order.iter().position(|name| *name == standby.name));
    place.map_or(u32::MAX, |it| it as u32)
}

/// The host that has this VM.
pub fn host_of<'s>(state: &'s State, vm: &VmKey) -> Option<&'s String> {
    present(state, vm)?.host.as_ref()
}

/// Finds what would stop an operation after it has turned a side off.
pub fn obstacle(
    state: &State,
    live: &LeaderFacts,
    key: &VmKey,
    operation: &Operation,
) -> Option<String> {
    let standby = &state.standbys.vms[key];
    if let Some(why) = unusable_host(state, live, &standby.host) {
        return Some(why);
    }
    if let Some(why) = moved_standby_obstacle(state, live, key, operation) {
        return Some(why);
    }
    if let Some(why) = sides::obstacle(state, live, key, operation) {
        return Some(why);
    }
    if let Some(why) = excluded_disk_obstacle(state, standby, operation) {
        return Some(why);
    }
    if let Some(why) = storage_obstacle(state, live, standby, operation) {
        return Some(why);
    }

    match operation.kind {
        Kind::UnplannedFailover if !operation.options.force => {
            running_original(state, live, key, false)
        }
        Kind::PlannedFailover if state.unusual_change_of(key).is_some() => Some(HELD.into()),
        Kind::PlannedFailover | Kind::Failback | Kind::Undo => {
            original_obstacle(state, live, key, operation)
        }
        _ => None,
    }
}

/// Whether the operation starts the standby with a recovery point that the operator has named.
fn chooses_point(operation: &Operation) -> bool {
    operation.kind == Kind::UnplannedFailover && operation.point.is_some()
}

/// Whatever ends a failover relies on the standby's last backup to hold all its changes.
fn excluded_disk_obstacle(
    state: &State,
    standby: &Standby,
    operation: &Operation,
) -> Option<String> {
    if !state.has_excluded_disk(standby) {
        return None;
    }

    let can_back_up = !state.is_standby_lost(standby) && !sides::is_standby_gone(state, standby);
    let consequence = if operation.kind == Kind::Failback {
        "would not be copied back"
    } else if can_back_up && (chooses_point(operation) || operation.kind == Kind::Undo) {
        "no recovery point would keep its changes"
    } else {
        return None;
    };
    Some(format!(
        "one of its disks is excluded from backups, and {consequence}: run `outrider vm \
         include-disk`, or detach the disk"
    ))
}

/// A planned switch would wait for the storage before its shutdown. An undo and a change of the point
/// first need it for the last backup, and would wait with both sides off.
fn storage_obstacle(
    state: &State,
    live: &LeaderFacts,
    standby: &Standby,
    operation: &Operation,
) -> Option<String> {
    let stops_standby = (chooses_point(operation) || operation.kind == Kind::Undo)
        && standby.active().is_some_and(|active| sides::is_running(state, active));
    let needs_backup = stops_standby || operation.kind.is_planned();

    (needs_backup && !live.write_outage.is_empty())
        .then(|| format!("it needs a last backup, but {}", storage_problem(state, live)))
}

/// A host that was removed from the fabric is no obstacle, because no step waits for it.
fn unusable_host(state: &State, live: &LeaderFacts, name: &str) -> Option<String> {
    let host = state.hosts.get(name)?;

    if !live.attached.contains_key(name) {
        Some(format!(
            "the agent on host {name} is not connected: start it, or, if the host is lost, run \
             `outrider host remove {} --force`",
            quote(name)
        ))
    } else if !host.supports(HostFeature::Standbys) {
        Some(format!("host {name} does not support standbys"))
    } else {
        None
    }
}

/// Why the failover of a standby that has moved to another host cannot be ended there.
fn moved_standby_obstacle(
    state: &State,
    live: &LeaderFacts,
    key: &VmKey,
    operation: &Operation,
) -> Option<String> {
    let standby = &state.standbys.vms[key];
    let host = state.moved_standby_host(standby)?;
    if !chooses_point(operation) && !matches!(operation.kind, Kind::Failback | Kind::Undo) {
        return None;
    }

    if chooses_point(operation) && !state.hosts.contains_key(&standby.host) {
        Some(format!(
            "only host {} could bring it to another recovery point, and that host was removed: run \
             `outrider standby commit`, and then `outrider restore --overwrite`",
            standby.host
        ))
    } else {
        unusable_host(state, live, host)
    }
}

/// Why the original cannot be shut down, started or rebuilt.
fn original_obstacle(
    state: &State,
    live: &LeaderFacts,
    key: &VmKey,
    operation: &Operation,
) -> Option<String> {
    let standby = &state.standbys.vms[key];
    let to_host = &operation.options.to_host;
    let standby_host = state.moved_standby_host(standby).unwrap_or(&standby.host);
    let hypervisor = |name: &String| state.hosts.get(name).map(|host| &host.hypervisor);

    match host_of(state, key) {
        Some(host) if to_host.is_empty() => unusable_host(state, live, host),
        Some(host) => unusable_host(state, live, host).or_else(|| {
            Some(format!(
                "the original still exists on host {host}: fail back without --to-host, or delete \
                 the original first"
            ))
        }),
        None if operation.kind == Kind::PlannedFailover => Some(
            "no host reports the original, so it cannot be shut down and backed up: use \
             `outrider standby failover --unplanned`"
                .into(),
        ),
        None if to_host.is_empty() => Some(
            "no host reports the original: rebuild it with `outrider standby failback --to-host \
             HOST`, or keep the standby with `outrider standby commit`"
                .into(),
        ),
        None if [&standby.host, standby_host].contains(&to_host)
            || hypervisor(to_host) != hypervisor(standby_host) =>
        {
            Some(format!(
                "the original cannot be rebuilt on host {to_host}: choose a host other than the \
                 standby's, with the same hypervisor"
            ))
        }
        None => unusable_host(state, live, to_host),
    }
}

/// The lines of the plan, and the jobs about which their hosts have more to say.
pub fn outline(
    original: &VmKey,
    operation: &Operation,
    live: &LeaderFacts,
    cx: &Context<'_>,
) -> Option<(Vec<PlanItem>, Vec<NewJob>)> {
    let (state, steps) = (cx.state, operation.plan(original, cx.state).ok()?);
    let (standby, mut jobs) = (&state.standbys.vms[original], Vec::new());
    let mut items = Destination::of(state, original, operation).items();
    let described = Vec::from_iter(steps.iter().map(|it| it.describe()));
    items.push(PlanItem::new("steps", described.join(", ")));
    let admitted = Some(operation.log.warnings.clone()).filter(|it| !it.is_empty());
    let warnings = admitted.unwrap_or_else(|| warnings(state, original, operation)).into_iter();
    let warnings = warnings.chain(precautions(state, live, original, operation.kind));
    items.extend(warnings.map(|it| PlanItem::new(PlanItem::WARNING, it)));
    if operation.kind == Kind::PlannedFailover
        && let Some(last) = standby.last_update.as_ref().filter(|it| !it.failure.is_empty())
        && last.operation() == Kind::Update
    {
        let text = format!(
            "the standby's last update failed {}; correct that, and back up the VM",
            last.failure
        );
        items.push(PlanItem::new(PlanItem::OBSTACLE, text));
    }
    items.extend(disks::plan_items(state, original, operation));
    items.extend(downtime::full_reads(state, original, operation));
    for &step in &steps {
        let current = CurrentStep { original, standby, operation, step, live, cx };
        match step {
            Step::CheckOriginal if steps.contains(&Step::Rebuild) => {}
            Step::StopStandby if !steps.contains(&Step::CheckStandby) => {
                if let Some(host) = standby.active().and_then(|active| host_of(state, active)) {
                    let work = current.work(host, StandbyAction::CheckShutdown, None);
                    jobs.push(cx.ids.new_job(original.clone(), None, |_| work));
                }
            }
            Step::Activate if state.moved_standby_host(standby).is_some() => {}
            Step::Activate if !steps.contains(&Step::CheckStandby) => {
                let work = current.work(&standby.host, StandbyAction::Activate, None);
                jobs.push(cx.ids.new_job(original.clone(), None, |_| work));
            }
            Step::CheckOriginal
            | Step::CheckStandby
            | Step::ConfirmOff
            | Step::Rebuild
            | Step::Release => match current.begin() {
                Ok(Advance::StartJob(mut job)) => {
                    if let (Work::Standby(check), Kind::Failback) = (&mut job.work, operation.kind)
                    {
                        check.work.present_disks = disks::present_disks(state, standby);
                    }
                    jobs.push(*job);
                }
                Ok(_) => {}
                Err(why) => items.push(PlanItem::new(PlanItem::OBSTACLE, why)),
            },
            _ => {}
        }
    }
    Some((items, jobs))
}

/// Why `host` must not start its standby of `vm`, although the original itself is gone.
pub fn namesake_obstacle(
    vm: &VmKey,
    host: &str,
    live: &LeaderFacts,
    state: &State,
) -> Option<String> {
    let (original, _) = state.standby_of_job(vm).filter(|(_, standby)| standby.host == host)?;
    sides::redefinition_obstacle(state, live, original)
}

/// The job that would ask the original of a standby on `host` whether it is off.
pub fn probe(vm: &VmKey, host: &str, live: &LeaderFacts, cx: &Context<'_>) -> Option<NewJob> {
    let (original, standby) = cx.state.standby_of_job(vm).filter(|(_, it)| it.host == host)?;
    let operation = &Operation::new(cx.ids.job(), Kind::UnplannedFailover, None);
    match (CurrentStep { original, standby, operation, step: Step::ConfirmOff, live, cx }).begin() {
        Ok(Advance::StartJob(job)) => Some(*job),
        _ => None,
    }
}
