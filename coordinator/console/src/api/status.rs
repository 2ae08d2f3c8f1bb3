//! The fabric as a whole, and the overview page.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use outrider_control::alarm::Code;
use outrider_control::protection::{Condition, Summary};
use outrider_coordinator::acting::scope;
use outrider_coordinator::api::operator::Sight;
use outrider_proto::ids::VmKey;
use outrider_proto::rpc::operator_server::Operator;
use outrider_proto::{json, rpc};
use outrider_state::State;
use serde_json::{Value, json};

use crate::Console;
use crate::api::jobs;
use crate::http::call::Call;
use crate::http::error::{Answer, Failure, json_of};

/// Maximum numbers of VMs at risk, of protected VMs and of running jobs that the overview lists.
const NAMED: usize = 50;
const PROTECTED: usize = 20;
const RUNNING: usize = 20;
/// Number of moves that the overview lists, and of VMs in the list of the largest.
const MOVES: usize = 5;
const LARGEST: usize = 10;
/// Number of days whose recovery points are used to estimate how fast storage fills.
const PACE_DAYS: u64 = 7;
const DAY_MS: u64 = 24 * 3_600_000;
/// How long that estimate is reused. It reads all recovery points, and changes slowly.
const PACE_LASTS_MS: u64 = 10 * 60_000;

/// When growth was last estimated, Unix milliseconds, and the bytes per day.
pub(crate) type Growth = Mutex<(u64, Option<u64>)>;

/// The status as the caller may see it.
async fn reply(call: &Call) -> Result<rpc::StatusReply, Failure> {
    let request = call.ask(rpc::StatusRequest {});
    let whole = call.console.operator.status(request).await?.into_inner();
    Ok(if scope().is_confined() { confined(whole, &call.sight().await?) } else { whole })
}

/// Replaces what a status says about VMs. The machines of the fabric concern everyone.
fn confined(mut whole: rpc::StatusReply, sight: &Sight) -> rpc::StatusReply {
    let (state, counts) = (&sight.state, sight.counts());
    whole.alarm_list.retain(|alarm| match alarm.object.split_once('/') {
        Some(("vm", key)) => key.parse::<VmKey>().is_ok_and(|key| state.vms.contains_key(&key)),
        Some(("group", name)) => state.groups.values().any(|group| group.name == name),
        Some(("host" | "storage" | "coordinator", _)) | None => true,
        Some(_) => false,
    });
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let conditions = counts.iter().map(|(condition, vms)| rpc::ConditionCount {
        condition: condition.as_str().to_owned(),
        vms: count(*vms),
    });
    rpc::StatusReply {
        alarms: whole.alarm_list.iter().map(|a| format!("{}; {}", a.what, a.next)).collect(),
        vms: count(state.vms.len()),
        vms_protected: count(counts.get(&Condition::Protected).copied().unwrap_or_default()),
        vms_lacking_disks: count(counts.get(&Condition::Incomplete).copied().unwrap_or_default()),
        conditions: conditions.collect(),
        unprotected: sight.worst(Condition::is_at_risk, NAMED),
        jobs_running: count(state.jobs.running().count()),
        points: state.points.len() as u64,
        open_duties: count(state.duties.values().filter(|duty| duty.is_open()).count()),
        ..whole
    }
}

pub(crate) async fn status(call: Call) -> Answer {
    Ok(json_of(json!({ "status": json::status(&reply(&call).await?) })))
}

pub(crate) async fn alarms(call: Call) -> Answer {
    let status = json::status(&reply(&call).await?);
    Ok(json_of(json!({ "alarms": status["alarm_list"], "stale": status["stale"] })))
}

pub(crate) async fn coordinators(call: Call) -> Answer {
    let status = json::status(&reply(&call).await?);
    let (members, leader) = (&status["members"], &status["leader_id"]);
    Ok(json_of(json!({ "coordinators": members, "leader_id": leader })))
}

pub(crate) async fn hosts(call: Call) -> Answer {
    let request = call.ask(rpc::ListHostsRequest {});
    let hosts = call.console.operator.list_hosts(request).await?.into_inner().hosts;
    Ok(json_of(json!({ "hosts": hosts.iter().map(json::host).collect::<Vec<_>>() })))
}

