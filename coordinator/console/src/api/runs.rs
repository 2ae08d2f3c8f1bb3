//! The runs of groups.

use std::collections::{BTreeMap, HashSet};

use axum::http::StatusCode;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};
use outrider_api as api;
use outrider_control::job_messages;
use outrider_control::runs::{self, Run, RunBackup};
use outrider_coordinator::api::operator::job_view;
use outrider_proto::time::DAY_MS;
use outrider_state::State;
use outrider_state::jobs::{Job, JobEnd, JobStage};

use crate::error::{ApiError, ApiResult};
use crate::http::call::{Call, MAX_PAGE_SIZE, page_size};
use crate::http::route::Route;

const SUMMARY_DAYS: i32 = 14;
const MAX_SUMMARY_RUNS: usize = 10;
const MAX_NAMED_FAILURES: usize = 3;

pub(super) fn routes() -> Vec<Route> {
    api::run_calls!(Route)
}

async fn list(call: Call, query: api::RunQuery) -> ApiResult<api::RunPage> {
    let visible = call.visible();
    let state = &visible.state;
    let group = (!query.group.is_empty()).then(|| visible.group(&query.group)).transpose()?;
    let zone = time_zone(&query.zone)?;
    let day = (!query.day.is_empty()).then(|| parse_day(&query.day)).transpose()?;
    let now_ms = call.console.now_ms();
    let since_ms = query.days.map_or(0, |days| now_ms.saturating_sub(u64::from(days) * DAY_MS));

    let mut found = runs::all(state);
    found.retain(|run| {
        let started_ms = run.first_job().created_ms;
        group.is_none_or(|group| group == run.group)
            && started_ms >= since_ms
            && day.is_none_or(|day| day == date_of(started_ms, &zone))
            && (!query.failed || worst_result(state, run) == api::RunResult::Failed)
    });

    let page = found.iter().skip(query.offset).take(page_size(query.limit));
    Ok(api::RunPage { runs: page.map(|run| view(state, run)).collect(), total: found.len() })
}

async fn summary(call: Call, query: api::RunSummaryQuery) -> ApiResult<api::RunSummary> {
    let state = &call.visible().state;
    let zone = time_zone(&query.zone)?;
    let now_ms = call.console.now_ms();
    let today = date_of(now_ms, &zone);

    let dates = (0..SUMMARY_DAYS).rev().map(|ago| today.saturating_sub(ago.days()));
    let empty_day = |date: Date| api::DailyBackups {
        day: date.to_string(),
        counts: api::BackupCounts::default(),
        left_out: 0,
    };
    let mut days: BTreeMap<_, _> = dates.map(|date| (date, empty_day(date))).collect();
    let mut counts = api::BackupCounts::default();
    let mut seen_groups = HashSet::new();
    let mut notable_runs = Vec::new();

    for run in runs::all(state) {
        let date = date_of(run.first_job().created_ms, &zone);
        if let Some(day) = days.get_mut(&date) {
            day.counts.extend(results(state, &run));
            day.left_out += run.left_out.len() as u64;
        }

        if run.ended_ms().is_none_or(|ended_ms| ended_ms + DAY_MS > now_ms) {
            counts.extend(results(state, &run));
            let worst = worst_result(state, &run);
            if seen_groups.insert(run.group) || worst == api::RunResult::Failed {
                notable_runs.push((worst, run));
            }
        }
    }

    notable_runs.sort_by_key(|(worst, _)| *worst);
    let shown = notable_runs.iter().take(MAX_SUMMARY_RUNS);
    Ok(api::RunSummary {
        counts,
        runs: shown.map(|(_, run)| view(state, run)).collect(),
        days: days.into_values().collect(),
    })
}

async fn show(call: Call, query: api::RunDetailsQuery) -> ApiResult<api::RunDetails> {
    let visible = call.visible();
    let state = &visible.state;
    let id = visible.job(&call.parameter("run"))?;
    let all_runs = runs::all(state);
    let has_job =
        |run: &&Run<'_>| run.backups.iter().flat_map(RunBackup::jobs).any(|job| job.id == id);
    let run = all_runs.iter().find(has_job).ok_or_else(|| {
        ApiError::with_status(StatusCode::NOT_FOUND, format!("job {id} is part of no run"))
            .hint("`outrider group runs` lists the runs.")
    })?;

    let mut latest_jobs: Vec<&Job> = run.backups.iter().map(RunBackup::latest).collect();
    latest_jobs.sort_by_cached_key(|job| (result_of(state, job), job.vm_name.to_lowercase()));
    let replaced_jobs: Vec<&Job> = run
        .backups
        .iter()
        .flat_map(|backup| backup.jobs().filter(|job| job.id != backup.latest().id))
        .collect();

    let newest_of_group = all_runs.iter().find(|other| other.group == run.group);
    let mut left_out: Vec<_> = run.left_out.iter().copied().cloned().collect();
    if newest_of_group.is_some_and(|newest| std::ptr::eq(newest, run)) {
        let included: HashSet<_> = latest_jobs.iter().map(|job| &job.vm).collect();
        left_out = state.members(run.group);
        // What programs send is not part of a run.
        left_out.retain(|key| {
            !included.contains(key) && state.vms.get(key).is_some_and(|vm| !vm.traits.is_pushed)
        });
    }

    let limit = if query.all { usize::MAX } else { MAX_PAGE_SIZE };
    let longest = latest_jobs.len().max(replaced_jobs.len()).max(left_out.len());

    // Why a job waits also depends on jobs that the caller may not see.
    let outlook = call.console.leader.outlook();
    let whole = call.console.read(State::clone);
    let show_job = |job: &Job| job_view(&whole, &outlook, job);
    Ok(api::RunDetails {
        run: view(state, run),
        jobs: latest_jobs.into_iter().take(limit).map(show_job).collect(),
        replaced_jobs: replaced_jobs.into_iter().take(limit).map(show_job).collect(),
        left_out: visible.show_vms(left_out.iter().take(limit)),
        has_more: longest > limit,
    })
}

