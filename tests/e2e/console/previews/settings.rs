//! The previews of files of settings, and the requests for a second operator.

use outrider_api::BackupKind;
use outrider_proto::role::Role;
use outrider_proto::time::DAY_MS;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

use super::users::{CONFIRM, dialog_closes};
use crate::console::browser::{is_open_to_all, picture};
use crate::console::daily_work::administrator;
use crate::console::http::{console, logged_in, user};

const APPLY: &str = "//button[.='Apply these changes']";

fn with_second_approver() -> Plan {
    let coordinator_settings = "retention = { second_approver = true }\n".to_owned();

    Plan { coordinator_settings, ..Plan::default() }
}

/// The settings of a group; null if it does not exist.
fn group(fabric: &Fabric, name: &str) -> Value {
    let mut groups = done(fabric, &["settings", "export"])["groups"].take();
    let mut groups = groups.as_array_mut().expect("a list").iter_mut();

    let group = groups.find(|group| group["name"] == name);
    group.map(|group| group["settings"].take()).unwrap_or_default()
}

fn audit_count(fabric: &Fabric, action: &str) -> usize {
    let log = done(fabric, &["audit", "--limit", "1000"]);
    let entries = log["entries"].as_array().expect("a list");

    entries.iter().filter(|entry| entry["action"] == action).count()
}

