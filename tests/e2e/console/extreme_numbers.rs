//! No time or number in a request causes a panic, neither at once nor when it is used or shown.
//!
//! The numbers' places come from the OpenAPI document. Each is tried alone in a request that is
//! otherwise valid, so that it gets past the checks of names, at which generated requests mostly end.

use outrider_api::BackupKind;
use outrider_proto::role::Role;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::{Fabric, Plan};
use serde_json::{Value, json};

use super::http::{console, logged_in, user};

/// A time in microseconds, read as milliseconds: beyond the year 9999, but far from an overflow.
const FAR_FUTURE: u64 = 1_800_000_000_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_time_or_number_in_a_request_causes_a_panic() {
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", MIB).await;
    fabric.operator.group("gold", &["web"], PolicyChanges::default()).await;
    let point = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    let client = Client::new(console(&mut fabric, 0).await, &fabric.identity(Role::Operator, "op"));
    let root = logged_in(&client, "root", &user(&fabric, "root", "admin").await);
    root.call(
        "POST",
        "/api/v1/targets",
        &json!({ "name": "nas", "url": fabric.dir().join("nas") }),
    );
    root.call(
        "POST",
        "/api/v1/copy-policies",
        &json!({ "name": "copy", "target": "nas", "group": "gold" }),
    );

    let document = root.call("GET", "/api/v1/openapi.json", &Value::Null);
    let names = [
        ("{group}", "gold"),
        ("{host}", "beta"),
        ("{node}", "s1"),
        ("{point}", &point),
        ("{policy}", "copy"),
        ("{target}", "nas"),
        ("{vm}", "web"),
    ];
    let path = |route: &str| names.iter().fold(route.to_owned(), |path, (a, b)| path.replace(a, b));
    let mut unanswered = Vec::new();
    let mut send = |method: &str, path: &str, body: Option<String>| {
        let answer = root.ask(method, path, body.as_deref());
        if matches!(answer.status, 0 | 500) {
            unanswered.push(format!("{method} {path} {body:?}: {answer:?}"));
        }
    };
    let mail = json!({ "server": "127.0.0.1:1", "from": "o@example.com", "to": ["a@example.com"] });
    let valid = [
        ("post", "/alerts/receivers", json!({ "name": "NAME", "settings": { "mail": mail } })),
        ("post", "/groups/preview", json!({ "group": "gold" })),
        ("patch", "/groups/{group}", json!({})),
        ("patch", "/groups/{group}/retention", json!({})),
        ("post", "/retention/preview", json!({ "group": "gold" })),
        ("patch", "/copy-policies/{policy}", json!({})),
        ("patch", "/targets/{target}", json!({})),
        ("post", "/targets/{target}/run", json!({})),
        ("post", "/files/restore", json!({ "point": point, "paths": ["/a"], "folder": "/b" })),
        ("post", "/hosts/{host}/distrust", json!({ "plan": true })),
        ("post", "/hosts/{host}/limit", json!({})),
        ("post", "/join-tokens", json!({ "role": "storage", "name": "NAME" })),
        ("post", "/leader/transfer", json!({})),
        ("post", "/points/lock", json!({ "point_ids": [point] })),
        ("post", "/points/{point}/verify", json!({})),
        ("post", "/restores", json!({ "vm": "web", "name": "NAME", "to_host": "beta" })),
        ("post", "/restores/bulk/plan", json!({ "vms": [{ "vm": "web", "name": "NAME" }] })),
        ("post", "/storage/nodes/{node}/capacity", json!({})),
        ("post", "/storage/layout/plan", json!({})),
        ("post", "/tokens", json!({ "name": "NAME", "role": "viewer" })),
    ];
    let mut serial = 0;
    for extreme in [FAR_FUTURE, u64::MAX] {
        for (method, route, body) in &valid {
            let route = format!("/api/v1{route}");
            let content = &document["paths"][&route][method]["requestBody"]["content"];
            let bodies = variants(&document, &content["application/json"]["schema"], body, extreme);
            assert!(!bodies.is_empty(), "{route} takes no number");
            for body in bodies {
                serial += 1;
                let body = body.to_string().replace("NAME", &format!("n{serial}"));
                send(&method.to_uppercase(), &path(&route), Some(body));
            }
        }
        // What was accepted is now used and shown.
        let job = fabric.operator.backup("web", BackupKind::Incremental).await;
        fabric.operator.ended(&job.job_id).await;
        for (route, methods) in document["paths"].as_object().expect("routes") {
            let path = path(route);
            if methods["get"].is_null() || path.contains('{') || path.ends_with("/events") {
                continue;
            }
            send("GET", &path, None);
            let vm = if path.contains("/files") { "vm=web&" } else { "" };
            for parameter in methods["get"]["parameters"].as_array().into_iter().flatten() {
                let name = parameter["name"].as_str().expect("a name");
                for number in variants(&document, &parameter["schema"], &Value::Null, extreme) {
                    send("GET", &format!("{path}?{vm}{name}={number}"), None);
                }
            }
        }
        for command in ["status", "group show gold", "target show nas", "host list", "storage list"]
        {
            let outcome = fabric.operator.cli(&command.split(' ').collect::<Vec<_>>());
            assert!(
                !outcome.stdout.is_empty() && !outcome.stderr.contains("panicked"),
                "{outcome:?}"
            );
        }
    }
    for process in fabric.coordinators.iter().chain(&fabric.storage).chain(&fabric.agents) {
        let log = std::fs::read_to_string(process.log()).expect("a log");
        unanswered.extend(log.lines().filter(|line| line.contains("panicked at")).map(Into::into));
    }
    assert!(unanswered.is_empty(), "{unanswered:#?}");
}

/// For each number in the schema, `valid` with that number as close to `extreme` as its type allows.
fn variants(document: &Value, schema: &Value, valid: &Value, extreme: u64) -> Vec<Value> {
    let of = |schema: &Value, valid: &Value| variants(document, schema, valid, extreme);
    if let Some(name) = schema["$ref"].as_str() {
        return of(document.pointer(&name[1..]).expect("a schema"), valid);
    }
    if schema["type"] == "integer" || schema["type"][0] == "integer" {
        let bits = schema["format"].as_str().and_then(|f| f.strip_prefix("uint")?.parse().ok());
        return vec![extreme.min(u64::MAX >> (64 - bits.unwrap_or(64_u32))).into()];
    }
    let parts = ["allOf", "oneOf"].into_iter().filter_map(|key| schema[key].as_array()).flatten();
    let mut all: Vec<_> = parts.flat_map(|part| of(part, valid)).collect();
    if let Some(items) = schema.get("items") {
        all.extend(of(items, &valid[0]).into_iter().map(|item| json!([item])));
    }
    for (key, field) in schema["properties"].as_object().into_iter().flatten() {
        all.extend(of(field, &valid[key]).into_iter().map(|value| {
            let mut object = valid.clone();
            object[key] = value;
            object
        }));
    }
    all
}
