//! Jobs and backups.

use std::collections::{BTreeSet, BinaryHeap};

use outrider_coordinator::api::operator::access::users;
use outrider_coordinator::api::operator::job_view;
use outrider_proto::rpc::operator_server::Operator;
use outrider_proto::{json, rpc};
use outrider_state::State;
use outrider_state::access::users::PeopleChange;
use outrider_state::jobs::{End, Job, Stage};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Console;
use crate::http::call::Call;
use crate::http::dispatch::Who;
use crate::http::download::{CSV, attached};
use crate::http::error::{Answer, Failure, json_of};
use crate::http::spreadsheet;

/// Default number of jobs in a list. A spreadsheet has all.
const ROWS: usize = 100;
const DAY_MS: u64 = 24 * 3_600_000;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Wanted {
    vm: String,
    state: String,
    /// A host that worked on the job.
    host: String,
    /// The group that the job's VM is in now.
    group: String,
    /// Only jobs that were created in so many days until now.
    days: Option<u32>,
    limit: usize,
    format: String,
}

pub(crate) async fn list(call: Call) -> Answer {
    let Wanted { vm, state, host, group, days, limit, format } = call.query()?;
    let as_csv = spreadsheet::is_wanted(&format)?;
    let (sight, now) = (call.sight().await?, call.console.now_ms());
    let vm = (!vm.is_empty()).then(|| sight.vm(&vm)).transpose()?;
    let group = (!group.is_empty()).then(|| sight.group(&group)).transpose()?;
    let members = group.map(|id| BTreeSet::from_iter(sight.state.members(id)));
    let since = days.map_or(0, |days| now.saturating_sub(u64::from(days) * DAY_MS));
    let found = sight.state.jobs.iter().filter(|job| {
        job.created_ms >= since
            && may_be(job, &state)
            && vm.as_ref().is_none_or(|vm| job.vm == *vm)
            && members.as_ref().is_none_or(|members| members.contains(&job.vm))
            && (host.is_empty() || job.was_held_by(&host))
    });
    let limit = match limit {
        0 if as_csv => usize::MAX,
        0 => ROWS,
        limit => limit,
    };
    let found = newest_first(&call.console, found)
        .filter(|job| ["", "running", &job.state].contains(&state.as_str()))
        .take(limit);
    if as_csv {
        let name = format!("outrider-jobs-{}.csv", spreadsheet::day(now));
        return Ok(attached(&name, CSV, None, spreadsheet(found)));
    }
    let jobs: Vec<Value> = found.map(|job| json::job(&job)).collect();
    let pruned = sight.state.jobs.pruned();
    let removed = json!({ "jobs": pruned.jobs, "ended_until_unix_ms": pruned.ended_until_ms });
    Ok(json_of(json!({ "jobs": jobs, "removed": removed, "filters": filters(&sight.state) })))
}

/// Whether a job may be shown in this state. It spares converting most of those that are not.
fn may_be(job: &Job, state: &str) -> bool {
    state.is_empty()
        || match job.stage {
            Stage::Pending { .. } => state == "pending",
            Stage::Leased(_) => true,
            Stage::Ended { end: End::Completed, .. } => state.starts_with("completed"),
            Stage::Ended { end: End::Failed, .. } => state == "failed",
            Stage::Ended { end: End::Cancelled, .. } => state == "cancelled",
        }
}

/// The names by which lists can be filtered.
pub(crate) fn filters(state: &State) -> Value {
    let groups: BTreeSet<&String> = state.groups.values().map(|group| &group.name).collect();
    json!({ "groups": groups, "hosts": state.hosts.keys().collect::<Vec<_>>() })
}

/// Sorts and converts jobs as they are taken from the iterator.
pub(crate) fn newest_first<'j>(
    console: &Console,
    jobs: impl Iterator<Item = &'j Job>,
) -> impl Iterator<Item = rpc::Job> {
    // Why a job waits also depends on jobs that the caller may not see.
    let (outlook, whole) = (console.leader.outlook(), console.read(State::clone));
    let mut heap: BinaryHeap<_> = jobs.map(|job| (job.number, job.created_ms, job.id)).collect();
    std::iter::from_fn(move || heap.pop())
        .filter_map(move |(_, _, id)| Some(job_view(&whole, &outlook, whole.jobs.get(id)?)))
}