async fn choose_file(fabric: &Fabric, browser: &Browser, settings: &Value) {
    let file = fabric.dir().join("settings.json");
    std::fs::write(&file, settings.to_string()).expect("written");

    browser.press("Export and apply").await;
    browser.fill("settings", text(&file)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_changes_only_what_its_preview_has_shown_and_once() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    done(&fabric, &["group", "create", "gold", "--match", "db*", "--keep-daily", "14"]);
    let browser = administrator(&mut fabric, 1280, 900).await;
    let groups = json!([
        { "name": "gold", "settings": { "keep": { "daily": 14 } } },
        { "name": "silver", "settings": { "name_patterns": ["web*"] } },
    ]);
    choose_file(&fabric, &browser, &json!({ "groups": groups })).await;
    assert!(browser.shows("to be created").await.contains("unchanged"));

    done(&fabric, &["group", "edit", "gold", "--keep-daily", "365"]);
    browser.click(APPLY).await;
    let differences = browser.shows_differences().await;
    assert!(differences.contains("keep-daily: 365 -> 14"), "{differences}");
    assert_eq!(group(&fabric, "gold")["keep"]["daily"], 365);
    assert_eq!(group(&fabric, "silver"), Value::Null);

    assert!(browser.shows("to be changed").await.contains("its retention becomes shorter"));
    is_open_to_all(&browser, "changed settings");
    picture(&browser, "settings-changed");
    let changes_before = audit_count(&fabric, "change retention");
    browser.confirm_twice(APPLY).await;
    assert_eq!(group(&fabric, "gold")["keep"]["daily"], 14);
    assert_eq!(group(&fabric, "silver")["name_patterns"], json!(["web*"]));
    assert_eq!(audit_count(&fabric, "change retention"), changes_before + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_has_each_refusal_and_approval_and_a_refused_object_is_not_saved_in_part() {
    let fabric = Fabric::start(with_second_approver()).await;
    for name in ["gold", "tin", "lead"] {
        done(&fabric, &["group", "create", name, "--match", &format!("{name}*")]);
    }
    fabric.vm("stranger", "alpha", 4 * MIB).await;

    let nas = fabric.dir().join("nas");
    let policy = |name, schedule| {
        let settings = json!({ "group": "new", "schedule": [schedule] });
        json!({ "name": name, "target": "nas", "settings": settings })
    };
    let of_stranger = json!({ "stranger": { "accept_incomplete": true } });
    let long_lock = json!({ "name_patterns": ["v*"], "lock_for_ms": 3000 * DAY_MS });
    let settings = json!({
        "groups": [
            { "name": "gold", "settings": { "remarks": "books", "keep": { "daily": 3 } } },
            { "name": "tin", "settings": { "keep": { "daily": 3 } } },
            { "name": "lead", "settings": { "remarks": "old" }, "vm_policies": of_stranger },
            { "name": "vault", "settings": long_lock },
            { "name": "new", "settings": { "name_patterns": ["new*"] } },
        ],
        "targets": [{ "name": "nas", "url": text(&nas), "settings": { "allow_local": true } }],
        "copy_policies": [policy("invalid", "now and then"), policy("valid", "daily at 03:00")],
    });
    let file = fabric.dir().join("settings.json");
    std::fs::write(&file, settings.to_string()).expect("written");
    let apply = |options: &[&str]| {
        let answer =
            cli(&fabric, &[&["--json", "settings", "apply", text(&file)], options].concat());
        let objects = answer.json()["objects"].take();
        let outcome = |object: &Value| format!("{} {}", object["name"], object["outcome"]);
        Vec::from_iter(objects.as_array().expect("a list").iter().map(outcome)).join(", ")
    };

    let expected = "gold partly_awaits_approval, tin awaits_approval, lead refused, vault refused, \
                    new complete, nas complete, invalid refused, valid complete";
    assert_eq!(apply(&["--dry-run"]).replace('"', ""), expected);
    assert_eq!(group(&fabric, "new"), Value::Null);

    assert_eq!(apply(&[]).replace('"', ""), expected);
    assert_eq!(group(&fabric, "gold")["remarks"], "books");
    assert_ne!(group(&fabric, "gold")["keep"]["daily"], 3);
    assert_ne!(group(&fabric, "lead")["remarks"], "old");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_administrator_sees_what_a_request_does_and_approves_it_once() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(with_second_approver()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    let browser = administrator(&mut fabric, 390, 800).await;
    let create = ["group", "create", "gold", "--vm", "web", "--every", "0s", "--keep-last", "1"];
    refused(&fabric, &create, "approves it with `outrider alarm approve ");
    for _ in 0..5 {
        fabric.operator.backed_up("web", BackupKind::Incremental).await;
    }

    browser.visit("alarms");
    let page = browser.shows("Lapses").await;
    assert!(page.contains("op has asked for approval (change retention: gold"), "{page}");
    assert!(browser.fits_its_window());
    picture(&browser, "approval");
    browser.press("Approve the request").await;
    browser.shows("web loses").await;

    fabric.operator.backed_up("web", BackupKind::Incremental).await;
    browser.fill("confirm", "delete").await;
    browser.click(CONFIRM).await;
    assert!(browser.shows_differences().await.contains("Recovery points that are lost"));
    assert_ne!(group(&fabric, "gold")["keep"]["last"], 1);

    is_open_to_all(&browser, "approval");
    picture(&browser, "approval-changed");
    browser.fill("confirm", "delete").await;
    browser.confirm_twice(CONFIRM).await;
    dialog_closes(&browser).await;
    assert_eq!(group(&fabric, "gold")["keep"]["last"], 1);
    assert_eq!(audit_count(&fabric, "approve"), 1);

    own_request(&fabric, &browser).await;
}

async fn own_request(fabric: &Fabric, browser: &Browser) {
    let group =
        json!({ "name": "tin", "settings": { "name_patterns": ["t*"], "keep": { "last": 2 } } });
    let file = fabric.dir().join("settings.json");
    std::fs::write(&file, json!({ "groups": [group] }).to_string()).expect("written");
    browser.visit("settings");
    browser.fill("settings", text(&file)).await;
    browser.shows("to be created; a part needs approval").await;
    assert!(browser.fits_its_window());
    picture(browser, "settings-approval");

    browser.click(APPLY).await;
    browser.press("Show the requests for approval").await;
    let page = browser.shows("Another administrator has to approve your request").await;
    assert!(!page.contains("Approve the request"), "{page}");

    browser.press("Withdraw the request").await;
    browser.click(CONFIRM).await;
    dialog_closes(browser).await;
    assert_eq!(audit_count(fabric, "withdraw request"), 1);
    assert_eq!(audit_count(fabric, "approve"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_approval_has_the_checks_of_its_request_and_is_refused_to_the_one_who_asked() {
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let mut fabric = Fabric::start(with_second_approver()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    done(&fabric, &["group", "create", "gold", "--vm", "web", "--every", "0s"]);
    let nas = fabric.dir().join("nas");
    done(&fabric, &["target", "add", "nas", text(&nas), "--allow-local"]);
    done(&fabric, &["target", "policy", "add", "all", "--group", "gold", "--to", "nas"]);
    let point = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    fabric.operator.backed_up("web", BackupKind::Incremental).await;
    done(&fabric, &["target", "copy", "nas", "--wait"]);

    let stranger =
        Client::new(console(&mut fabric, 0).await, &fabric.identity(Role::Operator, "op"));
    let bob = logged_in(&stranger, "bob", &user(&fabric, "bob", "admin").await);
    let ask = async |command: &[&str]| {
        eventually("the request waits", async || {
            let answer = cli(&fabric, command);
            if answer.stderr.contains("approve") { Ok(()) } else { Err(answer.stderr) }
        })
        .await;
        let list = bob.call("GET", "/api/v1/approvals", &Value::Null);
        list["requests"][0]["id"].as_str().expect("an id").to_owned()
    };
    let approve = |id| bob.ask("POST", &format!("/api/v1/approvals/{id}/approve"), Some("{}"));

    for (command, effect) in [
        (&["target", "delete-points", "nas", &point][..], "This deletes 1 off-site copy"),
        (&["point", "delete", &point], "This deletes 1 recovery point"),
    ] {
        let id = ask(command).await;
        refused(&fabric, &["alarm", "approve", &id], "you have asked for it yourself");
        let request = json!({ "action": "approve_request", "request": id });
        let preview = bob.call("POST", "/api/v1/confirmations/preview", &request);
        assert!(preview["effects"].to_string().contains(effect), "{preview}");

        done(&fabric, &["point", "hold", &point]);
        assert_eq!(approve(id.clone()).status, 409);
        done(&fabric, &["point", "release", &point]);
        assert_eq!(approve(id.clone()).status, 200);
        assert_eq!(approve(id).status, 404);
    }
    assert_eq!(fabric.operator.points("web").await.len(), 1);

    // The approval of the whole policy would undo a later change.
    let id = ask(&["target", "policy", "edit", "all", "--keep-last", "4"]).await;
    done(&fabric, &["target", "policy", "edit", "all", "--alarm-after", "3d"]);
    assert!(approve(id.clone()).text.contains("its object has changed"));
    done(&fabric, &["alarm", "reject", &id]);

    let id = ask(&["target", "policy", "edit", "all", "--keep-last", "4"]).await;
    assert_eq!(approve(id).status, 200);

    let id = ask(&["target", "remove", "nas"]).await;
    done(&fabric, &["alarm", "reject", &id]);
    let policy = &done(&fabric, &["target", "list"])["targets"][0]["policies"][0];
    assert_eq!(policy["keep"]["last"], 4);
    assert_eq!(bob.call("GET", "/api/v1/approvals", &Value::Null)["requests"], json!([]));
}
