//! The receivers of alerts, and test messages to them.

use outrider_coordinator::alarms::notify;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::http::call::Call;
use crate::http::error::{Answer, Failure, json_of};

pub(crate) async fn receivers(call: Call) -> Answer {
    let all = notify::receivers(&call.console.alerts);
    let all: Vec<Value> =
        all.iter().map(|one| json!({ "name": one.name(), "only": one.only() })).collect();
    Ok(json_of(json!({ "receivers": all })))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Nothing {}

pub(crate) async fn test(call: Call) -> Answer {
    let Nothing {} = call.json()?;
    let console = &call.console;
    if notify::receivers(&console.alerts).is_empty() {
        return Err(Failure::bad(
            "no test message was sent: the leading coordinator has no receivers",
        )
        .hint("Add `mail` or `webhooks` under [alerts] in coordinator.toml, and restart it."));
    }
    console.operator.note("send test alert", "").await?;
    let results = notify::test(
        &console.alerts,
        &console.proxy,
        &console.leader.settings().fabric.to_string(),
    )
    .await;
    let results =
        results.into_iter().map(|(name, sent)| json!({ "name": name, "error": sent.err() }));
    Ok(json_of(json!({ "receivers": results.collect::<Vec<_>>() })))
}
