//! `outrider statistics`, `outrider job export` and `outrider vm moves`: what happened over time.

use std::process::ExitCode;

use clap::Args;
use outrider_api as api;
use outrider_terminal::{CommandResult, output};

use super::audit::print_file;
use super::connect::Connection;

#[derive(Debug, Args)]
pub(super) struct StatisticsArgs {
    /// Only backups of this VM
    #[arg(long, conflicts_with = "group")]
    vm: Option<String>,
    /// Only backups of the VMs of this group
    #[arg(long)]
    group: Option<String>,
    /// List the last 12 months instead of the last 30 days
    #[arg(long)]
    months: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(super) struct JobsArgs {
    /// Only jobs of this VM
    #[arg(long)]
    vm: Option<String>,
    /// Only jobs in this state, such as running or failed
    #[arg(long)]
    state: Option<String>,
    /// Only jobs of this kind; restore stands for all kinds of restore
    #[arg(long, value_parser = crate::job::kind_parser())]
    kind: Option<String>,
    /// Only jobs that this host worked on
    #[arg(long)]
    host: Option<String>,
    /// Only jobs of the VMs of this group
    #[arg(long)]
    group: Option<String>,
    /// Days to look back
    #[arg(long)]
    days: Option<u32>,
    #[command(flatten)]
    connection: Connection,
}

/// The jobs are passed through with all their keys.
#[derive(serde::Serialize, serde::Deserialize)]
struct ExportedJobs {
    jobs: Vec<serde_json::Value>,
}

pub(super) async fn statistics(args: StatisticsArgs, json: bool) -> CommandResult {
    let query = api::StatisticsQuery {
        zone: String::new(),
        vm: args.vm.unwrap_or_default(),
        group: args.group.unwrap_or_default(),
    };
    let answer = args.connection.open()?.call(api::report_calls::statistics(), &query).await?;
    if json {
        output::result(true, &answer);
        return Ok(ExitCode::SUCCESS);
    }
    let row = |period: &str, totals: &api::BackupTotals| {
        let (read, sent) = (output::bytes(totals.read_bytes), output::bytes(totals.sent_bytes));
        [period.to_owned(), totals.succeeded.to_string(), totals.failed.to_string(), read, sent]
    };
    let statistics = answer.statistics;
    let periods = if args.months { statistics.months } else { statistics.days };
    let mut rows: Vec<_> = periods.iter().map(|one| row(&one.period, &one.totals)).collect();
    rows.push(row("ever", &statistics.ever));
    let headers = ["period (UTC)", "completed", "failed", "read", "sent"];
    output::right(output::table(headers, rows), &[1, 2, 3, 4]).print();
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn export_jobs(args: JobsArgs, json: bool) -> CommandResult {
    let JobsArgs { vm, state, kind, host, group, days, connection } = args;
    let [vm, state, host, group] = [vm, state, host, group].map(Option::unwrap_or_default);
    let query = api::JobQuery {
        vm,
        state,
        kind: kind.unwrap_or_default(),
        host,
        group,
        days,
        limit: u32::MAX as usize,
        ..api::JobQuery::default()
    };
    if !json {
        return print_file(
            &connection,
            api::job_calls::list(),
            &api::JobQuery { format: api::ListFormat::Csv, ..query },
        )
        .await;
    }
    let jobs = connection.open()?.call_raw(api::job_calls::list(), &query).await?;
    output::result(true, &serde_json::from_slice::<ExportedJobs>(&jobs)?);
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn moves(connection: &Connection, json: bool) -> CommandResult {
    let list = connection.open()?.call(api::vm_calls::migrations(), &()).await?;
    if json {
        output::result(true, &list);
        return Ok(ExitCode::SUCCESS);
    }
    let rows = list
        .moves
        .into_iter()
        .map(|one| [output::time(one.unix_ms), one.name, one.from, one.to])
        .collect();
    output::table(["time", "vm", "from", "to"], rows).print();
    Ok(ExitCode::SUCCESS)
}
