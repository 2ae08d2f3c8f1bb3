//! Takes the manual's screenshots of a new, a healthy and a troubled fabric, and of the live demo.
//! `docs/images/regenerate` runs it.

use outrider_api::BackupKind;
use outrider_lab::{DiskSource, MigrationKind, WaitFor};
use outrider_settings::group::GroupSettings;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::browser::{self, Browser};
use outrider_tests::fabric::MIB;
use outrider_tests::wait::{DEADLINE, within};
use outrider_tests::{Fabric, Plan};

use super::browser::{log_in, picture};
use super::daily_work::{administrator, await_condition, daily, deny_checkpoints, gate};
use super::http::{console, user};

const HOSTS: [&str; 3] = ["hv-1", "hv-2", "hv-3"];
const VMS: [&str; 11] = [
    "sql", "dc-1", "dc-2", "erp", "exchange", "files", "intranet", "print", "rds", "web-1", "web-2",
];

/// Takes a screenshot once the page shows this text.
async fn capture(browser: &Browser, name: &str, text: &str) {
    browser.shows(text).await;
    assert!(browser.fits_its_window(), "{name}");
    picture(browser, name);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute, for the manual"]
async fn the_pages_of_the_manual_fit_their_window() {
    if !browser::is_there() {
        return;
    }
    let hosts = HOSTS.map(str::to_owned).into();
    let mut fabric = Fabric::start(Plan { hosts, ..Plan::default() }).await;
    let browser = administrator(&mut fabric, 1280, 900).await;
    browser.press("Open the setup guide").await;
    capture(&browser, "setup", "recovery kit").await;

    for (vm, host) in VMS.into_iter().zip(HOSTS.into_iter().cycle()) {
        let sizes = if vm == "sql" { [320, 8] } else { [4, 8] };
        let disks = sizes.map(|size| DiskSource::Empty { size: size * MIB, block_size: 1 << 20 });
        fabric.vm_with(vm, host, disks.into()).await;
    }
    make_group(&browser).await;
    let policy = PolicyChanges {
        chunk_size: Some(64 << 10),
        bandwidth_limit: Some(6 * MIB),
        ..PolicyChanges::default()
    };
    fabric.operator.group_with("databases", &["sql"], GroupSettings { policy, ..daily() }).await;
    for vm in &VMS[1..] {
        fabric.operator.backed_up(vm, BackupKind::Full).await;
    }
    follow_a_migration(&fabric, &browser).await;
    protect_a_point(&fabric, &browser).await;

    deny_checkpoints(&fabric, "erp").await;
    fabric.operator.backup("erp", BackupKind::Incremental).await;
    fabric.lab.delete_vm("intranet").await.expect("deleted");
    let paused = fabric.operator.cli(&["vm", "pause", "print"]);
    assert_eq!(paused.code, Some(0), "{paused:?}");
    for (vm, condition) in [("erp", "failing"), ("intranet", "gone"), ("print", "paused")] {
        await_condition(&fabric, vm, condition).await;
    }
    browser.visit("");
    browser.shows("Alarms\n1").await;
    capture(&browser, "overview-troubled", "3 of 11").await;
    browser.visit("restore/intranet");
    capture(&browser, "restore", "It keeps its GUID").await;
    drop(browser);

    let phone = Browser::open(390, 760, true);
    let password = user(&fabric, "bob", "restore-operator").await;
    log_in(&phone, console(&mut fabric, 0).await, "bob", &password).await;
    capture(&phone, "phone", "3 of 11").await;
}

/// Only the demo has a week of history to show.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute, for the manual"]
async fn the_overview_of_the_live_demo_fits_its_window() {
    if !browser::is_there() {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let output = tempfile::NamedTempFile::new().expect("a file");
    let mut demo = tokio::process::Command::new(outrider_tests::binary::outrider());
    demo.args(["demo", "--live", "--dir"]).arg(folder.path());
    let _demo = demo
        .stdout(output.reopen().expect("a file"))
        .kill_on_drop(true)
        .spawn()
        .expect("it starts");

    let printed = within(10 * DEADLINE, "three VMs have migrated", async || {
        let printed = std::fs::read_to_string(output.path()).expect("text");
        if printed.matches(" migrated from ").count() >= 3 { Ok(printed) } else { Err(printed) }
    })
    .await;
    let address = word_after(&printed, "Open https://").parse().expect("an address");
    let password = word_after(&printed, "with the password ");

    let browser = Browser::open(1280, 1000, false);
    log_in(&browser, address, "demo", password).await;
    capture(&browser, "overview", "Backups of the last 24 hours").await;
}

fn word_after<'a>(text: &'a str, phrase: &str) -> &'a str {
    let (_, rest) = text.split_once(phrase).expect(phrase);
    rest.split([' ', ';']).next().unwrap_or_default()
}

async fn make_group(browser: &Browser) {
    browser.visit("groups/new");
    browser.fill("name", "production").await;
    browser.choose("Pick VMs").await;
    browser.click("//*[@class='tree']//label[.//strong]").await;
    browser.shows("11 members now").await;
    browser.choose("sql").await;
    capture(browser, "group-members", "10 members now").await;
    browser.press("Next").await;
    browser.press("Add a time").await;
    capture(browser, "group-schedule", ", 12:00").await;
    browser.press("Next").await;
    capture(browser, "group-retention", "reaching back").await;
    browser.press("Next").await;
    browser.press("Save").await;
    browser.shows("Run now").await;
}

async fn follow_a_migration(fabric: &Fabric, browser: &Browser) {
    let first = gate(fabric, "sql", "hv-1", 112 * MIB).await;
    // Both together are less than the 160 MiB that it has written.
    let second = gate(fabric, "sql", "hv-2", 32 * MIB).await;
    let job = fabric.operator.backup("sql", BackupKind::Full).await;
    browser.visit("map");
    fabric.lab.wait(WaitFor::GateBlocked { gate: first }, DEADLINE).await.expect("it reads");
    fabric.lab.migrate("sql", "hv-2", MigrationKind::Live).await.expect("it moves");
    fabric.operator.placed_on("sql", "hv-2").await;
    fabric.lab.release_gate(first).await.expect("open");
    fabric.lab.wait(WaitFor::GateBlocked { gate: second }, DEADLINE).await.expect("it reads");
    browser.shows("not sent again").await;
    browser.script("for (const move of document.getAnimations()) move.finish()").expect("a page");
    capture(browser, "map", "not sent again").await;
    fabric.lab.release_gate(second).await.expect("open");
    fabric.operator.done(&job.job_id).await;
    browser.visit(&format!("jobs/{}", job.job_id));
    capture(browser, "job", "host clean").await;
}

async fn protect_a_point(fabric: &Fabric, browser: &Browser) {
    for seed in 2..4 {
        fabric.write("files", MIB, seed).await;
        let point = fabric.operator.backed_up("files", BackupKind::Incremental).await.point_id;
        let commands = match seed {
            2 => [["point", "hold", &point, "--json"], ["verify", "content", "--point", &point]],
            _ => {
                [["point", "lock", &point, "--until=30d"], ["verify", "restore", "--point", &point]]
            }
        };
        for command in commands {
            let outcome = fabric.operator.cli(&command);
            assert_eq!(outcome.code, Some(0), "{outcome:?}");
        }
    }
    browser.visit("vms/files");
    browser.click("//table[@aria-label='Recovery points']/tbody/tr[3]//input").await;
    capture(browser, "vm", "1 selected").await;
}
