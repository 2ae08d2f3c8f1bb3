//! Off-site targets in a browser.

use outrider_api as api;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::browser::{self, Browser};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

use super::browser::{is_open_to_all, log_in, picture};
use super::http::{console, user};

/// Markup in a name must be displayed, not executed.
const VM: &str = "web <b>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_is_added_filled_by_a_policy_and_removed_by_clicking() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    fabric.operator.group("gold", &[VM], PolicyChanges::default()).await;
    fabric.operator.backed_up(VM, api::BackupKind::Full).await;
    let password = user(&fabric, "Ann", "admin").await;
    let browser = Browser::open(1280, 900, false);
    log_in(&browser, console(&mut fabric, 0).await, "Ann", &password).await;

    browser.press("Off-site targets").await;
    browser.shows("No copies are kept off-site yet").await;
    browser.press("Add a target").await;
    browser.fill("name", "nas").await;
    is_open_to_all(&browser, "new target");
    browser.select("Folder or network share").await;
    let folder = fabric.dir().join("nas");
    let input = "//fieldset[not(@hidden)]//input[@name='place.folder']";
    browser.type_into(input, folder.to_str().expect("Unicode")).await;
    browser.press("Test and add").await;

    browser.shows("Nothing is copied until a policy names a group").await;
    browser.press("Add a copy policy").await;
    browser.shows("Sends about").await;
    is_open_to_all(&browser, "new copy policy");
    browser.press("Save").await;
    browser.shows("After each backup: every recovery point").await;
    browser.press("Copy now").await;
    let page = browser.shows("kept").await;
    assert!(page.contains(VM), "{page}");
    picture(&browser, "target");
    is_open_to_all(&browser, "target");

    browser.visit("overview");
    browser.shows("Copied off-site").await;
    browser.visit("jobs?kind=copy");
    browser.shows(VM).await;
    browser.visit("report");
    assert!(browser.shows("Who changed what").await.contains(VM));
    is_open_to_all(&browser, "report");

    let file = fabric.dir().join("settings.json");
    std::fs::write(
        &file,
        r#"{"groups": [{"name": "<i>silver", "settings": {"name_patterns": ["db-*"]}}]}"#,
    )
    .expect("written");
    browser.press("Export and apply").await;
    browser.fill("settings", file.to_str().expect("Unicode")).await;
    assert!(browser.shows("to be created").await.contains("<i>silver"));
    is_open_to_all(&browser, "settings");
    browser.press("Apply these changes").await;
    browser.visit("groups");
    browser.shows("gold").await;
    browser.shows("<i>silver").await;

    let warning = format!("No more off-site copies to nas: {VM}");
    browser.visit("groups/new?vm=web%20%3Cb%3E");
    browser.shows(&warning).await;
    browser.fill("name", "prod").await;
    for _ in 0..3 {
        browser.press("Next").await;
    }
    browser.press("Save").await;
    browser.shows("Reduce the protection?").await;
    browser.press("Cancel").await;
    browser.select("nas").await;
    browser.press("Save").await;
    let question = browser.shows("Reduce the protection?").await;
    assert!(question.contains("Shorter retention") && !question.contains(&warning), "{question}");
    browser.press("Apply the change").await;
    browser.shows("Run now").await;
    browser.visit("targets/nas");
    browser.shows("prod-nas").await;

    browser.press("Remove").await;
    browser.shows(&warning).await;
    browser.fill("confirm", "nas").await;
    browser.press("Remove").await;
    browser.shows("No copies are kept off-site yet").await;
    assert!(std::fs::read_dir(folder).expect("a folder").next().is_some(), "its copies stay");
    browser.visit("alarms");
    browser.shows("is no longer copied").await;
    browser.click("//button[starts-with(., 'Confirm the stop: ')]").await;
    browser.click("//dialog//button[@type='submit']").await;
    browser.shows("Done").await;
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