pub(crate) async fn storage(call: Call) -> Answer {
    let reply = reply(&call).await?;
    let room = room(&call.console, &reply);
    let mut status = json::status(&reply);
    let pace = room["growth_of_each_bytes_per_day"].as_u64();
    let nodes = status["storage"].as_array_mut().into_iter().flatten();
    for (shown, node) in nodes.zip(&reply.storage) {
        shown["days_until_full"] = days_until_full(node, pace).into();
    }
    let (nodes, layout) = (&status["storage"], &status["layout"]);
    let largest = largest(&call.sight().await?.state);
    Ok(json_of(json!({ "storage": nodes, "layout": layout, "room": room, "largest": largest })))
}

/// In how many days a storage node is full. `None`: it does not grow, or that is not known. A node
/// that has run for a day knows best; for others, `pace` is what recovery points add to each.
fn days_until_full(node: &rpc::StorageNodeStatus, pace: Option<u64>) -> Option<u64> {
    if node.growth_bytes_per_day.is_some() {
        return node.full_in_days.map(u64::from);
    }
    let free = node.free_bytes;
    pace.filter(|pace| *pace > 0 && free > 0).map(|pace| free / pace)
}

/// The VMs whose recovery points have added most to storage.
fn largest(state: &State) -> Vec<Value> {
    let mut added: BTreeMap<&VmKey, (u64, u64, &str)> = BTreeMap::new();
    for point in state.points.values() {
        let of_vm = added.entry(&point.vm).or_default();
        *of_vm = (of_vm.0 + point.stats.stored_bytes, of_vm.1 + 1, point.vm_name.as_str());
    }
    let mut added: Vec<_> = added.into_iter().collect();
    added.sort_by_key(|(_, (bytes, ..))| std::cmp::Reverse(*bytes));
    let shown = added.into_iter().take(LARGEST).map(|(vm, (bytes, points, name))| {
        json!({ "vm": vm.to_string(), "name": name, "stored_bytes": bytes, "points": points })
    });
    shown.collect()
}

fn latest_moves(state: &State, most: usize) -> Vec<Value> {
    let shown = state.moves.latest().take(most).map(|one| {
        json!({
            "vm": one.vm.to_string(), "name": one.name, "from": one.from, "to": one.to, "unix_ms": one.at_ms,
        })
    });
    shown.collect()
}

pub(crate) async fn moves(call: Call) -> Answer {
    let moves = latest_moves(&call.sight().await?.state, usize::MAX);
    Ok(json_of(json!({ "moves": moves })))
}

/// Used and free space of the storage nodes, and how long the space lasts at the rate of the last
/// days.
fn room(console: &Console, reply: &rpc::StatusReply) -> Value {
    let pace = recent_pace(console);
    let sum = |of: fn(&rpc::StorageNodeStatus) -> u64| reply.storage.iter().map(of).sum::<u64>();
    let known = reply.storage.iter().filter(|node| node.free_bytes > 0).count() as u64;
    let of_each = pace.map(|pace| pace / known.max(1));
    // Chunks are spread over all nodes, so the first one that is full is the limit.
    let days = reply.storage.iter().filter_map(|node| days_until_full(node, of_each)).min();
    let steady =
        days.is_none() && reply.storage.iter().all(|node| node.growth_bytes_per_day.is_some());
    json!({
        "stored_bytes": sum(|node| node.stored_bytes), "free_bytes": sum(|node| node.free_bytes),
        "usable_bytes": console.read(|state| usable_bytes(state, &reply.storage)),
        "growth_bytes_per_day": pace, "growth_of_each_bytes_per_day": of_each, "days_until_full": days,
        "steady": steady,
    })
}

