//! VMs and their recovery points.

use outrider_proto::rpc::operator_server::Operator;
use outrider_proto::{json, rpc};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::jobs;
use crate::http::call::Call;
use crate::http::error::{Answer, json_of};

/// Default and maximum number of rows.
const ROWS: usize = 100;
const MOST: usize = 1_000;
/// Number of jobs on a VM's page.
const JOBS: usize = 20;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Wanted {
    /// Part of the name. Case is ignored.
    search: String,
    condition: String,
    /// Name or id of the group.
    group: String,
    host: String,
    limit: usize,
    offset: usize,
}

pub(crate) async fn list(call: Call) -> Answer {
    let wanted: Wanted = call.query()?;
    let sight = call.sight().await?;
    let (search, group) = (wanted.search.to_lowercase(), sight.group(&wanted.group).ok());
    let is = |wanted: &str, found: Option<&str>| wanted.is_empty() || found == Some(wanted);
    let found = sight.vms().filter(|(_, vm, protection)| {
        is(&wanted.condition, protection.map(|found| found.condition.as_str()))
            && is(&wanted.host, vm.host.as_deref())
            && (wanted.group.is_empty()
                || group.is_some() && group == protection.and_then(|found| found.group))
    });
    let found = found.map(|(key, vm, _)| (vm.name.to_lowercase(), key));
    let mut found: Vec<_> = found.filter(|(name, _)| name.contains(&search)).collect();
    found.sort_unstable();
    let limit = if wanted.limit == 0 { ROWS } else { wanted.limit.min(MOST) };
    let rows = sight.show_vms(found.iter().skip(wanted.offset).take(limit).map(|(_, key)| *key));
    let rows: Vec<Value> = rows.iter().map(json::vm).collect();
    Ok(json_of(
        json!({ "vms": rows, "total": found.len(), "filters": jobs::filters(&sight.state) }),
    ))
}

pub(crate) async fn one(call: Call) -> Answer {
    let sight = call.sight().await?;
    let key = sight.vm(&call.parameter("vm"))?;
    let vm = sight.show_vms([&key]).first().map(json::vm);
    let latest = sight.state.latest(&key).map(|point| point.id);
    let points = sight.state.history(&key).into_iter().rev().enumerate();
    let points = points.filter(|(at, point)| *at < MOST || Some(point.id) == latest);
    let points: Vec<Value> =
        points.map(|(_, point)| json::point(&sight.show_point(point))).collect();
    let own = sight.state.jobs.iter().filter(|job| job.vm == key);
    let jobs: Vec<Value> =
        jobs::newest_first(&call.console, own).take(JOBS).map(|job| json::job(&job)).collect();
    Ok(json_of(json!({ "vm": vm, "points": points, "latest_point_id": latest, "jobs": jobs })))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct WantedPoints {
    vm: String,
    limit: usize,
}

pub(crate) async fn points(call: Call) -> Answer {
    let WantedPoints { vm, limit } = call.query()?;
    let request = call.ask(rpc::ListPointsRequest { vm });
    let points = call.console.operator.list_points(request).await?.into_inner().points;
    let limit = if limit == 0 { ROWS } else { limit.min(MOST) };
    let rows: Vec<Value> = points.iter().rev().take(limit).map(json::point).collect();
    Ok(json_of(json!({ "points": rows, "total": points.len() })))
}
