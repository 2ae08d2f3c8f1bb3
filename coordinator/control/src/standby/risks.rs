//! Finds the data that a switch would leave behind, or the doubtful data that it would start. Each of
//! these risks stops the switch, unless the request accepts it. Pure.

use outrider_proto::ids::VmKey;
use outrider_proto::risk::Risk;
use outrider_proto::rpc::StandbyOperation as Kind;
use outrider_proto::standby::ACCEPT_LOSS;
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::retention::moment;
use outrider_state::standby::Operation;

use super::warnings::started_point;
use super::{disks, plan, sides};

/// One risk with all harms, so that the operator accepts none unseen.
pub fn loss(state: &State, key: &VmKey, kind: Kind) -> Option<Risk> {
    let harms = match kind {
        Kind::PlannedFailover => Vec::from_iter(unreadable_disks_harm(state, key)),
        Kind::Failback => failback_harms(state, key),
        Kind::Undo => undo_harms(state, key),
        _ => Vec::new(),
    };

    let name = &state.standbys.vms[key].name;
    (!harms.is_empty()).then(|| {
        Risk::new(
            format!("the {kind} of VM {name:?} has not begun: {}", harms.join("; ")),
            ACCEPT_LOSS,
        )
    })
}

/// The risk that a failover starts an intruder's files at the other site.
pub fn infection(state: &State, key: &VmKey, operation: &Operation) -> Option<Risk> {
    let standby = &state.standbys.vms[key];

    match operation.kind {
        Kind::UnplannedFailover => state.infection_risk(started_point(state, standby, operation)?),
        Kind::PlannedFailover => {
            let subject = format!("the data of VM {:?}", standby.name);
            state.infection_cause_of_disks(key)?.risk(&subject)
        }
        _ => None,
    }
}

/// An exclusion, or a group that accepts incomplete points, is the operator's own choice.
fn unreadable_disks_harm(state: &State, key: &VmKey) -> Option<String> {
    if state.policy_of(key).is_some_and(|policy| policy.accept_incomplete) {
        return None;
    }

    let own_point = state.history(key).into_iter().rfind(|point| point.origin() == key)?;
    let paths = Vec::from_iter(own_point.missing_disks().into_iter().map(|disk| disk.path));
    (!paths.is_empty()).then(|| {
        format!(
            "the VM's backups lack {}, so it would run without that data: correct what the backup \
             reports, and back up the VM",
            paths.join(", ")
        )
    })
}

fn failback_harms(state: &State, key: &VmKey) -> Vec<String> {
    let standby = &state.standbys.vms[key];
    let mut harms = Vec::new();

    if sides::is_running(state, key) {
        harms.push(
            "the original is running, too, and the failback overwrites its changes, which are then \
             kept only in a recovery point: turn the original off first, or keep its data with \
             `outrider standby undo`"
                .to_owned(),
        );
    }
    if sides::is_original_newest(state, key) {
        harms.push(
            "the standby was never backed up, so the failback sets the original back to an earlier \
             backup of its own: `outrider standby undo` keeps the original's newer data"
                .to_owned(),
        );
    }

    // A change since the failover is an obstacle that no option accepts.
    let change = standby.active().and_then(|active| state.change_on_disks(active));
    if let Some((clean, _)) = change.filter(|_| plan::infection(state, standby).is_none()) {
        harms.push(unusual_change_harm("standby", clean));
    }
    harms
}

fn undo_harms(state: &State, key: &VmKey) -> Vec<String> {
    let standby = &state.standbys.vms[key];
    if standby.failover.is_none() && sides::is_running(state, key) {
        return Vec::new();
    }

    let since_ms = standby.failover.as_ref().map_or(u64::MAX, |failover| failover.since_ms);
    let of_workload = state.unusual_change_of(standby.active().unwrap_or(key));
    let from_before = of_workload.filter(|(_, change)| change.noticed_ms < since_ms);
    let change = state.change_on_disks(key).or(from_before.filter(|_| standby.failover.is_some()));

    let mut harms = Vec::from_iter(change.map(|(clean, _)| unusual_change_harm("original", clean)));
    harms.extend(failed_failback_harm(state, key));
    harms.extend(interrupted_failover_harm(state, key));
    harms.extend(disks::lost_disk_harms(state, key));
    harms
}

fn unusual_change_harm(side: &str, clean: &Point) -> String {
    format!(
        "the {side}'s data has changed unusually since recovery point {}, so the VM may start with \
         encrypted files: if the data is sound, run `outrider vm clear-change VM --expected`",
        clean.id
    )
}

/// A failback that fails after its last write is followed by a new failover. An operator may take
/// that for the first one, and expect an undo to bring the original's own data back.
fn failed_failback_harm(state: &State, key: &VmKey) -> Option<String> {
    let standby = &state.standbys.vms[key];
    let failover = standby.failover.as_ref().filter(|_| standby.follows_failed_failback())?;

    let branches = state.workloads.lineage(key)?.branches.iter();
    let replaced = branches.filter(|branch| branch.is_failed_over && branch.until_ms.is_some());
    let points = replaced.filter_map(|branch| state.history(&branch.vm).pop());
    let own_point = points.max_by_key(|point| point.committed_ms)?;
    Some(format!(
        "the failed failback has written the standby's data to the original, so the undo goes back \
         only to {}: to get the original's earlier data, restore recovery point {} as a copy",
        moment(failover.since_ms),
        own_point.id
    ))
}

/// A change to another point ends the failover first, and may then fail.
fn interrupted_failover_harm(state: &State, key: &VmKey) -> Option<String> {
    let standby = &state.standbys.vms[key];
    let last_kind = standby.last_operation.as_ref()?.operation();
    let is_interrupted = standby.failover.is_none()
        && standby.interrupted_ms.is_some()
        && last_kind == Kind::UnplannedFailover;

    let point = state.point_on_standby(standby).filter(|point| point.origin() != key)?;
    is_interrupted.then(|| {
        format!(
            "the standby has run in a failover until {}, and the original may lack those changes: \
             `outrider standby failover --unplanned` starts the standby with them",
            moment(point.taken_ms)
        )
    })
}