/// How much more backup data fits, counting each byte once. Every node takes the share of its
/// placement groups, so the first one that is full is the limit. `None` while no node reports.
fn usable_bytes(state: &State, nodes: &[rpc::StorageNodeStatus]) -> Option<u64> {
    let layout = &state.storage.layout;
    let limits = nodes.iter().filter_map(|status| {
        let node = status.node.as_ref().filter(|node| node.online)?;
        let place = layout.nodes.iter().position(|name| *name == node.name)?;
        let held = layout.pgs.iter().flatten().filter(|other| usize::from(**other) == place);
        status.free_bytes.saturating_mul(layout.pgs.len() as u64).checked_div(held.count() as u64)
    });
    limits.min()
}

/// [`pace`], computed at most once in [`PACE_LASTS_MS`].
fn recent_pace(console: &Console) -> Option<u64> {
    let now = console.now_ms();
    let mut growth = console.growth.lock().unwrap_or_else(PoisonError::into_inner);
    if now.abs_diff(growth.0) >= PACE_LASTS_MS {
        *growth = (now, pace(&console.read(State::clone), now));
    }
    growth.1
}

/// Bytes per day that recovery points added. `None` if there are less than two days of data.
fn pace(state: &State, now: u64) -> Option<u64> {
    let since = now.saturating_sub(PACE_DAYS * DAY_MS);
    let first = state.points.values().map(|point| point.committed_ms).min()?;
    let days = now.saturating_sub(first.max(since)) / DAY_MS;
    let recent = state.points.values().filter(|point| point.committed_ms >= since);
    let added: u64 = recent.map(|point| point.stats.stored_bytes).sum();
    (days >= 2).then(|| added / days)
}

pub(crate) async fn overview(call: Call) -> Answer {
    let sight = call.sight().await?;
    let status = rpc::StatusReply { unprotected: Vec::new(), ..reply(&call).await? };
    let (state, counts) = (&sight.state, sight.counts());
    let count = |condition| counts.get(&condition).copied().unwrap_or_default();
    let at_risk: usize = Condition::ALL.into_iter().filter(|c| c.is_at_risk()).map(count).sum();
    let counts = BTreeMap::from(Condition::ALL.map(|c| (c.as_str(), count(c))));
    let newest = sight.vms().filter_map(|(_, _, protection)| protection?.newest_ms).max();
    let summary = Summary::of(sight.vms().filter_map(|(_, _, protection)| protection));
    let list = |vms: Vec<rpc::Vm>| vms.iter().map(json::vm).collect::<Vec<_>>();
    let running = state.jobs.running().map(|(job, _)| job);
    let running = jobs::newest_first(&call.console, running).take(RUNNING);
    let shown = json::status(&status);
    Ok(json_of(json!({
        "now_unix_ms": call.console.now_ms(), "total": state.vms.len(), "counts": counts, "at_risk": at_risk,
        "vms": list(sight.worst(Condition::is_at_risk, NAMED)), "newest_point_unix_ms": newest.unwrap_or_default(),
        "protected": list(sight.worst(|condition| condition == Condition::Protected, PROTECTED)),
        "jobs": running.map(|job| json::job(&job)).collect::<Vec<_>>(),
        "jobs_running": status.jobs_running, "alarms": shown["alarm_list"], "room": room(&call.console, &status),
        "hosts_up": status.hosts_up, "hosts_down": status.hosts_down, "storage": shown["storage"],
        "storage_unreadable": status.alarm_list.iter().any(|alarm| alarm.code == Code::StorageUnreadable.as_str()),
        "severity": summary.severity.as_str(), "without_point": summary.without_point,
        "points": status.points, "moves": latest_moves(state, MOVES),
    })))
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn usable_space_counts_each_byte_once_and_ends_with_the_fullest_node() {
        let mut state = World::new().state;
        let nodes = [("s1", 60), ("s2", 40), ("s3", 60)].map(|(name, free_bytes)| {
            let node = rpc::StorageNode { name: name.into(), online: true, ..Default::default() };
            rpc::StorageNodeStatus { node: Some(node), free_bytes, ..Default::default() }
        });
        assert_eq!(usable_bytes(&state, &nodes), Some(40));
        state.storage.layout.pgs = vec![vec![0, 1], vec![1, 2], vec![2, 0]];
        assert_eq!(usable_bytes(&state, &nodes), Some(60));
        assert_eq!(usable_bytes(&state, &[]), None);
    }
}
