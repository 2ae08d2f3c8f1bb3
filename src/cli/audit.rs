//! `outrider audit` and `outrider report`: what was done, and whether everything was protected.

use std::io::Write;
use std::process::ExitCode;

use clap::Args;
use outrider_api::access::{AuditEntry, AuditLog, AuditQuery};
use outrider_api::general::ListFormat;
use outrider_api::reports::{ProtectionReport, ReportQuery, VmProtection};
use outrider_terminal::{CommandResult, output};
use serde::Serialize;

use super::connect::Connection;

#[derive(Debug, Args)]
pub(super) struct AuditArgs {
    /// Number of entries, newest first
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=1000))]
    limit: u64,
    /// Show entries before this number
    #[arg(long, value_name = "NUMBER")]
    before: Option<u64>,
    /// Print all entries as CSV, oldest first, each with the hash that chains it to the one before
    #[arg(long, conflicts_with_all = ["limit", "before"])]
    csv: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(super) struct ReportArgs {
    /// Days to look back
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=366))]
    days: u64,
    /// Print CSV for a spreadsheet
    #[arg(long)]
    csv: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct ReportOutput {
    report: ProtectionReport,
}

pub(super) async fn print_csv(
    connection: &Connection,
    path: &str,
    query: &impl Serialize,
) -> CommandResult {
    let sheet = connection.open()?.get_bytes(path, query).await?;
    std::io::stdout().lock().write_all(&sheet)?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn audit(args: AuditArgs, json: bool) -> CommandResult {
    let query =
        AuditQuery { before: args.before, limit: args.limit as usize, format: ListFormat::Json };
    if args.csv {
        return print_csv(
            &args.connection,
            "/audit",
            &AuditQuery { format: ListFormat::Csv, ..query },
        )
        .await;
    }
    let log: AuditLog = args.connection.open()?.get("/audit", &query).await?;
    if json {
        output::result(true, &log);
        return Ok(ExitCode::SUCCESS);
    }
    let row = |AuditEntry { number, unix_ms, by, from, action, object, refused, .. }| {
        let result = if refused.is_empty() { refused } else { format!("refused: {refused}") };
        [number.to_string(), output::time(unix_ms), by, action, object, from, result]
    };
    let rows = log.entries.into_iter().map(row).collect();
    let headers = ["number", "time", "who", "did", "what", "from", "result"];
    println!("{}", output::right(output::table(headers, rows), &[0]));
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn report(args: ReportArgs, json: bool) -> CommandResult {
    let query = ReportQuery { days: Some(args.days), format: ListFormat::Json };
    if args.csv {
        return print_csv(
            &args.connection,
            "/report",
            &ReportQuery { format: ListFormat::Csv, ..query },
        )
        .await;
    }
    let report: ProtectionReport = args.connection.open()?.get("/report", &query).await?;
    if json {
        output::result(true, &ReportOutput { report });
        return Ok(ExitCode::SUCCESS);
    }
    let row = |vm: VmProtection| {
        let throughout = match (vm.throughout, vm.protected_since_unix_ms) {
            (Some(true), _) => "throughout".to_owned(),
            (Some(false), Some(since)) => format!("only since {}", output::time(since)),
            (Some(false), None) if vm.had_gap == Some(false) => {
                format!("not now: {}", vm.condition)
            }
            (Some(false), None) => format!("gap of {}", output::millis(vm.longest_gap_ms)),
            (None, _) => "not scheduled".to_owned(),
        };
        let proven = vm.proven_unix_ms.map(output::time).unwrap_or_default();
        [vm.name, throughout, proven, vm.succeeded.to_string(), vm.failed.to_string(), vm.group]
    };
    let rows = report.vms.into_iter().map(row).collect();
    let headers = ["vm", "protected", "test restore passed", "completed", "failed", "group"];
    println!("{}", output::right(output::table(headers, rows), &[3, 4]));
    println!(
        "{} of {} VMs on a schedule were protected throughout; {} passed a test restore",
        report.throughout, report.scheduled, report.proven
    );
    Ok(ExitCode::SUCCESS)
}
