//! `outrider audit`

use std::io::Write;
use std::process::ExitCode;

use clap::Args;
use outrider_api as api;
use outrider_api::call::Endpoint;
use outrider_terminal::{CommandResult, output};
use serde::Serialize;

use super::connect::Connection;

#[derive(Debug, Args)]
pub(super) struct AuditArgs {
    /// Number of entries, newest first
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=1000))]
    limit: u64,
    /// Show entries before this number
    #[arg(long = "before-entry", value_name = "NUMBER")]
    before: Option<u64>,
    /// Show only entries that contain each of these words, such as "ann keep.daily"
    #[arg(long, value_name = "WORDS")]
    search: Option<String>,
    /// Print all entries that match as CSV, oldest first, each with the hash that chains it to the one before
    #[arg(long, conflicts_with_all = ["limit", "before"])]
    csv: bool,
    #[command(flatten)]
    connection: Connection,
}

pub async fn print_file<Query: Serialize, Answer>(
    connection: &Connection,
    endpoint: Endpoint<Query, Answer>,
    query: &Query,
) -> CommandResult {
    let sheet = connection.open()?.call_raw(endpoint, query).await?;
    std::io::stdout().lock().write_all(&sheet)?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn audit(args: AuditArgs, json: bool) -> CommandResult {
    let query = api::AuditQuery {
        before: args.before,
        limit: args.limit as usize,
        search: args.search.unwrap_or_default(),
        format: api::ListFormat::Json,
    };
    if args.csv {
        return print_file(
            &args.connection,
            api::audit_calls::list(),
            &api::AuditQuery { format: api::ListFormat::Csv, ..query },
        )
        .await;
    }
    let log = args.connection.open()?.call(api::audit_calls::list(), &query).await?;
    if json {
        output::result(true, &log);
        return Ok(ExitCode::SUCCESS);
    }
    let oldest_number = log.entries.last().map(|entry| entry.number);
    let mut rows = Vec::new();
    for entry in log.entries {
        let api::AuditEntry { number, unix_ms, by, from, action, object, values, refused, .. } =
            entry;
        let by = api::text::audit_actor(by);
        // A narrow terminal drops the last columns.
        let action = if refused.is_empty() { action } else { format!("REFUSED: {action}") };
        rows.push([number.to_string(), output::time(unix_ms), by, action, object, from]);
        let details = values.lines().chain((!refused.is_empty()).then_some(refused.as_str()));
        rows.extend(details.map(|line| ["", "", "", "", line, ""].map(str::to_owned)));
    }
    let headers = ["number", "time", "who", "did", "what", "from"];
    output::right(output::table(headers, rows), &[0]).print();
    if let Some(number) = oldest_number.filter(|_| log.has_more) {
        eprintln!("older entries follow; list them with --before-entry {number}");
    }
    Ok(ExitCode::SUCCESS)
}
