//! Jobs and backups.

use std::collections::{BTreeSet, BinaryHeap};

use outrider_api::general::{Empty, ListFilters, ListFormat};
use outrider_api::jobs::{
    BackupRequest, JobAnswer, JobList, JobPage, JobQuery, JobSample, JobTimeline, PrunedJobs,
    UnseenFailures,
};
use outrider_coordinator::api::operator::access::users;
use outrider_coordinator::api::operator::{JobFilter, job_view};
use outrider_proto::rpc;
use outrider_proto::time::DAY_MS;
use outrider_state::State;
use outrider_state::access::users::UserChange;
use outrider_state::jobs::{Job, JobEnd, JobStage};

use crate::auth::caller::Caller;
use crate::console::Console;
use crate::error::{ApiError, ApiResult};
use crate::http::call::{Call, DEFAULT_PAGE_SIZE};
use crate::http::output::JsonOrCsv;
use crate::http::route::Route;
use crate::http::spreadsheet::{self, Spreadsheet};

pub(super) fn routes() -> Vec<Route> {
    outrider_api::job_calls!(Route)
}

async fn back_up(call: Call, request: BackupRequest) -> ApiResult<JobList> {
    let reply = call.operator().back_up(request.into()).await?;
    Ok(JobList::with_skipped(&reply.jobs, &reply.skipped))
}

async fn list(call: Call, query: JobQuery) -> ApiResult<JsonOrCsv<JobPage>> {
    let JobQuery { vm, search, state, kind, host, group, days, offset, limit, format } = query;
    let (visible, now) = (call.visible(), call.console.now_ms());
    let vm = (!vm.is_empty()).then(|| visible.vm(&vm)).transpose()?;
    let group = (!group.is_empty()).then(|| visible.group(&group)).transpose()?;
    let host = visible.host(&host)?;
    let members = group.map(|id| BTreeSet::from_iter(visible.state.members(id)));
    let since_ms = days.map_or(0, |days| now.saturating_sub(u64::from(days) * DAY_MS));
    let vms = vm.map(|vm| BTreeSet::from([vm])).into_iter().chain(members).reduce(|a, b| &a & &b);
    let filter = JobFilter { vms, search, state, kind, host, since_ms, hosts_only: false };
    let limit = match (limit, format) {
        (0, ListFormat::Csv) => usize::MAX,
        (0, ListFormat::Json) => DEFAULT_PAGE_SIZE,
        (limit, _) => limit,
    };
    let mut found = filter.select(&call.console.leader, &visible.state)?.skip(offset.unwrap_or(0));
    let page = found.by_ref().take(limit);
    if format == ListFormat::Csv {
        return Ok(JsonOrCsv::Csv(to_spreadsheet(page, now)));
    }
    let pruned = visible.state.jobs.pruned();
    Ok(JsonOrCsv::Json(JobPage {
        jobs: page.map(|job| (&job).into()).collect(),
        has_more: found.next().is_some(),
        removed: PrunedJobs { jobs: pruned.jobs, ended_until_unix_ms: pruned.ended_until_ms },
        filters: filters(&visible.state),
    }))
}

async fn show(call: Call) -> ApiResult<JobAnswer> {
    let id = call.visible().job(&call.parameter("job"))?;
    Ok((&call.operator().logged_job(id)?).into())
}

async fn timeline(call: Call) -> ApiResult<JobTimeline> {
    let id = call.visible().job(&call.parameter("job"))?;
    let (job, timeline) = (call.operator().logged_job(id)?, call.console.leader.timeline(id));
    let samples = timeline.samples.into_iter().map(|sample| JobSample {
        lease_epoch: sample.epoch.0,
        unix_ms: sample.at_ms,
        read_bytes: sample.read_bytes,
        sent_bytes: sample.sent_bytes,
    });
    Ok(JobTimeline { steps: outrider_api::list(&job.steps), samples: samples.collect() })
}

async fn cancel(call: Call) -> ApiResult<JobAnswer> {
    end_job(&call, false).await
}

