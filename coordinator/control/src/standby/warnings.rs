//! The notes of an operation. They only inform: what stops it is in `risks` and `start_point`. Pure.

use outrider_proto::ids::VmKey;
use outrider_proto::rpc::{StandbyOperation as Kind, StandbyPhase};
use outrider_state::State;
use outrider_state::facts::Consistency;
use outrider_state::points::Point;
use outrider_state::points::unusual_change::UnusualChange;
use outrider_state::retention::moment;
use outrider_state::standby::{Operation, Standby};

use super::plan::{ROLLED_BACK, host_of};
use super::{fitness, sides, witnesses};
use crate::instances::present;
use crate::schedule::LeaderFacts;

/// The point that an unplanned failover starts from.
pub(super) fn started_point<'s>(
    state: &'s State,
    standby: &Standby,
    of: &Operation,
) -> Option<&'s Point> {
    of.point.map_or(state.point_on_standby(standby), |id| state.points.get(&id))
}

/// What the plan and the result of an operation warn of.
pub fn warnings(state: &State, key: &VmKey, operation: &Operation) -> Vec<String> {
    let (standby, mut warnings) = (&state.standbys.vms[key], Vec::new());
    let unusual = |(clean, _): (&Point, &UnusualChange)| {
        format!("the VM's data has changed unusually since recovery point {}", clean.id)
    };
    match (operation.kind, started_point(state, standby, operation)) {
        // A point with one of these flaws starts only if the operator has named it.
        (Kind::UnplannedFailover, Some(point)) => {
            let choice = state.choose_point(key, u64::MAX);
            warnings
                .extend(choice.filter(|own| own.point.id == point.id).and_then(|own| own.note()));
            warnings.extend(state.change_before(point).map(unusual));
            if let Some(cause) = state.infection_cause(point) {
                warnings.push(format!("the standby's recovery point {}", cause.flaw));
            }
            warnings.extend(
                state
                    .suspicion(point)
                    .map(|it| format!("the standby's recovery point is suspect: {it}")),
            );
            if standby.failover.is_none() && state.is_rolled_back(key, point) {
                warnings.push(ROLLED_BACK.to_owned());
            }
            if state.is_unassessed(point) {
                warnings.push(
                    "the standby's recovery point is still being checked for an unusual change"
                        .into(),
                );
            }
        }
        (Kind::Commit, _) if present(state, key).is_some_and(|it| !it.state.is_off()) => {
            let text = "the original may be running, and its last changes are in no backup: turn \
                        it off, and back it up before you delete it";
            warnings.push(text.to_owned());
        }
        (Kind::Commit, start)
            if present(state, key).is_some() && !standby.is_overwritten_and_unused() =>
        {
            let is_last = |it: &Point| {
                it.consistency == Consistency::Off && it.committed_ms >= standby.turned_off_ms
            };
            let text =
                "the original's last changes are in no backup: back it up before you delete it";
            warnings.extend(
                (!state.latest(key).or(start).is_some_and(is_last)).then(|| text.to_owned()),
            );
        }
        _ => {}
    }
    warnings.extend(newer_point_warning(state, key, operation));
    warnings.extend(sides::warnings(state, key, operation.kind));
    if state.is_standby_lost(standby)
        && let Some(last) = standby.active().and_then(|it| state.latest(it))
    {
        let since = moment(last.taken_ms);
        warnings
            .push(format!("the standby's host is lost, and so are the VM's changes after {since}"));
    }
    if matches!(operation.kind, Kind::Failback | Kind::Undo)
        && !state.hosts.contains_key(&standby.host)
        && let Some(host) = state.moved_standby_host(standby)
    {
        warnings.push(format!(
            "host {} kept the standby, and was removed: afterwards, delete the standby's files on \
             host {host}, and name another host with `outrider standby edit`",
            standby.host
        ));
    }
    if matches!(operation.kind, Kind::PlannedFailover | Kind::UnplannedFailover) {
        if let lacking @ 1.. = lacking_disks(state, key, operation) {
            warnings.push(format!("the standby lacks {lacking} of the original's disks"));
        }
        warnings.extend(fitness::stray_warning(state, standby));
        if let Some(why) = &standby.start_failure {
            warnings.push(format!("the standby did not start in its last failover: {why}"));
        }
        if let Some(test) = standby.last_test.as_ref().filter(|test| !test.failure.is_empty()) {
            warnings.push(format!("the standby's last test failed {}", test.failure));
        }
    }
    warnings
}

