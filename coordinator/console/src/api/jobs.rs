//! Jobs and backups.

use std::collections::BinaryHeap;

use outrider_api as api;
use outrider_coordinator::api::operator::access::users;
use outrider_coordinator::api::operator::job_view;
use outrider_state::State;
use outrider_state::access::users::UserChange;
use outrider_state::jobs::{Job, JobEnd, JobStage};

use crate::auth::caller::Caller;
use crate::console::Console;
use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::output::{JsonLines, JsonOrCsv};
use crate::http::route::Route;
use crate::http::spreadsheet::{self, Spreadsheet};

pub(super) fn routes() -> Vec<Route> {
    api::job_calls!(Route)
}

async fn watch(call: Call, request: api::WatchJobsRequest) -> ApiResult<JsonLines<api::Job>> {
    Ok(JsonLines(Box::pin(call.operator().stream_jobs(&request)?)))
}

async fn back_up(call: Call, request: api::BackupRequest) -> ApiResult<api::JobList> {
    Ok(call.operator().back_up(request).await?)
}

async fn list(call: Call, query: api::JobQuery) -> ApiResult<JsonOrCsv<api::JobPage>> {
    let now_ms = call.console.now_ms();

    Ok(match query.format {
        api::ListFormat::Json => JsonOrCsv::Json(call.operator().list_jobs(query)?),
        api::ListFormat::Csv => {
            JsonOrCsv::Csv(call.operator().export_jobs(query, |jobs| to_spreadsheet(jobs, now_ms))?)
        }
    })
}

async fn show(call: Call) -> ApiResult<api::JobAnswer> {
    Ok(call.operator().show_job(&call.parameter("job"))?)
}

async fn timeline(call: Call) -> ApiResult<api::JobTimeline> {
    Ok(call.operator().job_timeline(&call.parameter("job"))?)
}

async fn cancel(call: Call) -> ApiResult<api::JobAnswer> {
    Ok(call.operator().cancel_job(&call.parameter("job")).await?)
}

async fn discard(call: Call, request: api::DiscardRequest) -> ApiResult<api::JobAnswer> {
    Ok(call.operator().discard_job(&call.parameter("job"), request).await?)
}

async fn unseen_failures(call: Call) -> ApiResult<api::UnseenFailures> {
    let since_unix_ms = seen_until(&call);
    let state = call.visible().state;
    let is_unseen = |job: &&Job| matches!(job.stage, JobStage::Ended { at_ms, end: JobEnd::Failed } if at_ms > since_unix_ms);
    let of_storage = state
        .job_log
        .storage_jobs()
        .filter(|job| matches!(job.end, Some((JobEnd::Failed, at_ms)) if at_ms > since_unix_ms));
    let scan_ends = state.scans.ended().filter_map(|scan| scan.end.as_ref());
    let of_scans = scan_ends.filter(|end| end.end == JobEnd::Failed && end.at_ms > since_unix_ms);

    Ok(api::UnseenFailures {
        failures: state.jobs.iter().filter(is_unseen).count()
            + of_storage.count()
            + of_scans.count(),
        since_unix_ms,
    })
}

async fn mark_failures_seen(call: Call, _: api::Empty) -> ApiResult<api::Empty> {
    let Some(Caller { name, session: Some(_), .. }) = call.caller.clone() else {
        return Err(ApiError::bad_request(
            "an API token cannot mark failures as seen; log in as a user",
        ));
    };
    users::propose(&call.console.leader, UserChange::SeeFailures { user: name }).await?;
    Ok(api::Empty {})
}

/// Sorts and converts jobs as they are taken from the iterator.
pub(super) fn newest_first<'j>(
    console: &Console,
    jobs: impl Iterator<Item = &'j Job>,
) -> impl Iterator<Item = api::Job> {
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

fn to_spreadsheet(jobs: impl Iterator<Item = api::Job>, now_ms: u64) -> Spreadsheet {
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
    let row = |job: api::Job| {
        let [created, ended] = [job.created_unix_ms, job.ended_unix_ms]
            .map(|at| spreadsheet::time((at > 0).then_some(at)));
        let [read, sent] = [job.read_bytes, job.sent_bytes].map(|bytes| bytes.to_string());
        [
            job.job_id,
            job.kind,
            job.vm_name,
            job.state,
            job.assigned_host,
            job.reason,
            created,
            ended,
            read,
            sent,
        ]
    };
    Spreadsheet::new("jobs", now_ms, headers, jobs.map(row))
}
