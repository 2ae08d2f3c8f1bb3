//! `outrider statistics`, `outrider job export` and `outrider vm moves`: what happened over time.

use std::process::ExitCode;

use clap::Args;
use serde_json::{Value, json};

use super::Done;
use super::audit::{print_csv, rows, text};
use super::connect::Connection;
use crate::output;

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

pub(super) async fn statistics(args: StatisticsArgs, json: bool) -> Done {
    let path = format!("/statistics?{}", query([("vm", args.vm), ("group", args.group)]));
    let found = &args.connection.open()?.http_json("GET", &path, None).await?["statistics"];
    if json {
        output::json(&json!({ "ok": true, "statistics": found }));
        return Ok(ExitCode::SUCCESS);
    }
    let row = |sum: &Value| {
        let bytes = |name: &str| output::bytes(sum[name].as_u64().unwrap_or_default());
        let period = sum["period"].as_str().unwrap_or("ever").to_owned();
        [
            period,
            sum["succeeded"].to_string(),
            sum["failed"].to_string(),
            bytes("read_bytes"),
            bytes("sent_bytes"),
        ]
    };
    let mut rows = rows(&found[if args.months { "months" } else { "days" }], row);
    rows.push(row(&found["ever"]));
    let headers = ["period (UTC)", "completed", "failed", "read", "sent"];
    println!("{}", output::right(output::table(headers, rows), &[1, 2, 3, 4]));
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn export_jobs(args: JobsArgs, json: bool) -> Done {
    let JobsArgs { vm, state, host, group, days, connection } = args;
    let days = days.map(|days| days.to_string());
    let filters =
        query([("vm", vm), ("state", state), ("host", host), ("group", group), ("days", days)]);
    if !json {
        return print_csv(&connection, &format!("/jobs?format=csv&{filters}")).await;
    }
    let path = format!("/jobs?limit={}&{filters}", u32::MAX);
    let found = connection.open()?.http_json("GET", &path, None).await?;
    output::json(&json!({ "ok": true, "jobs": found["jobs"] }));
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn moves(connection: &Connection, json: bool) -> Done {
    let found = connection.open()?.http_json("GET", "/moves", None).await?;
    if json {
        output::json(&json!({ "ok": true, "moves": found["moves"] }));
        return Ok(ExitCode::SUCCESS);
    }
    let rows = rows(&found["moves"], |one| {
        let at = output::time(one["unix_ms"].as_u64().unwrap_or_default());
        [at, text(&one["name"]), text(&one["from"]), text(&one["to"])]
    });
    println!("{}", output::table(["time", "vm", "from", "to"], rows));
    Ok(ExitCode::SUCCESS)
}

/// A query string of the values that are set.
fn query<const N: usize>(values: [(&str, Option<String>); N]) -> String {
    let pairs = values.into_iter().filter_map(|(name, value)| {
        let encoded: String = value?.bytes().map(|byte| format!("%{byte:02X}")).collect();
        Some(format!("{name}={encoded}"))
    });
    pairs.collect::<Vec<_>>().join("&")
}
