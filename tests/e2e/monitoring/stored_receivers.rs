//! Receivers that are set through the API, and acknowledgements of alarms, are replicated.

use std::path::Path;

use outrider_api as api;
use outrider_proto::role::Role;
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

use super::notifications::{http, message, server, smtp};
use crate::console::http::{console, logged_in, user};

const PASSWORD: &str = "an unmistakable password";
/// AUTH PLAIN of the user `ann` with that password, without its padding.
const LOGIN: &str = "AUTH PLAIN AGFubgBhbiB1bm1pc3Rha2FibGUgcGFzc3dvcmQ";
const HOOK_PATH: &str = "/hooks/unmistakable-path";

/// Runs a command whose words are separated by spaces, and returns its JSON.
fn good(fabric: &Fabric, line: &str) -> Value {
    let outcome = fabric.operator.cli(&line.split(' ').chain(["--json"]).collect::<Vec<_>>());
    assert_eq!(outcome.code, Some(0), "{line}: {outcome:?}");
    outcome.json()
}

fn holds(path: &Path, text: &str) -> bool {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| holds(&entry.path(), text)),
        Err(_) => {
            std::fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receivers_and_acknowledgements_outlive_the_leader_and_secrets_stay_sealed() {
    let ((mail_server, mails), (hook, calls), (file_hook, _)) =
        (server(smtp), server(http), server(http));
    let coordinator_settings =
        format!("[alerts]\nafter = '3s'\nwebhooks = [{{ url = 'http://{file_hook}/' }}]");
    let plan =
        Plan { coordinators: 3, storage: 2, replicas: 2, coordinator_settings, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("password");
    std::fs::write(&file, PASSWORD).expect("written");
    let mail = "notification add-mail ops --encryption none --from o@example.com --to ann@example.com --user ann --after 0s";
    eventually("all coordinators understand receivers", async || {
        let line = format!("{mail} --server {mail_server} --password-file {}", file.display());
        let outcome = fabric.operator.cli(&line.split(' ').collect::<Vec<_>>());
        if outcome.code == Some(0) { Ok(()) } else { Err(format!("{outcome:?}")) }
    })
    .await;
    good(
        &fabric,
        &format!("notification add-webhook chat --url http://{hook}{HOOK_PATH} --after 0s"),
    );
    good(&fabric, &format!("{mail} --server {mail_server} --replace --only storage-*"));
    let elsewhere = format!("{mail} --server {file_hook} --replace");
    let refused = fabric.operator.cli(&elsewhere.split(' ').collect::<Vec<_>>());
    assert!(refused.stderr.contains("needs a password"), "{refused:?}");

    let listed = good(&fabric, "notification list");
    let sources: Vec<_> = listed["receivers"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|r| r["stored_as"].as_str())
        .collect();
    assert_eq!(sources, [Some("chat"), Some("ops"), None], "{listed}");
    good(&fabric, "notification test ops");
    assert!(message(&mails, "This is a test").await.contains(LOGIN), "the kept password");
    assert!(calls.lock().is_empty(), "only that receiver was tested");

    fabric.storage[1].kill();
    assert_eq!(fabric.alarm("storage-offline").await.acknowledged, None);
    message(&mails, "s2 is not connected").await;
    assert!(message(&calls, "storage-offline").await.contains(HOOK_PATH));
    good(&fabric, "alarm acknowledge storage-offline storage/s2 --note disk");
    assert_eq!(fabric.operator.cli(&["status", "--check"]).code, Some(5), "it stays active");

    let leader = fabric.operator.status().await.expect("a status").leader_id;
    fabric.coordinators[usize::try_from(leader).expect("small") - 1].kill();
    let acknowledged = fabric.alarm("storage-offline").await.acknowledged;
    assert_eq!(acknowledged.expect("replicated").note, "disk");
    fabric.storage[1].restart();
    message(&mails, "Ended:").await;
    eventually("the acknowledgement ends with its alarm", async || {
        let has_ended =
            fabric.coordinators.iter().any(|c| c.logged().contains("acknowledgements ended"));
        has_ended.then_some(()).ok_or_else(|| "no leader has logged it".to_owned())
    })
    .await;
    fabric.storage[1].kill();
    assert_eq!(fabric.alarm("storage-offline").await.acknowledged, None);

    let audit = good(&fabric, "audit").to_string();
    assert!(audit.contains("set alert receiver") && audit.contains("acknowledge alarm"), "{audit}");
    let shown = format!("{listed}{audit}{}", good(&fabric, "notification show chat"));
    for secret in [PASSWORD, HOOK_PATH] {
        assert!(!shown.contains(secret) && !holds(fabric.dir(), secret), "{secret}");
    }
    good(&fabric, "notification remove ops");
    assert_eq!(good(&fabric, "notification list")["stored"].as_array().map(Vec::len), Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_boot_screenshot_of_a_test_restore_is_in_the_mail_and_in_the_console() {
    let (mail_server, mails) = server(smtp);
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 16 * MIB).await;
    fabric.operator.backed_up("web", api::BackupKind::Full).await;
    let password = user(&fabric, "ann", "viewer").await;
    let place = console(&mut fabric, 0).await;
    let client = Client::new(place, &fabric.identity(Role::Operator, "op"));
    let client = logged_in(&client, "ann", &password);
    assert_eq!(client.ask("GET", "/api/v1/vms/web/screenshot", None).status, 404);

    let addresses = "--encryption none --from o@example.com --to ann@example.com";
    good(
        &fabric,
        &format!("notification add-mail ops --server {mail_server} {addresses} --test-restores"),
    );
    good(&fabric, "verify boot --vm web");
    let mail = message(&mails, "Subject: Outrider: test restore of \"web\": completed").await;
    // In base 64, a BMP file begins with these letters.
    for part in ["filename=\"web.bmp\"", "Content-Type: image/bmp", "\r\n\r\nQk"] {
        assert!(mail.contains(part), "{part}: {}", &mail[..mail.len().min(2000)]);
    }
    let image = client.ask("GET", "/api/v1/vms/web/screenshot", None);
    assert_eq!((image.status, image.header("content-type")), (200, Some("image/bmp")));
}
