//! `outrider audit` and `outrider report`: what was done, and whether everything was protected.

use std::io::Write;
use std::process::ExitCode;

use clap::Args;
use serde_json::{Value, json};

use super::Done;
use super::connect::Connection;
use crate::output;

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

pub(super) fn rows<const N: usize>(
    list: &Value,
    row: fn(&Value) -> [String; N],
) -> Vec<[String; N]> {
    list.as_array().into_iter().flatten().map(row).collect()
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

pub(super) async fn print_csv(connection: &Connection, path: &str) -> Done {
    let sheet = connection.open()?.http("GET", path, None).await?;
    std::io::stdout().lock().write_all(&sheet)?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn audit(args: AuditArgs, json: bool) -> Done {
    if args.csv {
        return print_csv(&args.connection, "/audit?format=csv").await;
    }
    let before = args.before.map(|number| format!("&before={number}")).unwrap_or_default();
    let path = format!("/audit?limit={}{before}", args.limit);
    let found = args.connection.open()?.http_json("GET", &path, None).await?;
    if json {
        output::json(&json!({ "ok": true, "entries": found["entries"] }));
        return Ok(ExitCode::SUCCESS);
    }
    let rows = rows(&found["entries"], |entry| {
        let refused = match text(&entry["refused"]) {
            why if why.is_empty() => String::new(),
            why => format!("refused: {why}"),
        };
        let at = output::time(entry["unix_ms"].as_u64().unwrap_or_default());
        let number = entry["number"].to_string();
        let (by, action, object) =
            (text(&entry["by"]), text(&entry["action"]), text(&entry["object"]));
        [number, at, by, action, object, text(&entry["from"]), refused]
    });
    let headers = ["number", "time", "who", "did", "what", "from", "result"];
    println!("{}", output::right(output::table(headers, rows), &[0]));
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn report(args: ReportArgs, json: bool) -> Done {
    if args.csv {
        let path = format!("/report?format=csv&days={}", args.days);
        return print_csv(&args.connection, &path).await;
    }
    let path = format!("/report?days={}", args.days);
    let found = args.connection.open()?.http_json("GET", &path, None).await?;
    if json {
        output::json(&json!({ "ok": true, "report": found }));
        return Ok(ExitCode::SUCCESS);
    }
    let rows = rows(&found["vms"], |vm| {
        let throughout = match vm["throughout"].as_bool() {
            Some(true) => "throughout".to_owned(),
            Some(false) => match vm["protected_since_unix_ms"].as_u64() {
                Some(since) => format!("only since {}", output::time(since)),
                None if vm["had_gap"] == false => format!("not now: {}", text(&vm["condition"])),
                None => {
                    let gap = vm["longest_gap_ms"].as_u64().unwrap_or_default();
                    format!("gap of {}", output::millis(gap))
                }
            },
            None => "not scheduled".to_owned(),
        };
        let proven = vm["proven_unix_ms"].as_u64().map(output::time);
        let count = |name: &str| vm[name].to_string();
        let (good, bad) = (count("succeeded"), count("failed"));
        [text(&vm["name"]), throughout, proven.unwrap_or_default(), good, bad, text(&vm["group"])]
    });
    let headers = ["vm", "protected", "proven restorable", "completed", "failed", "group"];
    println!("{}", output::right(output::table(headers, rows), &[3, 4]));
    println!(
        "{} of {} VMs on a schedule were protected throughout; {} were proven restorable",
        found["throughout"], found["scheduled"], found["proven"]
    );
    Ok(ExitCode::SUCCESS)
}