/// A standby that cannot be updated starts with older data. The newer point stays restorable.
fn newer_point_warning(state: &State, key: &VmKey, operation: &Operation) -> Option<String> {
    let standby = &state.standbys.vms[key];
    let starts_as_it_is = operation.kind == Kind::UnplannedFailover
        && operation.point.is_none()
        && standby.failover.is_none();
    // A changed standby takes no update before a resync.
    let is_changed = standby.report.phase() == StandbyPhase::Changed;
    if !starts_as_it_is || is_changed || state.unusual_change_of(key).is_some() {
        return None;
    }

    let is_better = |point: &&Point| {
        state.is_ahead_of_standby(point, standby)
            && state.suspicion(point).is_none()
            && !state.is_tainted(point)
    };
    let newer = state.latest(key).filter(is_better)?;
    Some(format!(
        "the standby lacks the newer recovery point of {}: to start with that data, fail this VM \
         over alone with `--point {}`, which needs the storage nodes",
        moment(newer.taken_ms),
        newer.id
    ))
}

/// How many of the original's disks a failover leaves behind.
pub(super) fn lacking_disks(state: &State, key: &VmKey, operation: &Operation) -> usize {
    if operation.kind == Kind::UnplannedFailover {
        let point = started_point(state, &state.standbys.vms[key], operation);
        return point.map_or(0, |point| sides::count_lacking_disks(state, key, point));
    }

    // The last backup obeys today's exclusions. After a failback, the newest points are those of
    // the standby, which never had the disks that cannot be read.
    let own_point = state.history(key).into_iter().rfind(|point| point.origin() == key);
    own_point.map_or(0, |point| point.missing_disks().len()) + state.count_excluded_disks(key)
}

/// The host of the original, if an unplanned failover can ask neither it nor its cluster.
pub fn unconfirmed_host<'s>(
    state: &'s State,
    live: &LeaderFacts,
    key: &VmKey,
    kind: Kind,
) -> Option<&'s String> {
    let host = host_of(state, key).filter(|_| kind == Kind::UnplannedFailover)?;

    (!live.attached.contains_key(host) && witnesses::of(state, live, key).is_empty())
        .then_some(host)
}

/// What only a dry run says, because it is of no use once the operation is over.
pub(super) fn precautions(
    state: &State,
    live: &LeaderFacts,
    key: &VmKey,
    kind: Kind,
) -> Vec<String> {
    let standby = &state.standbys.vms[key];
    let mut warnings = Vec::new();

    if let Some(host) = unconfirmed_host(state, live, key, kind) {
        warnings.push(format!(
            "the agent on host {host} is not connected, and no other node of a cluster can be \
             asked, so the original may still be running"
        ));
    }

    if kind == Kind::UnplannedFailover && standby.to_verify.is_some() {
        warnings.push(format!(
            "the comparison of the standby with its last backup needs the storage nodes: if they \
             are lost, start the standby as it is with {}",
            sides::local_failover(standby)
        ));
    }

    let policy = state.standby_policy(standby.active().unwrap_or(key));
    for name in policy.into_iter().flat_map(|policy| &policy.start_order) {
        if state.standbys.vms.values().all(|other| other.name != *name) {
            warnings.push(format!(
                "the start order names {name:?}, but no standby has that name: correct it with \
                 `outrider standby edit --start-order`"
            ));
        }
    }
    warnings
}
