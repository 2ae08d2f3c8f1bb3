//! The audit log.

use outrider_api as api;
use outrider_coordinator::reports::audit_entry;
use outrider_state::State;

use crate::error::ApiResult;
use crate::http::call::{Call, page_size};
use crate::http::output::JsonOrCsv;
use crate::http::route::Route;
use crate::http::spreadsheet::{self, Spreadsheet};

pub(crate) fn routes() -> Vec<Route> {
    api::audit_calls!(Route)
}

async fn list(call: Call, query: api::AuditQuery) -> ApiResult<JsonOrCsv<api::AuditLog>> {
    // Entries name their objects as text, so those of other users could reveal any VM.
    let scoped = call.caller.as_ref().filter(|caller| caller.scope.is_confined());
    let state = call.console.read(State::clone);
    let search = query.search.to_lowercase();
    let before = |number| {
        let entries = state.audit.before(number);
        entries
            .filter(|(_, entry)| scoped.is_none_or(|caller| caller.name == entry.by))
            .map(audit_entry)
            .filter(|entry| has_words(entry, &search))
    };
    Ok(match query.format {
        api::ListFormat::Csv => {
            JsonOrCsv::Csv(to_spreadsheet(before(u64::MAX).collect(), call.console.now_ms()))
        }
        api::ListFormat::Json => {
            let mut found = before(query.before.unwrap_or(u64::MAX));
            let entries = found.by_ref().take(page_size(query.limit)).collect();
            JsonOrCsv::Json(api::AuditLog { entries, has_more: found.next().is_some() })
        }
    })
}

/// Whether an entry contains each word of a search that is in lower case.
fn has_words(entry: &api::AuditEntry, search: &str) -> bool {
    let api::AuditEntry { by, from, action, object, values, refused, .. } = entry;
    let text = format!("{by} {from} {action} {object} {values} {refused}").to_lowercase();
    search.split_whitespace().all(|word| text.contains(word))
}

fn to_spreadsheet(newest_first: Vec<api::AuditEntry>, now_ms: u64) -> Spreadsheet {
    let headers = [
        "Number",
        "Time (UTC)",
        "Who",
        "From",
        "Action",
        "What",
        "Refused because",
        "Unix milliseconds",
        "Chain",
        "Values",
        "Previous chain",
        "Category",
    ];
    let row = |entry: api::AuditEntry| {
        [
            entry.number.to_string(),
            spreadsheet::time(Some(entry.unix_ms)),
            entry.by,
            entry.from,
            entry.action,
            entry.object,
            entry.refused,
            entry.unix_ms.to_string(),
            entry.chain,
            entry.values,
            entry.previous_chain,
            entry.category,
        ]
    };
    Spreadsheet::new("audit", now_ms, headers, newest_first.into_iter().rev().map(row))
}