fn spreadsheet(jobs: impl Iterator<Item = rpc::Job>) -> String {
    let row = |job: rpc::Job| {
        let stats = job.stats.unwrap_or_default();
        let texts = [&job.job_id, &job.kind, &job.vm_name, &job.state, &job.host, &job.reason];
        let mut cells = Vec::from(texts.map(|cell| spreadsheet::text(cell)));
        cells.extend(
            [job.created_unix_ms, job.ended_unix_ms]
                .map(|at| spreadsheet::time((at > 0).then_some(at))),
        );
        cells.extend([stats.read_bytes, stats.sent_bytes].map(|bytes| bytes.to_string()));
        cells
    };
    let headers = "Job,Kind,VM,State,Host,Reason,Created (UTC),Ended (UTC),Bytes read,Bytes sent";
    spreadsheet::sheet(headers, jobs.map(row))
}

pub(crate) async fn one(call: Call) -> Answer {
    let sight = call.sight().await?;
    let job = sight.job(&call.parameter("job"))?;
    let job = newest_first(&call.console, std::iter::once(job)).next();
    Ok(json_of(json!({ "job": job.as_ref().map(json::job) })))
}

pub(crate) async fn cancel(call: Call) -> Answer {
    let job_id = call.sight().await?.job(&call.parameter("job"))?.id.to_string();
    let request = rpc::CancelJobRequest { job_id, discard: false };
    let job = call.console.operator.cancel_job(call.ask(request)).await?.into_inner();
    Ok(json_of(json!({ "job": json::job(&job) })))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct BackUp {
    vm: String,
    group: String,
    kind: String,
}

pub(crate) async fn back_up(call: Call) -> Answer {
    let BackUp { vm, group, kind } = call.json()?;
    let kinds =
        [rpc::BackupKind::Incremental, rpc::BackupKind::Full, rpc::BackupKind::ConsistencyCheck];
    let named = kinds.into_iter().find(|known| json::kind(*known) == kind);
    let kind = match named {
        Some(kind) => kind,
        None if kind.is_empty() => rpc::BackupKind::Incremental,
        None => {
            let known = kinds.map(json::kind).join(", ");
            return Err(Failure::bad(format!(
                "{kind:?} is not a kind of backup; there are {known}"
            )));
        }
    };
    let request = rpc::RunBackupRequest { vm, group, kind: kind.into(), ..Default::default() };
    let reply = call.console.operator.run_backup(call.ask(request)).await?.into_inner();
    let jobs: Vec<Value> = reply.jobs.iter().map(json::job).collect();
    Ok(json_of(json!({ "jobs": jobs })))
}

/// Until when the caller has seen failed jobs, Unix milliseconds. API tokens have seen none.
fn seen_until(call: &Call) -> u64 {
    let Some(who) = call.who.as_ref().filter(|who| who.session.is_some()) else { return 0 };
    let user = |state: &State| {
        let user = state.people.users.get(&who.name)?;
        // What failed before there was the user is for others.
        Some(user.failures_seen_ms.max(user.created_ms))
    };
    call.console.read(user).unwrap_or_default()
}

pub(crate) async fn failures(call: Call) -> Answer {
    let since = seen_until(&call);
    let state = call.sight().await?.state;
    let failed = state.jobs.iter().filter(
        |job| matches!(job.stage, Stage::Ended { at_ms, end: End::Failed } if at_ms > since),
    );
    Ok(json_of(json!({ "failures": failed.count(), "since_unix_ms": since })))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Nothing {}

pub(crate) async fn see_failures(call: Call) -> Answer {
    let Nothing {} = call.json()?;
    let Some(Who { name, session: Some(_), .. }) = call.who.clone() else {
        return Err(Failure::bad("an API token sees nothing; log in as a user"));
    };
    users::propose(&call.console.leader, PeopleChange::SeeFailures { user: name }).await?;
    Ok(json_of(json!({})))
}