async fn discard(call: Call, _: Empty) -> ApiResult<JobAnswer> {
    end_job(&call, true).await
}

async fn end_job(call: &Call, discard: bool) -> ApiResult<JobAnswer> {
    let job_id = call.visible().job(&call.parameter("job"))?.to_string();
    Ok((&call
        .operator()
        .cancel_job(rpc::CancelJobRequest { job_id, discard, ..Default::default() })
        .await?)
        .into())
}

async fn unseen_failures(call: Call) -> ApiResult<UnseenFailures> {
    let since_unix_ms = seen_until(&call);
    let state = call.visible().state;
    let is_unseen = |job: &&Job| matches!(job.stage, JobStage::Ended { at_ms, end: JobEnd::Failed } if at_ms > since_unix_ms);
    let of_storage = state
        .job_log
        .storage_jobs()
        .filter(|job| matches!(job.end, Some((JobEnd::Failed, at_ms)) if at_ms > since_unix_ms));
    Ok(UnseenFailures {
        failures: state.jobs.iter().filter(is_unseen).count() + of_storage.count(),
        since_unix_ms,
    })
}

async fn mark_failures_seen(call: Call, _: Empty) -> ApiResult<Empty> {
    let Some(Caller { name, session: Some(_), .. }) = call.caller.clone() else {
        return Err(ApiError::bad_request(
            "an API token cannot mark failures as seen; log in as a user",
        ));
    };
    users::propose(&call.console.leader, UserChange::SeeFailures { user: name }).await?;
    Ok(Empty {})
}

pub(super) fn filters(state: &State) -> ListFilters {
    let groups: BTreeSet<String> = state.groups.values().map(|group| group.name.clone()).collect();
    ListFilters {
        groups: groups.into_iter().collect(),
        hosts: state.hosts.keys().cloned().collect(),
    }
}

/// Sorts and converts jobs as they are taken from the iterator.
pub(super) fn newest_first<'j>(
    console: &Console,
    jobs: impl Iterator<Item = &'j Job>,
) -> impl Iterator<Item = rpc::Job> {
    // Why a job waits also depends on jobs that the caller may not see.
    let (outlook, whole) = (console.leader.outlook(), console.read(State::clone));
    let mut heap: BinaryHeap<_> = jobs.map(|job| (job.number, job.created_ms, job.id)).collect();
    std::iter::from_fn(move || heap.pop())
        .filter_map(move |(_, _, id)| Some(job_view(&whole, &outlook, whole.jobs.get(id)?)))
}

/// Until when the caller has seen failed jobs, Unix milliseconds. API tokens have seen none.
fn seen_until(call: &Call) -> u64 {
    let Some(caller) = call.caller.as_ref().filter(|caller| caller.session.is_some()) else {
        return 0;
    };
    let user = |state: &State| {
        let user = state.access.users.get(&caller.name)?;
        // What failed before there was the user is for others.
        Some(user.failures_seen_ms.max(user.created_ms))
    };
    call.console.read(user).unwrap_or_default()
}

fn to_spreadsheet(jobs: impl Iterator<Item = rpc::Job>, now_ms: u64) -> Spreadsheet {
    let headers = [
        "Job",
        "Kind",
        "VM",
        "State",
        "Host",
        "Reason",
        "Created (UTC)",
        "Ended (UTC)",
        "Bytes read",
        "Bytes sent",
    ];
    let row = |job: rpc::Job| {
        let stats = job.stats.unwrap_or_default();
        let [created, ended] = [job.created_unix_ms, job.ended_unix_ms]
            .map(|at| spreadsheet::time((at > 0).then_some(at)));
        let [read, sent] = [stats.read_bytes, stats.sent_bytes].map(|bytes| bytes.to_string());
        [
            job.job_id,
            job.kind,
            job.vm_name,
            job.state,
            job.host,
            job.reason,
            created,
            ended,
            read,
            sent,
        ]
    };
    Spreadsheet::new("jobs", now_ms, headers, jobs.map(row))
}
