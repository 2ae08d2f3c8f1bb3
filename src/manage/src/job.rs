//! `outrider job`.

mod cancel;
mod details;
mod progress;
mod restore_outline;
mod restored_vms;
mod wait;

use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
pub use details::{failure, way_back as way_back_lines};
use outrider_api as api;
use outrider_client::Operator;
use outrider_terminal::output::{self, bytes};
use outrider_terminal::{CommandError, CommandResult};
pub use restore_outline::outline_lines;
use serde::Serialize;
pub use wait::{Watched, follow, report, wait, watch, watch_started};

use super::connect::Connection;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List jobs, newest first
    List {
        /// Only jobs of this VM
        #[arg(long)]
        vm: Option<String>,
        /// Only jobs in this state, such as running or failed
        #[arg(long)]
        state: Option<String>,
        /// Only jobs of this kind; restore stands for all kinds of restore
        #[arg(long, value_parser = kind_parser())]
        kind: Option<String>,
        /// Maximum number of jobs to list
        #[arg(long, default_value_t = 50)]
        limit: u32,
        #[command(flatten)]
        connection: Connection,
    },
    /// Print jobs as CSV, newest first
    Export(super::history::JobsArgs),
    /// Follow jobs until they end; without ids all jobs that run on hosts, until Ctrl-C
    Watch {
        /// Job ids
        jobs: Vec<String>,
        /// Follow them no longer than this: they continue, and the exit code is 4
        #[arg(long, value_parser = outrider_terminal::duration, value_name = "TIME")]
        timeout: Option<Duration>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show a job: what it waits for, its attempts, its log, and what its recovery point lacks
    Show {
        /// Job id
        job: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Stop jobs; their hosts are left clean
    Cancel(cancel::Args),
}

/// States of jobs that a list can be limited to. Running jobs also have the names of their phases.
const STATES: [&str; 6] =
    ["pending", "running", "completed", "completed with warnings", "failed", "cancelled"];

#[derive(Serialize)]
struct JobListOutput {
    jobs: Vec<api::Job>,
    has_more: bool,
    removed: api::PrunedJobs,
}

fn is_state(text: &str) -> bool {
    STATES.contains(&text) || matches!(text, "completed, not booted" | "completed, data lost")
}

/// Takes the kinds of jobs with hyphens, like all other words of the command line.
pub(crate) fn kind_parser() -> impl TypedValueParser<Value = String> {
    let kinds = api::JobType::FILTERS
        .map(|kind| PossibleValue::new(&*kind.as_str().replace('_', "-").leak()));
    PossibleValuesParser::new(kinds).map(|kind| kind.replace('-', "_"))
}

pub(super) async fn run(command: Command, json: bool) -> CommandResult {
    match command {
        Command::List { vm, state, kind, limit, connection } => {
            let state = state.map(|typed| {
                let known = STATES.iter().find(|known| known.eq_ignore_ascii_case(&typed));
                known.map_or(typed, |known| (*known).to_owned())
            });
            let query = api::JobQuery {
                vm: vm.unwrap_or_default(),
                state: state.unwrap_or_default(),
                kind: kind.unwrap_or_default(),
                limit: limit as usize,
                ..api::JobQuery::default()
            };
            list(&connection.open()?, &query, json).await
        }
        Command::Export(args) => super::history::export_jobs(args, json).await,
        Command::Watch { jobs, timeout, connection } => {
            follow(&connection.open()?, &jobs, timeout, json).await
        }
        Command::Show { job, connection } => show_one(&connection.open()?, job, json).await,
        Command::Cancel(args) => cancel::run(args, json).await,
    }
}

async fn list(operator: &Operator, query: &api::JobQuery, json: bool) -> CommandResult {
    let api::JobPage { jobs, has_more, removed, .. } =
        operator.call(api::job_calls::list(), query).await?;

    let state = &query.state;
    if jobs.is_empty() && !state.is_empty() && !is_state(state) {
        let hint = format!(
            "States are {}, and what `outrider job list` shows of running jobs.",
            STATES.join(", ")
        );
        return Err(CommandError::usage(format!("no job is in the state {state:?}")).hint(hint));
    }

    if json {
        output::result(true, &JobListOutput { jobs, has_more, removed });
        return Ok(ExitCode::SUCCESS);
    }

    show(&jobs);
    if has_more {
        eprintln!("these are the newest {} jobs; a higher --limit lists more", jobs.len());
    }
    if removed.jobs > 0 {
        eprintln!(
            "{} older jobs are no longer listed; the last of them ended {} (`keep_jobs_days` of \
             the coordinators)",
            removed.jobs,
            output::time(removed.ended_until_unix_ms)
        );
    }
    Ok(ExitCode::SUCCESS)
}

pub async fn show_one(operator: &Operator, job_id: String, json: bool) -> CommandResult {
    let job = operator.job(&job_id).await?;
    if json {
        output::result(true, &api::JobAnswer { job });
        return Ok(ExitCode::SUCCESS);
    }
    for line in details::all(&job) {
        println!("{line}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the created jobs.
pub(super) fn started(began: &api::JobList, json: bool) -> CommandResult {
    if json {
        output::result(true, began);
        return Ok(ExitCode::SUCCESS);
    }
    show(&began.jobs);
    if let Some(job) = began.jobs.first() {
        eprintln!("started; follow with `outrider job watch {}`", job.job_id);
    }
    Ok(ExitCode::SUCCESS)
}

fn show(jobs: &[api::Job]) {
    let rows = jobs.iter().map(|j| {
        // An incremental backup may have had to read everything.
        let done = if j.point_kind.is_empty() { &j.backup_kind } else { &j.point_kind };
        let kind = match done.as_str() {
            "" => j.job_type.as_str().replace('_', " "),
            kind => format!("{} ({kind})", j.kind),
        };
        [
            j.job_id.clone(),
            kind,
            subject(j),
            j.state.clone(),
            output::or_dash(&j.assigned_host),
            j.attempts.len().to_string(),
            bytes(j.read_bytes),
            bytes(j.sent_bytes),
            results(j),
            output::time(j.created_unix_ms),
            output::or_dash(&output::summary(&reason(j))),
        ]
    });
    let headers = [
        "job", "kind", "vm", "state", "host", "tries", "read", "sent", "results", "created",
        "reason",
    ];
    output::right(output::table(headers, rows.collect()), &[5, 6, 7]).print();
}

/// The VM, and the name or the target that it goes to or comes from.
fn subject(job: &api::Job) -> String {
    let (vm, other) = (&job.vm_name, &job.target_name);
    match job.job_type {
        _ if vm.is_empty() => output::or_dash(other),
        api::JobType::Copy => format!("{vm} to {other}"),
        api::JobType::Retrieval => format!("{vm} from {other}"),
        api::JobType::Restore | api::JobType::InstantRecovery if vm != other => {
            format!("{vm} as {other}")
        }
        _ => vm.clone(),
    }
}

fn runs_on_host(job: &api::Job) -> bool {
    ["backup", "restore", "cleanup"].contains(&job.kind.as_str())
}

/// Why a job waits or failed, or the first warning of a job that completed.
fn reason(job: &api::Job) -> String {
    match job.warnings.as_slice() {
        _ if !job.point_damage.is_empty() => job.point_damage.clone(),
        [first, more @ ..] if job.reason.is_empty() => {
            let more =
                if more.is_empty() { String::new() } else { format!(" (and {} more)", more.len()) };
            format!("{first}{more}")
        }
        _ => job.reason.clone(),
    }
}

/// Whether the data is safe and the host is clean: the two results of promise 5.
fn results(job: &api::Job) -> String {
    if !job.has_ended() || !runs_on_host(job) {
        return "-".to_owned();
    }
    let safe = match (job.data_safe, job.point_damage.is_empty()) {
        (_, false) if job.damage_unconfirmed => "data UNREADABLE",
        (_, false) => "data DAMAGED",
        (true, _) => "data safe",
        (false, _) => "no data",
    };
    let clean = if job.host_clean { "host clean" } else { "host not clean" };
    format!("{safe}, {clean}")
}
