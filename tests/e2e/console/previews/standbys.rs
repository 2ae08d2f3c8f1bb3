//! Operations on standbys, and the form of their policy.

use outrider_api as api;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

use crate::console::browser::picture;
use crate::console::daily_work::administrator;
use crate::standby::{holds, host_is_lost, reaches};

const SUBMIT: &str = "//dialog//button[@type='submit']";
const ENABLED_SUBMIT: &str = "//dialog//button[@type='submit' and not(@disabled)]";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standbys_do_what_their_dialogs_showed_once() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan { hosts: vec!["alpha".into()], ..Plan::default() }).await;
    let second = fabric.second_cluster("dr", "dr1").await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group("gold", &["web"], PolicyChanges::default()).await;
    let first = fabric.operator.backed_up("web", api::BackupKind::Full).await;
    done(&fabric, &["standby", "enable", "gold", "--to-host", "dr1"]);
    holds(&fabric, "web", &first).await;
    let browser = administrator(&mut fabric, 1280, 900).await;
    browser.visit("standbys");

    a_stale_form_undoes_no_other_change(&fabric, &browser).await;
    let tested = a_test_boots_the_point_of_its_plan(&fabric, &browser, &first).await;
    a_failover_needs_an_original_that_is_off(&mut fabric, &browser).await;

    fabric.assert_disks_are(&second.lab.vm("web").await.expect("it has the name"), &tested).await;
    let starts = jobs(&fabric, "starting the standby").await;
    let [start] = &starts[..] else { panic!("{starts:?}") };
    assert_eq!((&start.point_id, start.starts_vm), (&tested.point_id, Some(true)));
}

async fn a_stale_form_undoes_no_other_change(fabric: &Fabric, browser: &Browser) {
    let policy = async || {
        let list = fabric.operator.call(api::standby_calls::list(), &()).await;
        let policy = list.expect("a list").policies.remove(0).policy;
        (policy.max_lag_ms, policy.start_order)
    };

    browser.press("Edit").await;
    browser.type_into("//dialog//textarea[@name='start_order']", "web").await;
    done(fabric, &["standby", "edit", "gold", "--max-lag", "2h"]);
    browser.click(SUBMIT).await;
    assert!(browser.shows_differences().await.contains("gold"));
    assert_eq!(policy().await, (7_200_000, Vec::new()));

    browser.confirm_twice(SUBMIT).await;
    assert_eq!(policy().await, (7_200_000, vec!["web".to_owned()]));
}

async fn a_test_boots_the_point_of_its_plan(
    fabric: &Fabric,
    browser: &Browser,
    first: &api::RecoveryPoint,
) -> api::RecoveryPoint {
    open_plan(browser, "Test").await;
    let plan = browser.shows("and turned off again").await;
    assert!(plan.contains(&first.point_id[..8]) && plan.contains("On host dr1"), "{plan}");

    fabric.write("web", MIB, 2).await;
    let newer = fabric.operator.backed_up("web", api::BackupKind::Incremental).await;
    holds(fabric, "web", &newer).await;
    browser.click(ENABLED_SUBMIT).await;
    assert!(browser.shows_differences().await.contains(&newer.point_id[..8]));
    assert_eq!(jobs(fabric, "testing the standby").await, []);

    browser.confirm_twice(SUBMIT).await;
    let tests = eventually("the test has ended", async || {
        let tests = jobs(fabric, "testing the standby").await;
        if tests.iter().any(api::Job::has_ended) { Ok(tests) } else { Err(format!("{tests:?}")) }
    })
    .await;
    let [test] = &tests[..] else { panic!("{tests:?}") };
    assert_eq!((&test.point_id, test.point_taken_unix_ms), (&newer.point_id, newer.taken_unix_ms));
    newer
}

/// No other host can be asked about an original whose agent has stopped.
async fn a_failover_needs_an_original_that_is_off(fabric: &mut Fabric, browser: &Browser) {
    let vouch = async || {
        open_plan(browser, "Unplanned failover").await;
        browser.shows("No host can confirm it").await;
        browser.fill("confirm", "web").await;
        let is_disabled = "return document.querySelector('dialog [type=submit]').disabled";
        assert_eq!(browser.script(is_disabled), Ok(true.into()));
        browser.click("//dialog//input[@name='is_off']").await;
    };

    fabric.agent("alpha").kill();
    host_is_lost(fabric, "alpha").await;
    vouch().await;
    picture(browser, "failover-plan");
    fabric.agent("alpha").restart();
    eventually("the agent is back", async || {
        let hosts = fabric.operator.hosts().await.map_err(|error| error.to_string())?;
        if hosts.iter().all(|host| host.state == "up") { Ok(()) } else { Err(format!("{hosts:?}")) }
    })
    .await;
    browser.click(ENABLED_SUBMIT).await;
    assert!(browser.shows_differences().await.contains("is no longer included"));
    let plan = browser.shows("is running on host alpha").await;
    assert!(!plan.contains("--"), "it names no option of the command line: {plan}");
    assert_eq!(jobs(fabric, "starting the standby").await, []);
    browser.click("//dialog//button[.='Cancel']").await;

    fabric.agent("alpha").kill();
    host_is_lost(fabric, "alpha").await;
    vouch().await;
    browser.confirm_twice(SUBMIT).await;
    reaches(fabric, "failed-over").await;
}

async fn open_plan(browser: &Browser, operation: &str) {
    browser.click("(//main[not(//dialog)]//button[.='Actions' and not(@disabled)])[1]").await;
    browser.click(&format!("//dialog//label[span/text()[1]={operation:?}]")).await;
    browser.press("Continue").await;
}

/// The jobs that carry out this step.
async fn jobs(fabric: &Fabric, step: &str) -> Vec<api::Job> {
    let page = fabric.operator.call(api::job_calls::list(), &api::JobQuery::default()).await;

    page.expect("a list").jobs.into_iter().filter(|job| job.why == step).collect()
}
