//! What guards an operation over gRPC also guards it over HTTP.

use outrider_api::BackupKind;
use outrider_proto::role::Role;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

use super::http::{console, logged_in, user};

/// The error code of a refused `POST`.
fn refusal(client: &Client, path: &str, body: &Value) -> String {
    let answer = client.ask("POST", &format!("/api/v1{path}"), Some(&body.to_string()));
    assert_eq!(answer.status, 409, "{path}: {answer:?}");
    answer.json()["error"]["code"].as_str().expect("a code").to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holds_locks_and_the_second_approver_also_bind_administrators_and_their_tokens() {
    const POINT_KEPT: &str = "OUT-C-0041";
    const SECOND_OPERATOR: &str = "OUT-C-0121";
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let coordinator_settings = "[retention]\nsecond_approver = true\n".to_owned();
    let mut fabric = Fabric::start(Plan { coordinator_settings, ..Plan::default() }).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group("gold", &["web"], PolicyChanges::default()).await;
    for kind in [BackupKind::Full, BackupKind::Incremental] {
        fabric.operator.backed_up("web", kind).await;
    }
    let stranger =
        Client::new(console(&mut fabric, 0).await, &fabric.identity(Role::Operator, "op"));
    let ann = logged_in(&stranger, "ann", &user(&fabric, "ann", "admin").await);
    let bob = logged_in(&stranger, "bob", &user(&fabric, "bob", "admin").await);
    let with_token = |token: &Value| {
        let bearer = format!("authorization: Bearer {}", token["token"].as_str().expect("a token"));
        stranger.with(bearer).with("content-type: application/json")
    };
    let token_of = |creator: &Client, name: &str| {
        with_token(&creator.call(
            "POST",
            "/api/v1/tokens",
            &json!({ "name": name, "role": "admin", "valid_days": 1 }),
        ))
    };
    let get = |path: &str| ann.call("GET", &format!("/api/v1{path}"), &Value::Null);
    let point = get("/points")["points"][1]["point_id"].clone();
    let older = json!({ "point_ids": [point] });

    ann.call("POST", "/api/v1/points/hold", &older);
    assert_eq!(refusal(&ann, "/points/delete", &older), POINT_KEPT);
    ann.call("POST", "/api/v1/points/release", &older);

    let anns_token = token_of(&ann, "first");
    for same_person in [&ann, &ann, &anns_token, &token_of(&anns_token, "second")] {
        assert_eq!(refusal(same_person, "/points/delete", &older), SECOND_OPERATOR);
    }
    assert_eq!(get("/points/deleted")["points"], json!([]));
    assert_eq!(bob.call("POST", "/api/v1/points/delete", &older)["points"][0]["state"], "deleted");
    ann.call("POST", "/api/v1/points/undelete", &older);
    ann.call("POST", "/api/v1/points/release", &older);

    // An operator who has asked by certificate cannot agree with a token of their own.
    let asked = fabric.operator.cli(&["--json", "point", "delete", point.as_str().expect("an id")]);
    assert!(asked.stdout.contains(SECOND_OPERATOR), "{asked:?}");
    let created =
        fabric.operator.cli(&["--json", "user", "token", "create", "third", "--role", "admin"]);
    assert_eq!(
        refusal(&with_token(&created.json()["token"]), "/points/delete", &older),
        SECOND_OPERATOR
    );

    let until = get("/overview")["now_unix_ms"].as_u64().expect("a time") + 3_600_000;
    let lock = json!({ "point_ids": [point], "until_unix_ms": until }).to_string();
    eventually("the clocks are compared", async || {
        let answer = ann.ask("POST", "/api/v1/points/lock", Some(&lock));
        if answer.status == 200 { Ok(()) } else { Err(answer.text) }
    })
    .await;
    assert_eq!(refusal(&bob, "/points/delete", &older), POINT_KEPT);

    ann.call("POST", "/api/v1/storage/gc/run", &json!({}));
    let log = get("/audit");
    let entries = log["entries"].as_array().expect("entries");
    let did = |who: &str, what: &str| {
        entries.iter().any(|entry| {
            entry["by"] == who
                && entry["action"].as_str().is_some_and(|action| action.contains(what))
        })
    };
    for (who, what) in
        [("ann", "hold"), ("bob", "delete"), ("ann", "lock"), ("ann", "garbage collection")]
    {
        assert!(did(who, what), "{who}, {what}: {log}");
    }
}
