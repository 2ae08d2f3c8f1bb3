//! What a browser shows while its coordinator is lost.

use outrider_api as api;
use outrider_proto::time::DAY_MS;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::every;
use outrider_tests::{Fabric, Plan, eventually};

use super::browser::{is_open_to_all, log_in, picture};
use super::http::{console, user};

const AGE: &str = "What you see is";

fn has_green(browser: &Browser) -> bool {
    let script = "const style = getComputedStyle(document.documentElement); \
                  return style.getPropertyValue('--good') !== style.getPropertyValue('--quiet')";
    browser.script(script).expect("a page") == true
}

async fn is_current_again(browser: &Browser) {
    eventually("the notice is gone", async || {
        let text = browser.text();
        if text.contains(AGE) || !has_green(browser) { Err(text) } else { Ok(()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_coordinator_is_noticed_without_a_click_and_a_slow_operation_is_not_cut_off() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group_with("gold", &["web"], every(DAY_MS)).await;
    fabric.operator.backed_up("web", api::BackupKind::Full).await;
    let password = user(&fabric, "Ann", "admin").await;
    let browser = Browser::open(1366, 768, false);
    log_in(&browser, console(&mut fabric, 0).await, "Ann", &password).await;
    browser.shows("The workload can be restored").await;
    assert!(has_green(&browser));

    // The answer to a change takes longer than a lost coordinator is waited for.
    let slow_change = "const direct = fetch; \
        const wait = () => new Promise((resolve) => setTimeout(resolve, 16000)); \
        fetch = (url, how) => (how.method === 'POST' ? wait() : Promise.resolve()) \
            .then(() => direct(url, how)); \
        return import('/assets/api.js').then(({ ask }) => ask('POST', '/backups', { vm: 'web' })) \
            .then((answer) => answer.jobs.length).finally(() => { fetch = direct; })";
    assert_eq!(browser.script(slow_change), Ok(1.into()));

    fabric.coordinators[0].pause();
    assert!(browser.shows("This coordinator does not answer").await.contains(AGE));
    assert!(!has_green(&browser));
    picture(&browser, "frozen");
    is_open_to_all(&browser, "frozen");
    fabric.coordinators[0].resume();
    is_current_again(&browser).await;
    done(&fabric, &["vm", "pause", "web"]);
    browser.shows("Paused").await;

    // The events still come, but the page's own data does not.
    let failing_reads = "direct = fetch; fetch = async (url, how) => \
        url.includes('/overview') ? new Response('', { status: 500 }) : direct(url, how)";
    browser.script(failing_reads).expect("a page");
    done(&fabric, &["vm", "resume", "web"]);
    browser.shows("This page is not up to date").await;
    browser.script("fetch = direct").expect("a page");
    is_current_again(&browser).await;

    fabric.coordinators[0].pause();
    browser.press("Log out").await;
    browser.shows("You may still be logged in").await;
    fabric.coordinators[0].resume();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_that_answers_without_a_quorum_shows_nothing_green() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan { coordinators: 3, ..Plan::default() }).await;
    let password = user(&fabric, "Ann", "admin").await;
    let browser = Browser::open(1366, 768, false);
    log_in(&browser, console(&mut fabric, 0).await, "Ann", &password).await;

    for other in &fabric.coordinators[1..] {
        other.pause();
    }
    assert!(browser.shows("No coordinator leads right now").await.contains(AGE));
    assert!(!has_green(&browser));
    picture(&browser, "no-quorum");

    for other in &fabric.coordinators[1..] {
        other.resume();
    }
    is_current_again(&browser).await;
}
