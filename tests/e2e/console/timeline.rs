//! The line of a VM's recovery points, with many of them.

use outrider_api::BackupKind;
use outrider_tests::browser::{self, Browser};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};
use serde_json::json;

use super::browser::{is_open_to_all, log_in, picture};
use super::http::{console, user};
use super::scans::await_value;

/// Gives the page 1,000 daily points in the place of the VM's one. `day-1` is the oldest.
const MANY_POINTS: &str = "
    const send = fetch;
    const pointOf = (model, day) => ({
        ...model,
        point_id: `day-${day}`,
        kind: 'incremental',
        taken_unix_ms: model.taken_unix_ms - (1000 - day) * 86400000,
        stats: { ...model.stats, changed_bytes: (day > 995 ? 40 : 1 + (day % 7)) * 2 ** 20 },
        doubts: day > 995 ? ['may-be-encrypted'] : day === 400 ? ['infected'] : [],
    });
    window.fetch = async (url, request) => {
        const answer = await send(url, request);
        if (url !== '/api/v1/vms/web') return answer;
        const details = await answer.json();
        const points = Array.from({ length: 1000 }, (_, n) => pointOf(details.points[0], 1000 - n));
        return Response.json({ ...details, points, total_points: 1000 });
    };";

async fn await_focus_on(browser: &Browser, day: usize) {
    let focus = "[document.activeElement.dataset.key, document.activeElement.ariaPressed]";
    await_value(browser, focus, json!([format!("day-{day}"), "true"])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_points_are_reached_by_keyboard_and_fit_a_phone() {
    const HOME: char = '\u{e011}';
    const PAGE_DOWN: char = '\u{e00f}';
    const LEFT: char = '\u{e012}';
    const RIGHT: char = '\u{e014}';
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    let address = console(&mut fabric, 0).await;
    let password = user(&fabric, "ann", "admin").await;

    for (width, columns) in [(1280, 30), (390, 10)] {
        let browser = Browser::open(width, 1000, false);
        log_in(&browser, address, "ann", &password).await;
        browser.script(MANY_POINTS).expect("a page");
        browser.visit("vms/web");

        browser.click("//*[@class='stops']/*[@data-key='day-999']").await;
        picture(&browser, &format!("timeline-long-{width}"));
        for (key, day) in [(RIGHT, 1000), (RIGHT, 1000), (HOME, 1), (PAGE_DOWN, 1 + columns)] {
            browser.strike(key).expect("a focus");
            await_focus_on(&browser, day).await;
        }
        browser.strike(LEFT).expect("a focus");
        await_focus_on(&browser, columns).await;

        // One infected point among a thousand is seen in the overview, and the slider leads to it.
        let band = "document.querySelector('.overview > svg > .bad').getBoundingClientRect().width";
        await_value(&browser, &format!("{band} >= 1.5"), json!(true)).await;
        let slide = "const slider = document.querySelector('.overview input');
            slider.value = 399; slider.dispatchEvent(new Event('input'))";
        browser.script(slide).expect("a slider");
        let chosen = "document.querySelector('.stops [aria-pressed=true]').innerText.trim()";
        await_value(&browser, chosen, json!("✕")).await;
        await_value(&browser, "location.hash", json!("#/vms/web?point=day-400")).await;

        let narrowest = "Math.min(...[...document.querySelectorAll('.stops button')]
            .map((stop) => stop.offsetWidth)) >= 24";
        await_value(&browser, narrowest, json!(true)).await;
        assert!(browser.fits_its_window(), "{width}");
        is_open_to_all(&browser, "a long timeline");
    }
}
