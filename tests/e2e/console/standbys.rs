//! Standby VMs in a browser.

use outrider_api as api;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::browser::{self, Browser};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

use super::browser::{is_open_to_all, log_in, picture};
use super::http::{console, user};

const VM: &str = "web <b>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_gets_a_standby_and_fails_over_by_clicking() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let second = fabric.second_cluster("dr", "dr1").await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    fabric.operator.group("gold", &[VM], PolicyChanges::default()).await;
    let point = fabric.operator.backed_up(VM, api::BackupKind::Full).await;
    let password = user(&fabric, "Ann", "admin").await;
    let browser = Browser::open(1280, 900, false);
    log_in(&browser, console(&mut fabric, 0).await, "Ann", &password).await;

    browser.press("Standby VMs").await;
    browser.press("Add a policy").await;
    browser.press("Save the policy").await;
    browser.shows("needs a host").await;
    is_open_to_all(&browser, "new standby policy");
    browser.choose("dr1").await;
    browser.press("Save the policy").await;
    crate::standby::holds(&fabric, VM, &point).await;
    browser.shows("Ready").await;
    picture(&browser, "standbys");
    let report = outrider_tests::command::cli(&fabric, &["report", "--html"]).stdout;
    assert!(report.contains("<th>Standby hosts</th>"), "{report}");
    assert!(report.contains("<td>none</td><td>dr1</td>"), "it is no off-site copy: {report}");
    browser.press("Actions").await;
    browser.choose("Planned failover").await;
    picture(&browser, "standby-actions");
    browser.press("Continue").await;
    browser.shows("nothing is lost").await;
    browser.shows("Downtime").await;
    assert_eq!(browser.script("return document.activeElement.name"), Ok("confirm".into()));
    picture(&browser, "failover-dialog");
    is_open_to_all(&browser, "the plan of a failover");
    browser.fill("confirm", VM).await;
    browser.click("//dialog//button[@type='submit']").await;
    assert!(browser.shows("Has taken over").await.contains(VM));
    is_open_to_all(&browser, "standbys");
    fabric.assert_disks_are(&second.lab.vm(VM).await.expect("it has the name"), &point).await;

    outrider_tests::command::done(&fabric, &["standby", "undo", "--vm", VM]);
    outrider_tests::command::done(&fabric, &["standby", "update", "--vm", VM]);
    fabric.agent("alpha").kill();
    crate::standby::host_is_lost(&fabric, "alpha").await;
    browser.shows("Ready").await;
    browser.press(VM).await;
    browser.press("Fail over").await;
    browser.shows("so two copies would run").await;
    browser.click("//dialog//input[@name='force']").await;
    browser.shows("the standby lacks what was written after").await;
    picture(&browser, "standby-plan");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_after_an_unusual_change_offers_the_points_as_a_list() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let second = fabric.second_cluster("dr", "dr1").await;
    fabric.vm("erp", "alpha", 40 * MIB).await;
    fabric.operator.group("gold", &["erp"], PolicyChanges::default()).await;
    let clean = fabric.operator.backed_up("erp", api::BackupKind::Full).await;
    let enable = ["standby", "enable", "gold", "--to-host", "dr1"];
    outrider_tests::command::done(&fabric, &enable);
    crate::standby::holds(&fabric, "erp", &clean).await;
    crate::retention::unusual_change::encrypt(&fabric, "erp", 20 * MIB).await;
    fabric.operator.backed_up("erp", api::BackupKind::Incremental).await;
    fabric.alarm("unusual-change").await;
    fabric.agent("alpha").kill();
    crate::standby::host_is_lost(&fabric, "alpha").await;
    let browser = super::daily_work::administrator(&mut fabric, 1280, 900).await;

    browser.press("Standby VMs").await;
    browser.press("Actions").await;
    browser.choose("Unplanned failover").await;
    browser.press("Continue").await;
    browser.shows("Start with this recovery point").await;
    browser.click(&format!("//dialog//option[@value='{}']", clean.point_id)).await;
    browser.click("//dialog//input[@name='force']").await;
    browser.fill("confirm", "erp").await;
    browser.click("//dialog//button[@type='submit' and not(@disabled)]").await;

    browser.shows("Has taken over").await;
    fabric.assert_disks_are(&second.lab.vm("erp").await.expect("it has the name"), &clean).await;
}
