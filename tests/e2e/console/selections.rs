//! What is ticked in a table stays ticked, and is what the buttons act on.

use outrider_api::BackupKind;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

use super::browser::{log_in, picture};
use super::daily_work::{administrator, daily};
use super::http::{console, user};
use crate::retention::unusual_change::encrypt;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ticked_vms_and_points_outlast_a_search_and_a_reload() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("erp", "alpha", 40 * MIB).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group_with("servers", &["erp", "web"], daily()).await;
    let older = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    fabric.operator.backed_up("web", BackupKind::Incremental).await;
    let browser = administrator(&mut fabric, 1280, 900).await;

    browser.visit("vms");
    browser.click("//tr[td='erp']//input").await;
    browser.fill("search", "web").await;
    browser.shows("1 not shown: erp").await;
    browser.click("//tr[td='web']//input").await;
    browser.reload();
    browser.shows("2 selected").await;
    picture(&browser, "selected-vms");
    browser.press("Pause").await;
    browser.shows("Scheduled backups of 2 VMs are paused").await;
    browser.press("Resume").await;
    browser.shows("Scheduled backups of 2 VMs continue").await;

    browser.press("web").await;
    browser.click(&format!("//tr[@data-key={older:?}]//input")).await;
    browser.press("Roll back").await;
    browser.click(&format!("//dialog//option[@value={older:?}]/parent::select/../span")).await;
    let chosen = browser.script("return document.querySelector('dialog [name=point]').value");
    assert_eq!(chosen.expect("a list"), older);
    browser.press("Cancel").await;

    done(&fabric, &["point", "delete", &older]);
    browser.shows("1 more no longer exists").await;
    browser.back();
    browser.shows("2 selected").await;

    doubtful_points_are_marked(&fabric, &browser).await;
    a_scoped_user_is_offered_nothing_that_is_refused(&mut fabric).await;
}

async fn doubtful_points_are_marked(fabric: &Fabric, browser: &Browser) {
    let clean = fabric.operator.backed_up("erp", BackupKind::Full).await.point_id;
    encrypt(fabric, "erp", 20 * MIB).await;
    let encrypted = fabric.operator.backed_up("erp", BackupKind::Incremental).await.point_id;
    fabric.alarm("unusual-change").await;
    assert_eq!(fabric.operator.point("erp", &clean).await.doubts, [""; 0]);
    assert_eq!(fabric.operator.point("erp", &encrypted).await.doubts, ["may-be-encrypted"]);

    browser.visit("vms/erp");
    browser.click(&format!("//tr[@data-key={encrypted:?}]//*[.='May be encrypted']")).await;
    browser.click("//*[@class='calendar']//button[contains(@title, 'May be encrypted')]").await;
    picture(browser, "doubtful-points");

    browser.press("Files").await;
    browser.click(&format!("//option[@value={encrypted:?}][contains(., 'encrypted')]")).await;
    browser.shows("Recovery point: May be encrypted").await;
}

async fn a_scoped_user_is_offered_nothing_that_is_refused(fabric: &mut Fabric) {
    let address = console(fabric, 0).await;
    let password = user(fabric, "sam", "restore-operator").await;
    done(fabric, &["user", "groups", "sam", "servers"]);
    let browser = Browser::open(1280, 900, false);
    log_in(&browser, address, "sam", &password).await;

    browser.visit("vms/web");
    browser.click("//table[@aria-label='Recovery points']/tbody//input").await;
    let text = browser.shows("1 selected").await;
    assert!(["Test now", "Verify"].iter().all(|refused| !text.contains(refused)), "{text}");
    assert_eq!(browser.complaints(), [""; 0]);
}
