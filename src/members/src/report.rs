//! `outrider report`

use std::process::ExitCode;

use clap::Args;
use outrider_api as api;
use outrider_coordinator::reports::document;
use outrider_terminal::{CommandResult, output};
use serde::Serialize;

use super::connect::Connection;
use super::restore::past;

#[derive(Debug, Args)]
pub(super) struct ReportArgs {
    /// Days to look back
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=366))]
    days: u64,
    /// Start of the period: 2026-10-01, 2026-10-01T18:00, or 6h for six hours ago
    #[arg(long, value_name = "TIME", value_parser = past, conflicts_with = "days")]
    since: Option<u64>,
    /// End of the period, in the same form; a date stands for its first moment. Now unless given
    #[arg(long, value_name = "TIME", value_parser = past)]
    until: Option<u64>,
    /// The report that was kept when this month ended, such as 2026-11
    #[arg(long, conflicts_with_all = ["days", "since", "until"])]
    month: Option<String>,
    /// Print CSV for a spreadsheet
    #[arg(long)]
    csv: bool,
    /// Print the whole report as an HTML document, with policies, gaps, restore times and changes
    #[arg(long, conflicts_with = "csv")]
    html: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct ReportOutput {
    report: api::ProtectionReport,
}

pub(super) async fn run(args: ReportArgs, json: bool) -> CommandResult {
    let format = match (args.csv, args.html) {
        (true, _) => api::ReportFormat::Csv,
        (_, true) => api::ReportFormat::Html,
        _ => api::ReportFormat::Json,
    };
    let days = args.month.is_none().then_some(args.days);
    let query = api::ReportQuery {
        days,
        from_unix_ms: args.since,
        to_unix_ms: args.until,
        month: args.month,
        zone: String::new(),
        format,
    };
    if format != api::ReportFormat::Json {
        return super::audit::print_file(&args.connection, api::report_calls::protection(), &query)
            .await;
    }
    let report = args.connection.open()?.call(api::report_calls::protection(), &query).await?;
    if json {
        output::result(true, &ReportOutput { report });
        return Ok(ExitCode::SUCCESS);
    }
    for line in document::summary(&report) {
        println!("{line}");
    }
    println!();
    let headers = [
        "workload",
        "protected",
        "restore proven",
        "completed",
        "failed",
        "group",
        "off-site copy",
        "immutable until",
    ];
    output::right(output::table(headers, report.vms.into_iter().map(row).collect()), &[3, 4])
        .print();
    if report.has_more {
        eprintln!("the report's lists are cut at 1000 entries; --csv lists all workloads");
    }

    let (from, to) = (output::time(report.from_unix_ms), output::time(report.to_unix_ms));
    let created = output::time(report.created_unix_ms);
    eprintln!("from {from} to {to}, copies as of {created}; --html prints the whole report");
    Ok(ExitCode::SUCCESS)
}

fn row(vm: api::VmProtection) -> [String; 8] {
    let throughout = document::outcome(&vm);
    let proven = output::time(vm.proven_unix_ms.unwrap_or(0));
    let [copy, lock] =
        [vm.recovery.copy_unix_ms, vm.recovery.immutable_until_unix_ms].map(output::time);
    [
        vm.name,
        throughout,
        proven,
        vm.succeeded.to_string(),
        vm.failed.to_string(),
        vm.group,
        copy,
        lock,
    ]
}
