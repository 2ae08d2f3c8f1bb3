//! The runs of groups.

use std::collections::{BTreeMap, HashSet};

use axum::http::StatusCode;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};
use outrider_api as api;
use outrider_control::job_messages;
use outrider_control::runs::results::{self, RunTally};
use outrider_control::runs::{self, Run, RunBackup};
use outrider_coordinator::access::actor::scope;
use outrider_coordinator::api::operator::job_view;
use outrider_coordinator::leader::JobOutlook;
use outrider_proto::ids::{GroupId, JobId, VmKey};
use outrider_proto::time::DAY_MS;
use outrider_state::State;
use outrider_state::groups::runs::{Omission, OmissionReason};
use outrider_state::jobs::{Job, Transfer};

use crate::error::{ApiError, ApiResult};
use crate::http::call::{Call, MAX_PAGE_SIZE, page_size};
use crate::http::route::Route;

const SUMMARY_DAYS: i32 = 14;
const MAX_SUMMARY_RUNS: usize = 10;
const MAX_NAMED_FAILURES: usize = 3;
/// The shortest beginning of an id that names a run.
const MIN_ID_LENGTH: usize = 8;

pub(super) fn routes() -> Vec<Route> {
    api::run_calls!(Route)
}

async fn list(call: Call, query: api::RunQuery) -> ApiResult<api::RunPage> {
    let history = RunHistory::of(&call);
    let group = group_named(&call, &query.group)?;
    let zone = time_zone(&query.zone)?;
    let day = (!query.day.is_empty()).then(|| parse_day(&query.day)).transpose()?;
    let now_ms = call.console.now_ms();
    let since_ms = query.days.map_or(0, |days| now_ms.saturating_sub(u64::from(days) * DAY_MS));

    let mut found = history.runs(group, query.failed);
    found.retain(|run| {
        run.started_ms >= since_ms && day.is_none_or(|day| day == date_of(run.started_ms, &zone))
    });

    let page = found.iter().skip(query.offset).take(page_size(query.limit));
    Ok(api::RunPage { runs: page.map(|run| history.view(run)).collect(), total: found.len() })
}

async fn summary(call: Call, query: api::RunSummaryQuery) -> ApiResult<api::RunSummary> {
    let history = RunHistory::of(&call);
    let state = &history.whole;
    let zone = time_zone(&query.zone)?;
    let now_ms = call.console.now_ms();
    let all_runs = history.runs(group_named(&call, &query.group)?, query.failed);

    let mut tally = RunTally::default();
    let mut seen_groups = HashSet::new();
    let mut notable_runs = Vec::new();
    for run in &all_runs {
        if run.ended_ms().is_none_or(|ended_ms| ended_ms + DAY_MS > now_ms) {
            tally.add(state, run);
            let result = RunTally::of(state, run).result();
            if seen_groups.insert(run.group) || result == api::RunResult::Failed {
                notable_runs.push((result, run));
            }
        }
    }
    notable_runs.sort_by_key(|(result, _)| *result);
    let shown = notable_runs.iter().take(MAX_SUMMARY_RUNS);

    Ok(api::RunSummary {
        counts: tally.counts,
        left_out: tally.left_out,
        runs: shown.map(|(_, run)| history.view(run)).collect(),
        days: last_days(state, all_runs, &zone, now_ms),
    })
}

fn last_days(
    state: &State,
    runs: Vec<Run<'_>>,
    zone: &TimeZone,
    now_ms: u64,
) -> Vec<api::DailyBackups> {
    let today = date_of(now_ms, zone);
    let dates = (0..SUMMARY_DAYS).map(|ago| today.saturating_sub(ago.days()));
    let mut runs_by_day: BTreeMap<_, _> = dates.map(|date| (date, Vec::new())).collect();
    for run in runs {
        if let Some(of_day) = runs_by_day.get_mut(&date_of(run.started_ms, zone)) {
            of_day.push(run);
        }
    }

    let last_pruned_day = date_of(state.runs_pruned_until_ms(), zone);
    let day = |(date, runs): (Date, Vec<Run<'_>>)| {
        results::of_day(state, date.to_string(), &runs, date <= last_pruned_day)
    };
    runs_by_day.into_iter().map(day).collect()
}

async fn show(call: Call, query: api::RunDetailsQuery) -> ApiResult<api::RunDetails> {
    let visible = call.visible();
    let history = RunHistory::of(&call);
    let state = &history.whole;
    let all_runs = history.runs(None, false);

    let wanted = call.parameter("run");
    let run = match all_runs.iter().find(|run| run.id.to_string().starts_with(&wanted)) {
        Some(run) if wanted.len() >= MIN_ID_LENGTH => run,
        _ => run_of_job(&all_runs, visible.job(&wanted).ok(), &wanted)?,
    };

    let backups = || run.backups.iter().filter(|backup| history.shows_job(backup.first));
    let mut latest_jobs: Vec<&Job> = backups().map(RunBackup::latest).collect();
    latest_jobs.sort_by_cached_key(|job| (results::of_job(state, job), job.vm_name.to_lowercase()));
    let replaced_jobs: Vec<&Job> = backups()
        .flat_map(|backup| backup.jobs().filter(|job| job.id != backup.latest().id))
        .collect();

    let is_listed = |vm: &VmKey| visible.state.vms.contains_key(vm);
    let mut omissions = run.omissions(state);
    omissions.retain(|(vm, _)| !scope().is_confined() || is_listed(vm));
    omissions.sort_by_cached_key(|(_, omission)| omission.vm_name.to_lowercase());
    let listed_vms = omissions.iter().map(|(vm, _)| *vm).filter(|vm| is_listed(vm));

    let limit = if query.all { usize::MAX } else { MAX_PAGE_SIZE };
    let longest = latest_jobs.len().max(replaced_jobs.len()).max(omissions.len());
    let show_job = |job: &Job| job_view(state, &history.outlook, job);
    Ok(api::RunDetails {
        run: history.view(run),
        jobs: latest_jobs.into_iter().take(limit).map(show_job).collect(),
        replaced_jobs: replaced_jobs.into_iter().take(limit).map(show_job).collect(),
        left_out: visible.show_vms(listed_vms.take(limit)),
        omissions: omissions.into_iter().take(limit).map(omission_view).collect(),
        has_more: longest > limit,
    })
}

