//! Users, API tokens, and the audit log.

use outrider_coordinator::api::operator::access::users;
use outrider_proto::{json, rpc};
use outrider_state::State;
use outrider_state::access::audit::Entry;
use outrider_state::access::users::PeopleChange;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::access::sessions::secret;
use crate::http::call::Call;
use crate::http::dispatch::TOKEN;
use crate::http::download::{CSV, attached};
use crate::http::error::{Answer, Failure, json_of};
use crate::http::{dispatch, spreadsheet};

const DAY_MS: u64 = 24 * 3_600_000;
/// Longest life of an API token, in days.
const TOKEN_DAYS: u64 = 366;
/// Default and maximum number of audit log entries in an answer.
const ENTRIES: usize = 100;
const MOST: usize = 1_000;

pub(crate) async fn users(call: Call) -> Answer {
    let users = users::list(&call.console.leader);
    Ok(json_of(json!({ "users": users.iter().map(json::user).collect::<Vec<_>>() })))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewUser {
    name: String,
    role: String,
    password: String,
}

pub(crate) async fn add_user(call: Call) -> Answer {
    let NewUser { name, role, password } = call.json()?;
    let by = call.who.as_ref().map(|who| who.name.clone()).unwrap_or_default();
    let request = rpc::AddUserRequest { name, role, password };
    let user = users::add(&call.console.leader, request, by).await?;
    Ok(json_of(json!({ "user": json::user(&user) })))
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ChangedUser {
    role: String,
    password: String,
    /// `false` removes it.
    second_factor: Option<bool>,
    groups: Option<Vec<String>>,
}

pub(crate) async fn change_user(call: Call) -> Answer {
    let ChangedUser { role, password, second_factor, groups } = call.json()?;
    if second_factor == Some(true) {
        return Err(Failure::bad("users set their second factor themselves; `false` removes it"));
    }
    let request = rpc::ChangeUserRequest {
        name: call.parameter("user"),
        role,
        password,
        remove_second_factor: second_factor.is_some(),
        all_groups: groups.as_ref().is_some_and(Vec::is_empty),
        groups: groups.unwrap_or_default(),
    };
    let user = users::change(&call.console.leader, request, None).await?;
    Ok(json_of(json!({ "user": json::user(&user) })))
}

pub(crate) async fn remove_user(call: Call) -> Answer {
    users::remove(&call.console.leader, call.parameter("user")).await?;
    Ok(json_of(json!({})))
}

pub(crate) async fn tokens(call: Call) -> Answer {
    let now = call.console.now_ms();
    let tokens: Vec<Value> = call.console.read(|state| {
        let open = state.people.tokens.values().filter(|token| now < token.expires_ms);
        let shown = open.map(|token| {
            json!({
                "name": token.name, "role": token.role.as_str(), "created_unix_ms": token.created_ms,
                "created_by": token.created_by, "expires_unix_ms": token.expires_ms,
                "groups": users::group_names(state, &token.groups),
            })
        });
        shown.collect()
    });
    Ok(json_of(json!({ "tokens": tokens })))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewToken {
    name: String,
    role: String,
    valid_days: u64,
    #[serde(default)]
    groups: Vec<String>,
}

pub(crate) async fn add_token(call: Call) -> Answer {
    let NewToken { name, role, valid_days, groups } = call.json()?;
    if !(1..=TOKEN_DAYS).contains(&valid_days) {
        return Err(Failure::bad(format!("an API token is valid for 1 to {TOKEN_DAYS} days")));
    }
    let token = format!("{TOKEN}{}", secret());
    let add = PeopleChange::AddToken {
        digest: dispatch::digest(&token),
        name: users::checked(&name)?,
        role: users::role(&role)?,
        groups: users::groups(&call.console.leader, &groups, users::role(&role)?)?,
        valid_ms: valid_days * DAY_MS,
        by: call.who.as_ref().map(|who| who.name.clone()).unwrap_or_default(),
    };
    users::propose(&call.console.leader, add).await?;
    Ok(json_of(json!({ "name": name, "role": role, "token": token })))
}

pub(crate) async fn remove_token(call: Call) -> Answer {
    let remove = PeopleChange::RemoveToken { name: call.parameter("token") };
    users::propose(&call.console.leader, remove).await?;
    Ok(json_of(json!({})))
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct WantedEntries {
    /// Return entries before this number. `None` starts with the newest.
    before: Option<u64>,
    limit: usize,
    /// `json`, or `csv` for all entries. Empty: JSON.
    format: String,
}

pub(crate) async fn audit(call: Call) -> Answer {
    let WantedEntries { before, limit, format } = call.query()?;
    // Entries name their objects as text, so those of other people could reveal any VM.
    let confined = call.who.as_ref().filter(|who| who.scope.is_confined());
    let visible = |(_, entry): &(u64, &Entry)| confined.is_none_or(|who| who.name == entry.by);
    if spreadsheet::is_wanted(&format)? {
        let state = call.console.read(State::clone);
        let sheet = spreadsheet(state.audit.before(u64::MAX).filter(visible).collect());
        let name = format!("outrider-audit-{}.csv", spreadsheet::day(call.console.now_ms()));
        return Ok(attached(&name, CSV, None, sheet));
    }
    let limit = if limit == 0 { ENTRIES } else { limit.min(MOST) };
    let entries: Vec<Value> = call.console.read(|state| {
        let entries = state.audit.before(before.unwrap_or(u64::MAX)).filter(visible).take(limit);
        let shown = entries.map(|(number, entry)| {
            json!({
                "number": number, "unix_ms": entry.at_ms, "by": entry.by, "from": entry.from,
                "action": entry.action, "object": entry.object, "refused": entry.refused,
                "chain": entry.chain,
            })
        });
        shown.collect()
    });
    Ok(json_of(json!({ "entries": entries })))
}

/// Takes entries with the newest first, and lists the oldest first.
fn spreadsheet(mut all: Vec<(u64, &Entry)>) -> String {
    all.reverse();
    let row = |(number, entry): (u64, &Entry)| {
        let texts = [&entry.by, &entry.from, &entry.action, &entry.object, &entry.refused];
        let mut cells = vec![number.to_string(), spreadsheet::time(Some(entry.at_ms))];
        cells.extend(texts.map(|cell| spreadsheet::text(cell)));
        cells.extend([entry.at_ms.to_string(), entry.chain.clone()]);
        cells
    };
    let headers = "Number,Time (UTC),Who,From,Action,What,Refused because,Unix milliseconds,Chain";
    spreadsheet::sheet(headers, all.into_iter().map(row))
}
