//! The dialogs that hold, lock and delete recovery points, and that restore files.

use outrider_api::BackupKind;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

use crate::backup::page_files::have_tools;
use crate::console::browser::{is_open_to_all, picture};
use crate::console::daily_work::{administrator, await_condition, daily};
use crate::console::files::make_web;

const SUBMIT: &str = "//dialog//button[@type='submit']";

/// Opens the dialog of an action for one ticked point.
async fn open_dialog(browser: &Browser, point_id: &str, action: &str) {
    browser.visit(&format!("vms/web?selected={point_id}"));
    let row = format!("//tr[@data-key={point_id:?}]");
    browser.shows("1 selected").await;
    browser
        .click(&format!("//*[@class='table'][.{row}]/*[@class='selection']/*[.={action:?}]"))
        .await;
    browser.click(&format!("//dialog//li[contains(., '{point_id:.8}')]")).await;
}

pub(super) fn audited(fabric: &Fabric, action: &str) -> usize {
    let audit = done(fabric, &["audit", "--limit", "1000"]);
    let entries = audit["entries"].as_array().expect("entries").iter();

    entries
        .filter(|entry| entry["action"].as_str().is_some_and(|text| text.contains(action)))
        .count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn points_are_deleted_held_and_locked_as_shown_and_once() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group_with("servers", &["web"], daily()).await;
    let older = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    let newer = fabric.operator.backed_up("web", BackupKind::Incremental).await.point_id;
    let browser = administrator(&mut fabric, 1280, 900).await;

    // While the dialog is open, the point becomes the last one.
    open_dialog(&browser, &newer, "Delete").await;
    assert!(!browser.text().contains("no good recovery point"));
    done(&fabric, &["point", "delete", &older]);
    browser.fill("confirm", "web").await;
    browser.click(SUBMIT).await;
    assert!(browser.shows_differences().await.contains("without a good recovery point"));
    assert_eq!(fabric.operator.points("web").await.len(), 1);

    browser.choose("Delete although web").await;
    picture(&browser, "delete-points");
    is_open_to_all(&browser, "deletion");
    browser.confirm_twice(SUBMIT).await;
    assert_eq!(fabric.operator.points("web").await, []);
    assert_eq!(audited(&fabric, "delete"), 2);

    let bare = await_condition(&fabric, "web", "never-backed-up").await;
    assert!(bare.condition_why.starts_with("has no recovery point left"), "{bare:?}");
    assert!(!browser.shows("has no recovery point left").await.contains("Never"));
    assert!(!fabric.operator.cli(&["vm", "list"]).stdout.contains("never backed up"));

    // Another person's hold is not replaced unseen.
    let point = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    open_dialog(&browser, &point, "Hold").await;
    browser.fill("why", "audit").await;
    done(&fabric, &["point", "hold", &point, "--why", "lawsuit"]);
    browser.click(SUBMIT).await;
    assert!(browser.shows_differences().await.contains("lawsuit"));
    assert!(fabric.operator.point("web", &point).await.hold.contains("lawsuit"));

    browser.confirm_twice(SUBMIT).await;
    assert!(fabric.operator.point("web", &point).await.hold.contains("audit"));
    assert_eq!(audited(&fabric, "hold"), 2);

    open_dialog(&browser, &point, "Lock").await;
    done(&fabric, &["point", "lock", &point, "--until", "1h"]);
    browser.fill("confirm", "web").await;
    browser.click(SUBMIT).await;
    assert!(browser.shows_differences().await.contains(&point[..8]));
    assert_eq!(audited(&fabric, "lock"), 1);

    browser.confirm_twice(SUBMIT).await;
    assert_eq!(audited(&fabric, "lock"), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_restored_from_the_point_that_was_shown_and_once() {
    if !browser::is_there() || !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    make_web(&fabric, &["ledger"]).await;
    fabric.operator.group_with("servers", &["web"], daily()).await;
    let shown = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    let folder = tempfile::tempdir().expect("a folder");
    let browser = administrator(&mut fabric, 1280, 900).await;

    browser.visit("files/web");
    browser.click("//tr[@data-key='Shares']//input").await;
    browser.press("Restore onto a host").await;
    browser.fill("folder", &folder.path().display().to_string()).await;
    browser.click(&format!("//dialog//dd[contains(., '{shown:.8}')]")).await;
    picture(&browser, "restore-files");

    // A newer point does not take the place of one that is gone.
    fabric.operator.backed_up("web", BackupKind::Incremental).await;
    done(&fabric, &["point", "delete", &shown]);
    browser.click(SUBMIT).await;
    browser.click("//dialog//*[@role='alert']").await;
    assert_eq!(std::fs::read_dir(folder.path()).expect("the folder").count(), 0);

    done(&fabric, &["point", "undelete", &shown]);
    browser.confirm_twice(SUBMIT).await;
    let jobs = fabric.operator.jobs("web").await;
    let restores = Vec::from_iter(jobs.iter().filter(|job| job.kind.contains("restore")));
    assert_eq!(restores.len(), 1, "{jobs:?}");

    fabric.operator.done(&restores[0].job_id).await;
    assert_eq!(std::fs::read_dir(folder.path()).expect("the folder").count(), 1);
}
