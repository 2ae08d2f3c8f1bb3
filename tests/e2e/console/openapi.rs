//! The HTTP API against its OpenAPI document, as schemathesis judges it.

use std::path::Path;
use std::process::Command;

use outrider_api::BackupKind;
use outrider_proto::role::Role;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::{Fabric, Plan};
use serde_json::{Value, json};

use super::http::{console, logged_in, user};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_requests_get_the_answers_that_the_openapi_document_describes() {
    let Some(schemathesis) = outrider_prerequisites::cached("schemathesis/bin/schemathesis") else {
        return;
    };
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group("gold", &["web"], PolicyChanges::default()).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    let job = fabric.operator.jobs("web").await.remove(0);
    // Generated restores name arbitrary folders and addresses. Without agents they stay pending.
    for agent in &mut fabric.agents {
        agent.stop().await;
    }
    let address = console(&mut fabric, 0).await;
    let stranger = Client::new(address, &fabric.identity(Role::Operator, "op"));
    let root = logged_in(&stranger, "root", &user(&fabric, "root", "admin").await);
    let token = root.call(
        "POST",
        "/api/v1/tokens",
        &json!({ "name": "fuzzer", "role": "admin", "valid_days": 1 }),
    );
    let authorization =
        format!("authorization: Bearer {}", token["token"].as_str().expect("a token"));

    let repository = Path::new(env!("CARGO_MANIFEST_DIR"));
    let in_git =
        std::fs::read(repository.join("docs/reference/openapi.json")).expect("the document");
    let in_git: Value = serde_json::from_slice(&in_git).expect("JSON");
    assert!(
        stranger.call("GET", "/api/v1/openapi.json", &Value::Null) == in_git,
        "docs/reference/openapi.json is served"
    );

    let mut command = Command::new(schemathesis);
    command.arg("--config-file").arg(repository.join("tests/e2e/console/schemathesis.toml"));
    command.args([
        "run",
        &format!("https://{address}/api/v1/openapi.json"),
        "--url",
        &format!("https://{address}"),
    ]);
    command.args(["--header", &authorization]).current_dir(fabric.dir());
    command
        .env("JOB", &job.job_id)
        .env("POINT", &job.point_id)
        .env("NO_PROXY", "*")
        .env("no_proxy", "*");
    let output = tokio::task::block_in_place(|| command.output()).expect("schemathesis runs");
    println!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(output.status.success(), "schemathesis has found what it prints above");
    let status = stranger.with(authorization).ask("GET", "/api/v1/status", None);
    assert_eq!(status.status, 200, "the token worked until the end: {status:?}");
}
