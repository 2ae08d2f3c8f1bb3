//! The report on a past period: which VMs were protected throughout, and which were proven
//! restorable. As JSON for the console, and as CSV for spreadsheets.

mod history;

use history::{History, Record};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::http::call::Call;
use crate::http::download::{CSV, attached};
use crate::http::error::{Answer, Failure, json_of};
use crate::http::spreadsheet;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * 3_600_000;
/// Default and maximum length of the period, days.
const DAYS: u64 = 30;
const MOST_DAYS: u64 = 366;
/// Maximum number of VMs in a JSON answer. CSV has all.
const ROWS: usize = 1_000;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Wanted {
    days: Option<u64>,
    /// `json` or `csv`. Empty: JSON.
    format: String,
}

fn shown(record: &Record) -> Value {
    json!({
        "vm": record.vm.to_string(), "name": record.name, "group": record.group, "host": record.host,
        "condition": record.condition.as_str(), "points": record.points,
        "newest_unix_ms": record.newest_ms, "succeeded": record.succeeded, "failed": record.failed,
        "longest_gap_ms": record.longest_gap_ms, "throughout": record.throughout,
        "had_gap": record.had_gap, "protected_since_unix_ms": record.since_ms,
        "condition_severity": record.severity.as_str(),
        "proven_unix_ms": record.proven_ms, "proof_failed": record.proof_failed,
    })
}

fn spreadsheet(records: &[Record]) -> String {
    let headers = "VM,Id,Group,Host,Condition now,Protected throughout,Longest gap (hours),Backups completed,Backups failed,\
                   Recovery points,Newest recovery point (UTC),Proven restorable (UTC),Last test restore failed because";
    let row = |record: &Record| {
        let throughout = match (record.throughout, record.since_ms) {
            (_, Some(_)) => "no, only since its first backup",
            (Some(true), _) => "yes",
            (Some(false), _) => "no",
            (None, _) => "not scheduled",
        };
        vec![
            spreadsheet::text(&record.name),
            spreadsheet::text(&record.vm.to_string()),
            spreadsheet::text(&record.group),
            spreadsheet::text(&record.host),
            spreadsheet::text(record.condition.as_str()),
            spreadsheet::text(throughout),
            record.longest_gap_ms.div_ceil(HOUR_MS).to_string(),
            record.succeeded.to_string(),
            record.failed.to_string(),
            record.points.to_string(),
            spreadsheet::time(record.newest_ms),
            spreadsheet::time(record.proven_ms),
            spreadsheet::text(&record.proof_failed),
        ]
    };
    spreadsheet::sheet(headers, records.iter().map(row))
}

pub(crate) async fn report(call: Call) -> Answer {
    let Wanted { days, format } = call.query()?;
    let days = days.unwrap_or(DAYS);
    if !(1..=MOST_DAYS).contains(&days) {
        return Err(Failure::bad(format!("a report is on 1 to {MOST_DAYS} days, not {days}")));
    }
    let to = call.console.now_ms();
    let from = to.saturating_sub(days * DAY_MS);
    let sight = call.sight().await?;
    let judged = sight.vms().filter_map(|(key, vm, found)| Some((key, vm, found?)));
    let history = History::of(&sight.state, judged, from, to);
    if spreadsheet::is_wanted(&format)? {
        let name = format!("outrider-report-{}.csv", spreadsheet::day(to));
        return Ok(attached(&name, CSV, None, spreadsheet(&history.records)));
    }
    let count = |fits: fn(&Record) -> bool| history.records.iter().filter(|r| fits(r)).count();
    let days = history.days.iter().map(
        |day| json!({ "unix_ms": day.from_ms, "succeeded": day.succeeded, "failed": day.failed }),
    );
    Ok(json_of(json!({
        "from_unix_ms": history.from_ms, "to_unix_ms": to, "asked_from_unix_ms": from,
        "total": history.records.len(),
        "scheduled": count(|r| r.throughout.is_some()),
        "throughout": count(|r| r.throughout == Some(true)),
        "since_first_backup": count(|r| r.since_ms.is_some()),
        "proven": count(|r| r.throughout.is_some() && r.proven_ms.is_some()),
        "days": days.collect::<Vec<_>>(),
        "vms": history.records.iter().take(ROWS).map(shown).collect::<Vec<_>>(),
    })))
}
