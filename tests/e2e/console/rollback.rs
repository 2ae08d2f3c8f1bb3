//! A rollback in a browser.

use outrider_api as api;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::browser::{self, Browser};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

use super::browser::{is_open_to_all, log_in, picture};
use super::http::{console, user};

const VM: &str = "web <b>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_restore_page_offers_a_rollback_whose_plan_comes_before_its_start() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let original = fabric.vm(VM, "alpha", 4 * MIB).await;
    fabric.operator.group("gold", &[VM], PolicyChanges::default()).await;
    let point = fabric.operator.backed_up(VM, api::BackupKind::Full).await;
    fabric.write(VM, MIB, 7).await;

    let password = user(&fabric, "Ann", "restore-operator").await;
    let browser = Browser::open(1280, 900, false);
    log_in(&browser, console(&mut fabric, 0).await, "Ann", &password).await;
    browser.visit("restore/web%20%3Cb%3E");
    browser.shows("If only its data is damaged").await;
    picture(&browser, "rollback-offer");

    browser.press("Roll back").await;
    let plan = browser.shows("The VM stays off afterwards").await;
    assert!(plan.contains("on alpha") && !plan.contains("is off for about"), "{plan}");
    browser.click("//dialog//input[@name='start']").await;
    browser.shows("The VM is off for about").await;
    browser.click("//dialog//input[@name='start']").await;
    browser.click("//dialog//input[@name='discard-present']").await;
    browser.shows("after the recovery point is lost").await;
    browser.click("//dialog//input[@name='discard-present']").await;
    browser.shows("The present state is stored first").await;
    is_open_to_all(&browser, "the plan of a rollback");
    picture(&browser, "rollback-dialog");

    browser.type_into("//dialog//input[@name='confirm']", VM).await;
    browser.click("//dialog//button[@type='submit' and not(@disabled)]").await;
    browser.shows("were written back").await;
    picture(&browser, "rollback-job");

    let vm = fabric.seen(VM).await;
    assert_eq!(vm.id, original.id);
    fabric.assert_disks_are(&vm, &point).await;
}
