//! The audit log, the calendar, the forecast and the settings in a browser.

use outrider_api as api;
use outrider_proto::time::DAY_MS;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::every;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::json;

use super::browser::{is_open_to_all, log_in, picture};
use super::http::{console, user};

/// Entries on a page of the audit log.
const PAGE_SIZE: usize = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_audit_values_are_found_and_dates_forecasts_and_files_are_not_misread() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    done(&fabric, &["group", "create", "gold", "--vm", "web", "--keep-daily", "365"]);
    fabric.operator.backed_up("web", api::BackupKind::Full).await;
    done(&fabric, &["group", "edit", "gold", "--keep-daily", "7"]);
    for days in (2..).take(PAGE_SIZE) {
        fabric.operator.edit_group_with("gold", every(days * DAY_MS)).await;
    }
    let password = user(&fabric, "Ann", "admin").await;
    let browser = Browser::open(1366, 768, false);
    log_in(&browser, console(&mut fabric, 0).await, "Ann", &password).await;

    audit_log(&fabric, &browser).await;
    calendar(&browser).await;
    forecast(&browser);
    ansi_settings(&browser).await;
}

async fn audit_log(fabric: &Fabric, browser: &Browser) {
    browser.press("Audit").await;
    assert!(!browser.shows("Older").await.contains("keep.daily"));
    browser.fill("search", "KEEP.daily gold 365").await;
    let page = browser.shows("keep.daily").await;
    assert!(!page.contains("Older") && !page.contains(" ago"), "{page}");
    let time = browser.script("return document.querySelector('td time').innerText");
    let time = time.expect("an entry").to_string();
    assert_eq!(time.matches(':').count(), 2, "it has seconds: {time}");
    picture(browser, "audit-search");
    is_open_to_all(browser, "audit");

    browser.fill("search", "keep.daily silver").await;
    browser.shows("Nothing matches").await;
    let found = done(fabric, &["audit", "--search", "Gold keep.daily"]);
    assert_eq!(found["entries"].as_array().map(Vec::len), Some(2), "{found}");
}

/// Over a year, each day stands under the name of its own month.
async fn calendar(browser: &Browser) {
    browser.visit("vms/web");
    eventually("the calendar is shown", async || {
        browser.script("return document.querySelector('.calendar').rows.length")
    })
    .await;
    picture(browser, "calendar");

    let mislabelled = "return import('/assets/calendar.js').then(({ calendar }) => { \
        const wrong = []; let month; \
        for (let back = 0; back < 11; back += 1) \
            for (const cell of calendar([], null, null, back) \
                .querySelectorAll('tbody th, .day > :first-child')) { \
                month = cell.textContent.match(/[A-Z][a-z]+/)?.[0] ?? month; \
                const day = cell.parentElement.title; \
                if (day && !day.includes(month)) wrong.push(day); \
            } \
        return wrong; })";
    assert_eq!(browser.script(mislabelled), Ok(json!([])));
}

/// The chart rises as the number of days says, although recovery points add nothing.
fn forecast(browser: &Browser) {
    let outlines = "return import('/assets/charts.js').then(({ capacityChart }) => \
        [0, 1e9].map((growth_bytes_per_day) => capacityChart({ stored_bytes: 0, \
            free_bytes: 730e9, days_until_full: 730, growth_bytes_per_day }) \
            .querySelector('path.forecast').getAttribute('d')))";
    let outlines = browser.script(outlines).expect("two charts");
    assert_eq!(outlines[0], outlines[1]);
}

async fn ansi_settings(browser: &Browser) {
    browser.press("Export and apply").await;
    let choose_file = r#"const input = document.querySelector('input[type=file]');
        const text = '{"groups": [{"name": "B\xfcro", "settings": {"name_patterns": ["*"]}}]}';
        const transfer = new DataTransfer();
        transfer.items.add(new File([Uint8Array.from(text, (c) => c.charCodeAt(0))], 'ansi.json'));
        input.files = transfer.files;
        input.dispatchEvent(new Event('change'));"#;
    eventually("a file can be chosen", async || browser.script(choose_file)).await;
    browser.shows("ansi.json is neither UTF-8 nor UTF-16").await;
    picture(browser, "ansi-settings");
}
