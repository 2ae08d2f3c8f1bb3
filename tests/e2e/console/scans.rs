//! Scans, changes and the last clean point, by clicking in Chromium.

use std::path::{Path, PathBuf};

use outrider_api::BackupKind;
use outrider_lab::DiskSource;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::{done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

use super::browser::{is_open_to_all, picture};
use super::daily_work::{administrator, daily};
use crate::backup::page_files::{as_vhdx, have_tools, make, run};

const STAND_IN: &str = "harmless stand-in for a tool";
/// Markup in the name of a guest's file must be displayed, not executed.
const TOOL: &str = "/Temp/update<img src=x>.bin";
const SUBMIT: &str = "//dialog//button[@type='submit'][not(@disabled)]";
const ACCEPT_INFECTED: &str = "Use an infected point";

/// Makes a VM with a backup for each day, oldest first. It has the tool on the days that are true.
pub(super) async fn back_up_days(fabric: &Fabric, vm: &str, days: &[bool]) -> Vec<String> {
    let mut points = Vec::new();
    for (day, has_tool) in (1..).zip(days) {
        let disk = disk_of_day(fabric.dir(), day, *has_tool);
        if points.is_empty() {
            make(fabric, vm, disk).await;
        } else {
            fabric.lab.replace_disk(vm, 0, DiskSource::CopyOf(disk)).await.expect("replaced");
        }
        points.push(fabric.operator.backed_up(vm, BackupKind::Full).await.point_id);
    }
    points
}

fn disk_of_day(dir: &Path, day: u32, has_tool: bool) -> PathBuf {
    const VOLUME_ID: &str = "5ca11ed0-0000-4000-8000-000000000001";

    let folder = tempfile::tempdir_in(dir).expect("a folder").keep();
    let root = folder.join("root");
    write(&root, "Shares/day.txt", format!("day {day}"));
    write(&root, "Shares/report.txt", "the same on each day");
    write(&root, "Temp/keep.txt", "so is this");
    if has_tool {
        write(&root, &TOOL[1..], STAND_IN);
    }

    let image = folder.join("image");
    run("mke2fs", &["-q", "-t", "ext4", "-U", VOLUME_ID, "-d", text(&root), text(&image), "8M"]);
    as_vhdx(&folder, &std::fs::read(image).expect("the image"))
}

fn write(folder: &Path, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
    let path = folder.join(name);
    std::fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
    std::fs::write(&path, content).expect("a file");
    path
}

fn yara_rule() -> String {
    format!("rule stand_in {{\r\n strings: $a = {STAND_IN:?}\r\n condition: $a\r\n}}\r\n")
}

/// Scans all points of a VM for the tool, and returns the id of the job when it has ended.
pub(super) async fn find_tool(fabric: &Fabric, vm: &str) -> String {
    let rules = write(fabric.dir(), "stand_in.yar", yara_rule());
    let started = done(fabric, &["scan", "run", "--vm", vm, "--rules", text(&rules)]);
    let job_id = started["job"]["job_id"].as_str().expect("an id");

    eventually("the scan has ended", async || {
        let job = fabric.operator.job(job_id).await.expect("the job");
        if job.has_ended() { Ok(job.job_id) } else { Err(format!("{job:?}")) }
    })
    .await
}

/// Waits until a script returns this value.
pub(super) async fn await_value(browser: &Browser, expression: &str, expected: Value) {
    eventually(&format!("{expression} is {expected}"), async || {
        let found = browser.script(&format!("return {expression}"))?;
        if found == expected { Ok(()) } else { Err(format!("{found}: {}", browser.text())) }
    })
    .await;
}

/// Waits until the points on the timeline have these states, oldest first.
pub(super) async fn await_states(browser: &Browser, states: &[&str]) {
    let shown = "[...document.querySelectorAll('.stops button')].map((stop) => stop.dataset.state)";
    await_value(browser, shown, json!(states)).await;
}

async fn await_point(browser: &Browser, point_id: &str) {
    await_value(browser, "document.querySelector('[name=point]').value", json!(point_id)).await;
}

async fn choose_point(browser: &Browser, point_id: &str) {
    let choose = format!(
        "const list = document.querySelector('[name=point]');
         list.querySelector('[value={point_id:?}]').selected = true;
         for (const name of ['input', 'change'])
             list.dispatchEvent(new Event(name, {{ bubbles: true }}))"
    );
    eventually("the point is listed", async || browser.script(&choose)).await;
}

/// The content of the first download in the row that has this text.
fn download(browser: &Browser, name: &str) -> Value {
    let script = format!(
        "const row = [...document.querySelectorAll('main tr')]
             .find((row) => row.innerText.includes({name:?}));
         return fetch(row.querySelector('a[download]').href).then((file) => file.text())"
    );
    browser.script(&script).expect("a download")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tool_is_found_and_the_point_before_it_is_restored_by_clicking() {
    if !browser::is_there() || !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let points = back_up_days(&fabric, "web", &[false, false, true, true, false]).await;
    let browser = administrator(&mut fabric, 1280, 900).await;

    browser.visit("vms/web");
    await_states(&browser, &["unscanned"; 5]).await;
    changes_are_listed(&browser, &points).await;
    a_folder_of_rules_finds_the_tool(&fabric, &browser).await;

    browser.visit("vms/web");
    await_states(&browser, &["clean", "clean", "infected", "infected", "follows"]).await;
    let page = browser.shows("It has 1 open finding. Last clean point").await;
    assert!(page.contains(&format!("stand_in · {TOOL}")), "{page}");
    let span =
        "['x', 'width'].map((key) => document.querySelector('.spans rect').getAttribute(key))";
    await_value(&browser, span, json!(["40%", "40%"])).await;
    picture(&browser, "timeline");
    is_open_to_all(&browser, "timeline");

    browser.press("Files").await;
    await_point(&browser, &points[1]).await;
    browser.press("Shares/").await;
    browser.shows("day.txt").await;
    assert_eq!(download(&browser, "day.txt"), "day 2");

    an_infected_point_needs_a_tick(&browser, &points).await;
    choose_point(&browser, &points[1]).await;
    browser.click("//main//button[@type='submit'][not(@disabled)]").await;
    browser.shows("The virtual machine is restored").await;
    let copy = fabric.seen("web restored").await;
    fabric.assert_disks_are(&copy, &fabric.operator.point("web", &points[1]).await).await;

    // The browser also logs requests that were refused.
    let mut complaints = browser.complaints();
    complaints.retain(|line| !line.contains("status of 400") && !line.contains("status of 409"));
    assert_eq!(complaints, Vec::<String>::new());
}

async fn changes_are_listed(browser: &Browser, points: &[String]) {
    let rows = "[...document.querySelectorAll('main tbody tr')]
        .map((row) => `${row.cells[1].innerText} ${row.cells[0].innerText}`)";

    browser.click(&format!("//*[@class='stops']/*[@data-key={:?}]", points[2])).await;
    browser.press("Changes").await;
    await_value(browser, rows, json!(["≠ Changed /Shares/day.txt", format!("+ Added {TOOL}")]))
        .await;
    picture(browser, "changes");
    is_open_to_all(browser, "changes");
    let address = browser.script("return location.hash").expect("an address").to_string();
    assert!(address.contains(&points[1]) && address.contains(&points[2]), "{address}");

    browser.press("Added (1)").await;
    await_value(browser, rows, json!([format!("+ Added {TOOL}")])).await;
    browser.press("Versions").await;
    browser.shows("the same in 2 points").await;
    browser.press("Close").await;

    // A deleted file comes from the earlier point.
    browser.press("All (2)").await;
    browser.shows("/Shares/day.txt").await;
    choose_point(browser, &points[4]).await;
    browser.shows("Deleted (1)").await;
    browser.fill("path", "/Temp").await;
    browser.press("Filter").await;
    await_value(browser, rows, json!([format!("− Deleted {TOOL}")])).await;
    assert_eq!(download(browser, TOOL), STAND_IN);

    browser.fill("path", "/nowhere").await;
    browser.press("Filter").await;
    await_value(browser, rows, json!([])).await;
    assert!(!browser.text().contains("No file differs"));
    browser.press("web").await;
}

async fn a_folder_of_rules_finds_the_tool(fabric: &Fabric, browser: &Browser) {
    let broken = write(fabric.dir(), "broken.yar", "rule a { condition: true }\n\nrule b { oops }");
    browser.press("Scan").await;
    browser.fill("files", text(&broken)).await;
    browser.click(SUBMIT).await;
    browser.shows("broken.yar, line 3").await;
    picture(browser, "scan-dialog");
    is_open_to_all(browser, "the dialog of a scan");
    browser.press("Cancel").await;

    // As a list of names, the README would match a file of each point.
    let folder = fabric.dir().join("rules");
    let rule = format!("\u{feff}{}", yara_rule());
    let as_utf16 = Vec::from_iter(rule.encode_utf16().flat_map(u16::to_le_bytes));
    write(&folder, "tools/stand_in.yar", as_utf16);
    write(&folder, "index.yar", "include \"tools/stand_in.yar\"");
    write(&folder, "README.md", "day.txt");
    browser.press("Scan").await;
    browser.fill("folder", text(&folder)).await;
    browser.shows("2 of 3 files taken").await;
    browser.click(SUBMIT).await;

    browser.shows("completed with warnings").await;
    let page = browser.shows("5 of 5 points").await;
    assert!(page.contains(TOOL) && !page.contains("day.txt"), "{page}");
    await_value(browser, "document.querySelectorAll('main .good').length", json!(0)).await;
    picture(browser, "scan-job");
    is_open_to_all(browser, "the job of a scan");
}

async fn an_infected_point_needs_a_tick(browser: &Browser, points: &[String]) {
    let is_blocked = "document.querySelector('main [type=submit]').disabled";

    browser.visit("restore/web");
    browser.shows("restored” on alpha").await;
    await_point(browser, &points[1]).await;
    let chosen = "document.querySelector('[name=point]').selectedOptions[0].text.split(':')[0]";
    await_value(browser, chosen, json!("★ Last clean point")).await;
    assert!(!browser.text().contains(ACCEPT_INFECTED));

    choose_point(browser, &points[2]).await;
    browser.shows(ACCEPT_INFECTED).await;
    await_value(browser, is_blocked, json!(true)).await;
    picture(browser, "restore-infected");
    browser.choose(ACCEPT_INFECTED).await;
    await_value(browser, is_blocked, json!(false)).await;

    // The tick was for that point alone.
    choose_point(browser, &points[3]).await;
    browser
        .click(&format!("//*[contains(@class, 'plan')]//li[contains(., '{:.8}')]", points[3]))
        .await;
    await_value(browser, is_blocked, json!(true)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_rules_scan_the_new_points_of_a_group_and_what_is_unread_is_not_green() {
    if !browser::is_there() {
        return;
    }
    // Its disk has data, but no file system.
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group_with("servers", &["web"], daily()).await;
    let browser = administrator(&mut fabric, 1280, 900).await;

    browser.press("Findings").await;
    browser.press("Stored rules").await;
    for (typed, outcome) in [("update.bin\n*.locked", "2 names"), ("other", "exist already")] {
        browser.press("Add rules").await;
        browser.fill("name", "tools").await;
        browser.fill("typed", typed).await;
        browser.click(SUBMIT).await;
        browser.shows(outcome).await;
    }
    browser.press("Cancel").await;
    picture(&browser, "rules");
    is_open_to_all(&browser, "stored rules");

    browser.visit("groups/servers/edit");
    browser.press("4Options").await;
    browser.choose("tools").await;
    browser.press("Save").await;
    browser.shows("Run now").await;
    eventually("the group has the rules", async || {
        let groups = fabric.operator.groups().await;
        if groups[0].scan_rules == ["tools"] { Ok(()) } else { Err(browser.text()) }
    })
    .await;

    fabric.operator.backed_up("web", BackupKind::Full).await;
    fabric.operator.backed_up("web", BackupKind::Incremental).await;
    browser.visit("vms/web");
    await_states(&browser, &["partial", "partial"]).await;
    browser.shows("Not read: 1 volume").await;
    await_value(&browser, "document.querySelectorAll('.timeline .good').length", json!(0)).await;

    browser.press("Scan").await;
    browser.click(SUBMIT).await;
    browser.shows("What was not read is not known to be clean").await;
    picture(&browser, "scan-unread");

    browser.visit("changes/web");
    assert!(!browser.shows("could not be read").await.contains("No file differs"));
    browser.visit("files/web?name=update");
    let search = browser.shows("no volume has a file system that can be read").await;
    assert!(!search.contains("No name matches"), "{search}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollbacks_failovers_and_restores_of_many_begin_with_the_last_clean_point() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let _second = fabric.second_cluster("dr", "dr1").await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group_with("servers", &["web"], daily()).await;
    let clean = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    let suspect = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    done(&fabric, &["standby", "enable", "servers", "--to-host", "dr1"]);
    crate::standby::holds(&fabric, "web", &suspect).await;
    let mark = |point: &str, kind| done(&fabric, &["point", "mark", point, kind, "--reason", "x"]);
    mark(&suspect.point_id, "--suspect");
    mark(&clean, "--clean");
    let browser = administrator(&mut fabric, 1280, 900).await;

    browser.visit("vms/web");
    browser.press("Roll back").await;
    await_point(&browser, &clean).await;
    choose_point(&browser, &suspect.point_id).await;
    assert!(browser.shows(ACCEPT_INFECTED).await.contains("Marked as suspect"));
    browser.press("Cancel").await;

    browser.visit(&format!("restore/web/disk?point={}&place=file", suspect.point_id));
    browser.fill("folder", text(fabric.dir())).await;
    browser.choose(ACCEPT_INFECTED).await;
    await_value(&browser, "document.querySelector('main [type=submit]').disabled", json!(false))
        .await;

    browser.visit("restore?group=servers&place=copy");
    browser
        .click(&format!("//*[contains(@class, 'plan')]//small[contains(., '{clean:.8}')]"))
        .await;
    await_value(&browser, "document.querySelector('[name=last_clean]').checked", json!(true)).await;
    picture(&browser, "restore-many-clean");

    browser.visit("standbys");
    browser.press("Actions").await;
    browser.choose("Unplanned failover").await;
    browser.press("Continue").await;
    browser.click("//dialog//input[@name='force']").await;
    choose_point(&browser, &suspect.point_id).await;
    browser.choose(ACCEPT_INFECTED).await;
    choose_point(&browser, &clean).await;
    browser.click(&format!("//dialog//li[contains(., '{clean:.8}')]")).await;
    await_value(&browser, "document.querySelector('[name=accept_infected]').checked", json!(false))
        .await;
    picture(&browser, "failover-clean");

    // Without a clean point, the page chooses none.
    done(&fabric, &["point", "mark", &clean, "--suspect", "--reason", "x"]);
    for (page, heading) in [("restore/web", "Restore web"), ("files/web", "Files of web")] {
        browser.visit(page);
        browser.shows(heading).await;
        assert!(browser.shows("Choose one yourself").await.contains("clean point is unknown"));
        await_point(&browser, "").await;
    }
}
