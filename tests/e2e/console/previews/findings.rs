//! The dialogs that mark recovery points and dismiss findings.

use outrider_tests::browser;
use outrider_tests::command::done;
use outrider_tests::{Fabric, Plan};

use super::points::audited;
use crate::backup::page_files::have_tools;
use crate::console::browser::{is_open_to_all, picture};
use crate::console::daily_work::administrator;
use crate::console::scans::{await_states, back_up_days, find_tool};

const SUBMIT: &str = "//dialog//button[@type='submit'][not(@disabled)]";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_finding_is_dismissed_and_a_point_is_marked_as_shown_and_once() {
    if !browser::is_there() || !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let points = back_up_days(&fabric, "web", &[false, false, false, true]).await;
    find_tool(&fabric, "web").await;
    let browser = administrator(&mut fabric, 1280, 900).await;
    let open_findings =
        || done(&fabric, &["scan", "findings"])["findings"].as_array().map(Vec::len);

    // While the dialog is open, the dismissal comes to leave another last clean point.
    browser.press("Findings").await;
    browser.shows("stand_in").await;
    picture(&browser, "findings");
    is_open_to_all(&browser, "findings");
    browser.press("Dismiss").await;
    browser.click(&format!("//dialog//li[contains(., '{:.8}')]", points[3])).await;
    browser.fill("reason", "our own tool").await;
    done(&fabric, &["point", "mark", &points[2], "--suspect", "--reason", "first logon"]);
    browser.click(SUBMIT).await;
    assert!(browser.shows_differences().await.contains("Last clean point afterwards"));
    assert_eq!(open_findings(), Some(1));

    browser
        .click(&format!("//dialog//*[@role='status']//li[contains(., '{:.8}')]", points[1]))
        .await;
    picture(&browser, "dismiss");
    is_open_to_all(&browser, "dismissal");
    browser.confirm_twice(SUBMIT).await;
    assert_eq!(open_findings(), Some(0));
    assert_eq!(audited(&fabric, "dismiss"), 1);
    browser.choose("Show dismissed findings").await;
    assert!(browser.shows("Dismissed by ann").await.contains("our own tool"));

    // Another person's mark is not replaced unseen.
    browser.visit(&format!("vms/web?point={}", points[1]));
    browser.press("Mark").await;
    browser.choose("Clean").await;
    browser.shows("Its last clean point is").await;
    browser.fill("reason", "looked at it").await;
    done(&fabric, &["point", "mark", &points[1], "--suspect", "--reason", "odd service"]);
    browser.click(SUBMIT).await;
    assert!(browser.shows_differences().await.contains("odd service"));
    let reason = async || {
        let point = fabric.operator.point("web", &points[1]).await;
        point.mark.expect("a mark").reason
    };
    assert_eq!(reason().await, "odd service");

    picture(&browser, "mark");
    is_open_to_all(&browser, "mark");
    browser.confirm_twice(SUBMIT).await;
    assert_eq!(reason().await, "looked at it");
    assert_eq!(audited(&fabric, "mark"), 3);
    await_states(&browser, &["clean", "clean", "infected", "follows"]).await;
}
