//! What an operation would do, and what is in its way, as far as the coordinators know. Pure.

use outrider_proto::ids::VmKey;
use outrider_proto::model::HostFeature;
use outrider_proto::rpc::{PlanItem, StandbyAction, StandbyOperation as Kind};
use outrider_state::State;
use outrider_state::facts::Consistency;
use outrider_state::jobs::{NewJob, Work};
use outrider_state::points::Point;
use outrider_state::points::unusual_change::UnusualChange;
use outrider_state::retention::moment;
use outrider_state::standby::{Advance, Operation, PresentDisk, Standby, Step};

use super::steps::{CurrentStep, present, running_original};
use crate::context::Context;
use crate::schedule::LeaderFacts;

pub(super) const HELD: &str = "the original has changed unusually, and the standby keeps the \
    point before that; if the data is sound, run `outrider vm clear-change`";

/// VMs that go off within this time were shut down together, for example by a UPS.
const GROUP_SHUTDOWN_MS: u64 = 15 * 60_000;

/// Whether the original is gone, was off at its last backup, or was turned off while its group ran
/// on. One that went down with its group or its host, or for a failover, is not.
pub fn is_dormant(state: &State, live: &LeaderFacts, key: &VmKey, standby: &Standby) -> bool {
    let Some(vm) = state.vms.get(key) else { return true };
    let is_attached = vm.host.as_ref().is_some_and(|it| live.attached.contains_key(it));
    if vm.gone_since_ms.is_some() && (is_attached || standby.report.is_dormant) {
        return true;
    }
    let is_recent = |ms| standby.last_operation.iter().all(|it| it.ended_unix_ms < ms);
    let was_off = |it: &Point| it.consistency == Consistency::Off && is_recent(it.committed_ms);
    let group = |vm: &VmKey| state.group_of(vm).map(|(id, _)| id);
    let ran_on = |(peer, its): (&VmKey, &Standby)| {
        let is_on = state.vms.get(peer).is_some_and(|it| {
            it.state != "off" && it.gone_since_ms.is_none_or(|ms| ms > standby.turned_off_ms)
        });
        let is_later = its.turned_off_ms > standby.turned_off_ms.saturating_add(GROUP_SHUTDOWN_MS);
        (is_on || is_later) && group(peer) == group(key)
    };
    vm.state == "off"
        && (state.latest(key).is_some_and(was_off)
            || is_recent(standby.turned_off_ms) && state.standbys.vms.iter().any(ran_on))
}

/// Why a failback must not write: the standby has changed unusually since it took over.
pub(super) fn infection(state: &State, standby: &Standby) -> Option<String> {
    let failover = standby.failover.as_ref()?;
    let (clean, change) = state.change_on_disks(&failover.active)?;
    (change.noticed_ms >= failover.since_ms).then(|| {
        format!(
            "the standby has changed unusually since point {}: `undo`, or fail over to that point; \
             if the data is sound, run `outrider vm clear-change`",
            clean.id
        )
    })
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
    let (standby, Operation { kind, options, .. }) = (&state.standbys.vms[key], operation);
    let unusable = |name: &String| match state.hosts.get(name)?.supports(HostFeature::Standbys) {
        true => (!live.attached.contains_key(name)).then(|| {
            format!(
                "the agent on host {name} is not connected; start it, or run \
                 `outrider host remove` if the host is lost"
            )
        }),
        false => Some(format!("the agent on host {name} is too old; upgrade it")),
    };
    let hypervisor = |host: &String| state.hosts.get(host).map(|it| &it.hypervisor);
    let (to_host, moved) = (&options.to_host, standby.active().and_then(|it| host_of(state, it)));
    let has_excluded_disk = |key: &VmKey| {
        let mut disks = state.vms.get(key).into_iter().flat_map(|vm| &vm.disks);
        disks.any(|disk| state.excluded_disks(key).iter().any(|it| it.id == disk.id))
    };
    unusable(&standby.host).or_else(|| match (kind, host_of(state, key)) {
        (Kind::UnplannedFailover, _) if options.force && state.plans_switches(key, standby) => None,
        (Kind::UnplannedFailover, _) => running_original(state, live, key, options.force),
        _ if !matches!(kind, Kind::PlannedFailover | Kind::Failback | Kind::Undo) => None,
        _ if moved.is_some_and(|it| *it != standby.host) => {
            Some(format!("it has moved; move it back to host {}", standby.host))
        }
        (Kind::PlannedFailover, _) if state.unusual_change_of(key).is_some() => Some(HELD.into()),
        (Kind::Failback, _) if standby.active().is_some_and(has_excluded_disk) => Some(
            "one of its disks is in no backup; run `outrider vm include-disk`, or detach it".into(),
        ),
        (_, Some(host)) if to_host.is_empty() => unusable(host),
        (_, Some(host)) => unusable(host).or_else(|| {
            Some(format!("host {host} has the original; fail back without --to-host, or remove it"))
        }),
        (Kind::PlannedFailover, None) => {
            Some("no host has the original; use `outrider standby failover --unplanned`".into())
        }
        _ if to_host.is_empty() => Some(
            "no host has the original; rebuild it with `outrider standby failback --to-host \
             HOST`, or keep the standby with `commit`"
                .into(),
        ),
        _ if *to_host == standby.host
            || hypervisor(to_host) != hypervisor(&standby.host)
            || !state.knows_plans(to_host) =>
        {
            Some("--to-host needs another host with its hypervisor and a current agent".into())
        }
        _ => unusable(to_host),
    })
}