pub(super) fn latest_of_groups(state: &State) -> Vec<api::GroupRun> {
    let mut seen_groups = HashSet::new();
    let mut latest_runs = runs::all(state);
    latest_runs
        .retain(|run| state.groups.contains_key(&run.group) && seen_groups.insert(run.group));
    latest_runs.iter().map(|run| view(state, run)).collect()
}

fn view(state: &State, run: &Run<'_>) -> api::GroupRun {
    let mut counts = api::BackupCounts::default();
    counts.extend(results(state, run));

    let latest_jobs = run.backups.iter().map(RunBackup::latest);
    let failed_jobs = latest_jobs.filter(|job| result_of(state, job) == api::RunResult::Failed);
    let is_retryable = |job: &&Job| {
        state.jobs.last_backup(&job.vm).is_some_and(|last| last.id == job.id)
            && state.jobs.active(&job.vm).is_none()
            && state.group_of(&job.vm).is_some_and(|(group, _)| group == run.group)
    };
    let failure = |job: &Job| api::FailedBackup {
        job_id: job.id.to_string(),
        vm_name: job.vm_name.clone(),
        reason: job_messages::readable(job, &job.message),
    };
    let all_jobs = || run.backups.iter().flat_map(RunBackup::jobs);

    api::GroupRun {
        run_id: run.first_job().id.to_string(),
        group_id: run.group.to_string(),
        group_name: state
            .groups
            .get(&run.group)
            .map(|group| group.name.clone())
            .unwrap_or_default(),
        requested_by: run.requested_by.unwrap_or_default().to_owned(),
        started_unix_ms: run.first_job().created_ms,
        ended_unix_ms: run.ended_ms().unwrap_or_default(),
        result: worst_result(state, run),
        counts,
        retried: run.backups.iter().filter(|backup| !backup.retries.is_empty()).count() as u64,
        left_out: run.left_out.len() as u64,
        retryable: failed_jobs.clone().filter(is_retryable).count() as u64,
        read_bytes: all_jobs().map(|job| job.stats.read_bytes).fold(0, u64::saturating_add),
        sent_bytes: all_jobs().map(|job| job.stats.sent_bytes).fold(0, u64::saturating_add),
        failures: failed_jobs.take(MAX_NAMED_FAILURES).map(failure).collect(),
    }
}

fn worst_result(state: &State, run: &Run<'_>) -> api::RunResult {
    results(state, run).min().unwrap_or(api::RunResult::Cancelled)
}

fn results<'a>(state: &'a State, run: &'a Run<'a>) -> impl Iterator<Item = api::RunResult> + 'a {
    run.backups.iter().map(|backup| result_of(state, backup.latest()))
}

fn result_of(state: &State, job: &Job) -> api::RunResult {
    let JobStage::Ended { end, .. } = job.stage else { return api::RunResult::Running };
    let is_flawless =
        || job.has_succeeded() && job.host_clean && job_messages::warnings(state, job).is_empty();
    match end {
        JobEnd::Completed if is_flawless() => api::RunResult::Succeeded,
        JobEnd::Completed => api::RunResult::Warnings,
        JobEnd::Failed => api::RunResult::Failed,
        JobEnd::Cancelled => api::RunResult::Cancelled,
    }
}

fn time_zone(name: &str) -> ApiResult<TimeZone> {
    if name.is_empty() {
        return Ok(TimeZone::UTC);
    }
    TimeZone::get(name).map_err(|_| {
        ApiError::bad_request(format!("{name:?} is not a time zone such as Europe/Berlin"))
    })
}

fn parse_day(text: &str) -> ApiResult<Date> {
    text.parse()
        .map_err(|_| ApiError::bad_request(format!("{text:?} is not a day such as 2027-01-31")))
}

fn date_of(unix_ms: u64, zone: &TimeZone) -> Date {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    zone.to_datetime(time.unwrap_or(Timestamp::MAX)).date()
}
