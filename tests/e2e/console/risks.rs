//! The default path through the console is the safe one, and the other one can be taken.

use outrider_api::BackupKind;
use outrider_tests::browser;
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::json;

use super::daily_work::{administrator, daily};
use crate::retention::unusual_change::encrypt;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restoring_many_vms_in_an_attack_replaces_the_encrypted_one_from_its_clean_point() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("erp", "alpha", 40 * MIB).await;
    fabric.vm("web", "beta", 4 * MIB).await;
    fabric.operator.group_with("servers", &["erp", "web"], daily()).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    let clean = fabric.operator.backed_up("erp", BackupKind::Full).await;
    encrypt(&fabric, "erp", 20 * MIB).await;
    fabric.operator.backed_up("erp", BackupKind::Incremental).await;
    fabric.alarm("unusual-change").await;
    let browser = administrator(&mut fabric, 1440, 900).await;

    browser.visit("vms/erp");
    browser.shows("May be encrypted").await;

    browser.visit("restore?group=servers");
    browser.choose("In place").await;
    browser.shows("so it is left as it is").await;
    browser.press("Restore 1 VM").await;
    browser.fill("confirm", "erp").await;
    browser.click("//dialog//button[@type='submit' and not(@disabled)]").await;

    restored(&fabric, "erp").await;
    fabric.assert_disks_are(&fabric.seen("erp").await, &clean).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_vms_are_restored_from_the_points_that_the_plan_has_shown() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("erp", "alpha", 4 * MIB).await;
    fabric.operator.group_with("servers", &["erp"], daily()).await;
    let shown = fabric.operator.backed_up("erp", BackupKind::Full).await;
    let browser = administrator(&mut fabric, 1440, 900).await;

    browser.visit("restore?group=servers");
    browser.choose("In place").await;
    browser.click("//button[.='Restore 1 VM' and @class='danger' and not(@disabled)]").await;
    fabric.write("erp", MIB, 7).await;
    fabric.operator.backed_up("erp", BackupKind::Incremental).await;
    browser.fill("confirm", "erp").await;
    browser.click("//dialog//button[@type='submit' and not(@disabled)]").await;

    restored(&fabric, "erp").await;
    fabric.assert_disks_are(&fabric.seen("erp").await, &shown).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_user_gets_the_groups_that_are_ticked() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("erp", "alpha", 4 * MIB).await;
    fabric.operator.group_with("servers", &["erp"], daily()).await;
    let browser = administrator(&mut fabric, 1440, 900).await;

    browser.press("Users").await;
    browser.fill("user", "bob").await;
    browser.fill("password", "correct horse").await;
    browser.choose("servers").await;
    browser.press("Add a user").await;
    browser.shows("bob").await;

    let users = done(&fabric, &["user", "list"]);
    let mut users = users["users"].as_array().expect("a list").iter();
    let bob = users.find(|user| user["name"] == "bob").expect("added");
    assert_eq!(bob["groups"], json!(["servers"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_with_a_long_lock_are_applied_once_it_is_accepted() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let lock_ms: u64 = 900 * 86_400_000;
    let group = json!({ "name_patterns": ["*"], "lock_for_ms": lock_ms });
    let settings = json!({ "groups": [{ "name": "archive", "settings": group }] });
    let file = fabric.dir().join("settings.json");
    std::fs::write(&file, settings.to_string()).expect("written");
    let browser = administrator(&mut fabric, 1440, 900).await;

    browser.press("Export and apply").await;
    browser.fill("settings", file.to_str().expect("Unicode")).await;
    let text = browser.shows("Accept locks of more than").await;
    assert!(!text.contains("Apply these changes"), "{text}");
    browser.choose("Accept locks of more than").await;
    browser.press("Apply these changes").await;

    browser.visit("groups");
    browser.shows("archive").await;
    assert_eq!(fabric.operator.groups().await.len(), 1);
}

/// Waits until the VM has a restore, and that has completed.
async fn restored(fabric: &Fabric, vm: &str) {
    let job = eventually("the restore has begun", async || {
        let jobs = fabric.operator.jobs(vm).await;
        jobs.into_iter().find(|job| job.kind == "restore").ok_or_else(|| "only backups".into())
    })
    .await;

    fabric.operator.done(&job.job_id).await;
}