/// The point that an unplanned failover starts from.
fn started_point<'s>(state: &'s State, standby: &Standby, of: &Operation) -> Option<&'s Point> {
    of.point.map_or(state.standby_point(standby), |id| state.points.get(&id))
}

pub fn warnings(state: &State, key: &VmKey, operation: &Operation) -> Vec<String> {
    let (standby, mut warnings) = (&state.standbys.vms[key], Vec::new());
    let side = standby.active().unwrap_or(key);
    let change = state.unusual_change_of(side);
    let since_ms = standby.failover.as_ref().map_or(u64::MAX, |it| it.since_ms);
    let is_of_original = change.is_some_and(|(_, it)| it.noticed_ms < since_ms);
    let unusual = |(clean, _): (&Point, &UnusualChange)| {
        format!("its data has changed unusually since point {}", clean.id)
    };
    match (operation.kind, started_point(state, standby, operation)) {
        (Kind::UnplannedFailover | Kind::PlannedFailover, Some(point)) => {
            warnings.extend(state.change_before(point).map(unusual));
            warnings.extend(state.suspicion(point).map(|it| format!("its point is suspect: {it}")));
            if state.is_unassessed(point) {
                warnings.push("its point is still being checked for an unusual change".into());
            }
            if let lacking @ 1.. = point.missing_disks().len() + point.excluded_disks.len() {
                warnings.push(format!("the standby lacks {lacking} of the original's disks"));
            }
        }
        (Kind::Failback, Some(start)) if is_of_original => {
            warnings.extend(state.change_before(start).map(unusual));
        }
        (Kind::Failback, _) => warnings.extend(state.change_on_disks(side).map(unusual)),
        (Kind::Commit, _) if present(state, key).is_some_and(|it| it.state != "off") => {
            let text = "the original may be running, and its last writes are in no point: turn \
                        it off, and back it up before you delete it";
            warnings.push(text.to_owned());
        }
        (Kind::Commit, start) if present(state, key).is_some() && !standby.is_torn() => {
            let is_last = |it: &Point| {
                it.consistency == Consistency::Off && it.committed_ms >= standby.turned_off_ms
            };
            let text =
                "the original's last writes are in no point: back it up before you delete it";
            warnings.extend(
                (!state.latest(key).or(start).is_some_and(is_last)).then(|| text.to_owned()),
            );
        }
        (Kind::Undo, _) => {
            let of_original = state.change_on_disks(key).or(change.filter(|_| is_of_original));
            warnings.extend(of_original.map(unusual));
        }
        _ => {}
    }
    if operation.kind == Kind::Failback
        && present(state, key).is_some_and(|it| it.state == "running")
    {
        let text = "the original has been running, too: its own writes stay only as a point";
        warnings.push(text.to_owned());
    }
    if !state.hosts.contains_key(&standby.host)
        && let Some(last) = standby.active().and_then(|it| state.latest(it))
    {
        let since = moment(last.taken_ms);
        warnings.push(format!("the standby's host is lost, with what it wrote after {since}"));
    }
    warnings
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
    let mut items = effect(state, original, operation);
    let described = Vec::from_iter(steps.iter().map(|it| it.describe()));
    items.push(PlanItem::new("steps", described.join(", ")));
    let admitted = Some(operation.log.warnings.clone()).filter(|it| !it.is_empty());
    let warnings = admitted.unwrap_or_else(|| warnings(state, original, operation)).into_iter();
    items.extend(warnings.map(|it| PlanItem::new(PlanItem::WARNING, it)));
    if !state.plans_switches(original, standby) {
        let text = "until the coordinators and both hosts are upgraded, the hosts check nothing \
                    first, and a failback replaces the original as `restore --overwrite` does";
        items.push(PlanItem::new(PlanItem::WARNING, text));
        return Some((items, jobs));
    }
    if operation.kind == Kind::PlannedFailover
        && let Some(last) = standby.last_update.as_ref().filter(|it| !it.failure.is_empty())
        && last.operation() == Kind::Update
    {
        let text = format!("its last update failed {}; then back the VM up", last.failure);
        items.push(PlanItem::new(PlanItem::OBSTACLE, text));
    }
    items.extend(disks(state, original, operation));
    for &step in &steps {
        let current = CurrentStep { original, standby, operation, step, live, cx };
        match step {
            Step::CheckOriginal if steps.contains(&Step::Rebuild) => {}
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
                        check.work.present_disks = present_disks(state, standby);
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

/// What the hosts cannot say of disks and networks, because they judge an earlier point.
fn disks(state: &State, key: &VmKey, operation: &Operation) -> Vec<PlanItem> {
    let running = state.standbys.vms[key].active().unwrap_or(key);
    let chosen = operation.point.and_then(|id| state.points.get(&id));
    let Some(point) = chosen.or(state.latest(running)) else { return Vec::new() };
    let mapped = operation.options.switches.iter().map(|it| format!("{} for {}", it.to, it.from));
    let mut items = Vec::from_iter(mapped.map(|it| PlanItem::new("network", it)));
    if chosen.is_some() || !operation.options.to_host.is_empty() {
        let folder = if chosen.is_some() { "the standby's" } else { "the host's default" };
        items.extend(point.disks.iter().map(|it| {
            let text = format!("{}: {} bytes, in {folder} folder", it.slot, it.size_bytes);
            PlanItem::new("disk", text)
        }));
    }
    let standby = &state.standbys.vms[key];
    if let Some(start) =
        state.standby_point(standby).filter(|_| !operation.options.to_host.is_empty())
    {
        for PresentDisk { slot, size_bytes } in
            present_disks(state, standby).into_iter().skip(start.disks.len())
        {
            let text = format!(
                "the rebuilt original lacks a disk, so the failback stops before the shutdown: \
                 then attach an empty one of {size_bytes} bytes for {slot}, and repeat it"
            );
            items.push(PlanItem::new(PlanItem::WARNING, text));
        }
    }
    items
}

/// The disks that the next backup of a standby that has taken over will read.
fn present_disks(state: &State, standby: &Standby) -> Vec<PresentDisk> {
    let Some(active) = standby.active() else { return Vec::new() };
    let own = state.latest(active).filter(|it| it.origin() == active);
    let missing = own.map(Point::missing_disks).unwrap_or_default();
    let all = present(state, active).into_iter().flat_map(|vm| &vm.disks);
    all.filter(|disk| missing.iter().all(|it| it.slot != disk.slot))
        .map(|it| PresentDisk { slot: it.slot.clone(), size_bytes: it.size_bytes })
        .collect()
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

/// Where the VM runs afterwards, and with which data.
fn effect(state: &State, key: &VmKey, operation: &Operation) -> Vec<PlanItem> {
    let (standby, home) = (&state.standbys.vms[key], host_of(state, key));
    let (name, home) = (&standby.name, home.unwrap_or(&operation.options.to_host));
    let last = || Some("a last backup, after the shutdown".to_owned());
    let set_aside = format!("what the standby wrote stays only as points of \"{name} (standby)\"");
    let (host, point, data) = match operation.kind {
        Kind::PlannedFailover => (&standby.host, last(), "nothing is lost".to_owned()),
        Kind::UnplannedFailover if standby.failover.is_none() || operation.point.is_some() => {
            let (id, taken_ms) = match started_point(state, standby, operation) {
                Some(point) => (point.id.to_string(), point.taken_ms),
                None => (standby.report.point_id.clone(), standby.report.taken_unix_ms),
            };
            let mut lost = format!("it lacks what was written after {}", moment(taken_ms));
            if standby.failover.is_some() {
                lost += "; the standby is shut down, and its data stays only as recovery points";
            }
            (&standby.host, Some(id), lost)
        }
        Kind::UnplannedFailover => (&standby.host, None, "the standby starts as it is".into()),
        Kind::Failback if !state.hosts.contains_key(&standby.host) => {
            let point = standby.active().and_then(|it| state.latest(it));
            (home, point.map(|it| it.id.to_string()), "the standby's last backup".to_owned())
        }
        Kind::Failback => {
            let kept = format!("the original's own data stays as points of \"{name} (original)\"");
            (home, last(), format!("nothing of the standby is lost; {kept}"))
        }
        Kind::Undo if standby.failover.is_some() => {
            (home, standby.overwritten.map(|it| it.to_string()), set_aside)
        }
        Kind::Undo => (home, None, "the original starts as it is".into()),
        Kind::Commit => (&standby.host, None, "nothing is deleted; no failback can follow".into()),
        _ => return Vec::new(),
    };
    let lines = [("host", Some(host.clone())), ("point", point), ("data", Some(data))];
    lines.into_iter().filter_map(|(kind, text)| Some(PlanItem::new(kind, text?))).collect()
}