fn run_of_job<'r, 's>(
    runs: &'r [Run<'s>],
    id: Option<JobId>,
    wanted: &str,
) -> ApiResult<&'r Run<'s>> {
    let has_job =
        |run: &&Run<'_>| run.backups.iter().flat_map(RunBackup::jobs).any(|job| Some(job.id) == id);
    runs.iter().find(has_job).ok_or_else(|| {
        let message = format!("no run that is still kept has the id or the job {wanted:?}");
        ApiError::with_status(StatusCode::NOT_FOUND, message)
            .hint("`outrider group runs` lists the runs.")
    })
}

pub(super) fn latest_of_groups(call: &Call) -> Vec<api::GroupRun> {
    let history = RunHistory::of(call);
    let mut seen_groups = HashSet::new();
    let mut latest_runs = history.runs(None, false);
    latest_runs.retain(|run| {
        history.whole.groups.contains_key(&run.group) && seen_groups.insert(run.group)
    });
    latest_runs.iter().map(|run| history.view(run)).collect()
}

/// The runs of the caller's groups. They are judged by the whole state, because a run keeps its
/// result when a VM moves to a group that the caller may not see. Only that VM is not named.
struct RunHistory {
    whole: State,
    visible: State,
    outlook: JobOutlook,
}

impl RunHistory {
    fn of(call: &Call) -> Self {
        let outlook = call.console.leader.outlook();
        let whole = call.console.read(State::clone);
        Self { visible: scope().visible(whole.clone()), whole, outlook }
    }

    /// Newest first.
    fn runs(&self, group: Option<GroupId>, only_failed: bool) -> Vec<Run<'_>> {
        let scope = scope();
        let has_failed =
            |run: &Run<'_>| RunTally::of(&self.whole, run).result() == api::RunResult::Failed;

        let mut runs = runs::all(&self.whole);
        runs.retain(|run| {
            scope.shows(Some(run.group))
                && group.is_none_or(|group| group == run.group)
                && (!only_failed || has_failed(run))
        });
        runs
    }

    fn shows_job(&self, job: &Job) -> bool {
        self.visible.jobs.get(job.id).is_some()
    }

    fn view(&self, run: &Run<'_>) -> api::GroupRun {
        let state = &self.whole;
        let tally = RunTally::of(state, run);

        let latest_jobs = run.backups.iter().map(RunBackup::latest);
        let failed_jobs = latest_jobs.filter(|job| {
            results::of_job(state, job) == api::RunResult::Failed && self.shows_job(job)
        });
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
        let transfer_of = |job: &Job| {
            job.transfer_with(|epoch| self.outlook.transfers.get(&(job.id, epoch)).copied())
        };
        let transfer: Transfer =
            run.backups.iter().flat_map(RunBackup::jobs).map(transfer_of).sum();
        let group = state.groups.get(&run.group);
        let record = run.record.map(|(_, record)| record);

        api::GroupRun {
            run_id: run.id.to_string(),
            group_id: run.group.to_string(),
            group_name: group.map(|group| group.name.clone()).unwrap_or_default(),
            group_name_at_start: record.map(|record| record.group_name.clone()).unwrap_or_default(),
            requested_by: run.requested_by.unwrap_or_default().to_owned(),
            started_unix_ms: run.started_ms,
            ended_unix_ms: run.ended_ms().unwrap_or_default(),
            result: tally.result(),
            counts: tally.counts,
            retried: run.backups.iter().filter(|backup| !backup.retries.is_empty()).count() as u64,
            left_out: tally.left_out,
            members_recorded: record.is_some(),
            retryable: failed_jobs.clone().filter(is_retryable).count() as u64,
            read_bytes: transfer.read_bytes,
            sent_bytes: transfer.sent_bytes,
            failures: failed_jobs.take(MAX_NAMED_FAILURES).map(failure).collect(),
        }
    }
}

fn omission_view((vm, omission): (&VmKey, &Omission)) -> api::RunOmission {
    let reason = match omission.reason {
        OmissionReason::Paused => api::OmissionReason::Paused,
        OmissionReason::Busy => api::OmissionReason::Busy,
        OmissionReason::AwaitsWindow => api::OmissionReason::AwaitsWindow,
        OmissionReason::Off => api::OmissionReason::Off,
        OmissionReason::NoHost => api::OmissionReason::NoHost,
        OmissionReason::HostLeaving => api::OmissionReason::HostLeaving,
        OmissionReason::Duplicate => api::OmissionReason::Duplicate,
        OmissionReason::Refused => api::OmissionReason::Refused,
    };
    api::RunOmission { vm: vm.to_string(), vm_name: omission.vm_name.clone(), reason }
}

fn group_named(call: &Call, name: &str) -> ApiResult<Option<GroupId>> {
    Ok((!name.is_empty()).then(|| call.visible().group(name)).transpose()?)
}

pub(super) fn time_zone(name: &str) -> ApiResult<TimeZone> {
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

pub(super) fn date_of(unix_ms: u64, zone: &TimeZone) -> Date {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    zone.to_datetime(time.unwrap_or(Timestamp::MAX)).date()
}
