//! Each kind of workload is offered what works for it, and owes only that.

use outrider_api as api;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::done;
use outrider_tests::{Plan, eventually};
use serde_json::json;

use super::{GUEST, Site};
use crate::console::browser::{log_in, picture};
use crate::console::http::{console, user};
use crate::docs::reader::Reader;

/// The group `all` has backed up a VM, a database, and a stream that a program sends.
async fn mixed_site() -> Site {
    let site = Site::start(Plan::default(), "streams.main.command = ['/bin/echo', 'base']").await;
    let fabric = &site.fabric;
    fabric.vm("web", "alpha", 4 << 20).await;
    fabric.operator.placed_on("main", GUEST).await;
    site.sh(r"echo rows | outrider backup stream --stdin --name dump
        printf '1\t0/1000000\tpromoted\n' >00000002.history
        outrider postgres archive --name main 00000002.history
        outrider group create all --vm web --vm main --vm dump --max-restore-age 1d
        outrider backup run --group all --wait");
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_of_mixed_kinds_runs_is_tested_and_meets_its_objective() {
    let mut site = mixed_site().await;
    let fabric = &site.fabric;
    for (name, kind, actions) in [
        ("dump", "stream", "forget read_stream test_restore"),
        ("main", "database", "back_up forget read_stream replay_log test_restore"),
        ("main.wal", "wal_archive", "forget replay_log"),
    ] {
        let shown = &done(fabric, &["vm", "show", name])["vm"];
        assert_eq!(shown["kind"], kind);
        assert_eq!(shown["actions"], json!(Vec::from_iter(actions.split(' '))));
        assert!(shown["size_bytes"].as_u64() > Some(0), "{shown}");
    }
    let lists = site.sh("outrider job list; outrider vm list; outrider point list");
    assert!(!lists.contains("main.wal"), "{lists}");
    let noted = site.sh("outrider restore --group all --wait");
    assert!(noted.contains("main: it is not a VM") && !noted.contains("main.wal"), "{noted}");
    let plan = site.sh("outrider restore --group all --overwrite --dry-run");
    assert!(plan.contains("dump: it is not a VM") && plan.contains("2 of 3"), "{plan}");
    site.fails("outrider verify boot --vm dump >&2", "does not boot");
    assert_eq!(fabric.operator.jobs("main.wal").await.len(), 1);
    site.sh("outrider verify restore --group all");
    site.fails("outrider verify restore --vm main.wal >&2", "has no test restore");

    site.sh("echo more | outrider backup stream --stdin --name later
        outrider group create tested --vm later --test-restore-every 1d");
    eventually("all that owe a restore have proven one", async || {
        let list = done(fabric, &["vm", "list"]);
        let vms = list["vms"].as_array().expect("a list").iter();
        let proven = vms.filter(|vm| vm["recovery"]["restored_unix_ms"].as_u64() > Some(0));
        if proven.count() == 4 { Ok(()) } else { Err(list.to_string()) }
    })
    .await;
    let jobs = fabric.operator.jobs("later").await;
    let has_read_all = |job: &api::Job| job.stats.is_some_and(|stats| stats.read_bytes == 5);
    assert!(jobs.len() == 2 && jobs.iter().all(has_read_all), "{jobs:?}");

    site.agent.kill();
    eventually("a database without its agent is failing", async || {
        let shown = site.sh("outrider vm show main");
        if shown.contains("cannot archive its WAL") { Ok(()) } else { Err(shown) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_offers_each_kind_only_its_own_actions() {
    if !browser::is_there() {
        return;
    }
    let mut site = mixed_site().await;
    let password = user(&site.fabric, "Ann", "admin").await;
    let browser = Browser::open(1366, 900, false);
    log_in(&browser, console(&mut site.fabric, 0).await, "Ann", &password).await;
    browser.visit("vms");
    browser.shows("5 B").await;
    let restores = "return document.querySelectorAll('td a[href^=\"#/restore\"]').length";
    assert_eq!(browser.script(restores), Ok(json!(1)));
    picture(&browser, "kinds");

    browser.press("Add a PostgreSQL database").await;
    browser.fill("name", "shop").await;
    browser.shows("postgres archive --name shop %p").await;
    picture(&browser, "add-database");
    browser.press("Close").await;
    browser.press("main").await;
    browser.click("//*[@class='title']//button[.='Restore']").await;
    browser.shows("postgres recover --name main --to latest").await;
    picture(&browser, "recover-database");
    browser.press("Close").await;

    browser.visit("restore/web");
    browser.shows("As a new VM").await;
    let hosts = "return [...document.querySelector('select[name=host]').options].map(o => o.value)";
    assert_eq!(browser.script(hosts), Ok(json!(["", "alpha"])), "a guest runs no VMs");

    browser.visit("vms/dump");
    assert!(browser.shows("dump stream").await.contains("--to -"));
    picture(&browser, "stream");
    let download = "return fetch(document.querySelector('a[download]').href).then(r => r.text())";
    assert_eq!(browser.script(download), Ok(json!("rows\n")));
    browser.press("Test now").await;
    browser.click("//dialog//button[@type='submit' and not(@disabled)]").await;
    browser.shows("data was read and checked").await;

    browser.visit(&format!("hosts/{GUEST}"));
    browser.press("Set VM and quota").await;
    browser.fill("vm", "web").await;
    browser.fill("quota", "200").await;
    browser.click("//dialog//button[@type='submit']").await;
    let web = site.fabric.seen("web").await.id.to_string();
    browser.shows("200.0 GiB").await;
    let linked = format!("return document.querySelector('dd a[href$=\"{web}\" i]').textContent");
    assert_eq!(browser.script(&linked), Ok(json!("web")));
    picture(&browser, "guest");
    browser.visit("hosts");
    browser.press("Add a guest").await;
    browser.fill("name", "db2").await;
    browser.click("//dialog//button[@type='submit']").await;
    browser.shows("node install --join").await;
    assert!(site.sh("outrider fabric token list").contains("guest:db2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guide_backs_up_a_dump_and_reads_it_back() {
    let site = Site::start(Plan::default(), "").await;
    site.sh("echo rows >accounts.sql");
    let own = [
        ("sudo", "echo"),
        ("psql", "tee"),
        ("2026-12-24", "2999-01-01"),
        ("--agent", "--agent=socket"),
    ];
    let reader = Reader(own.map(|(word, own)| (word, own.to_owned())).into());
    for heading in ["Back up", "On a schedule", "Restore"] {
        site.sh(&reader.commands("guides/streams.md", heading));
    }
    assert_eq!(site.sh("cmp erp erp.sql; cat erp"), "-u postgres pg_dump erp");
    assert!(site.sh("outrider audit --csv | grep 'read recovery point'").contains(GUEST));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_says_that_streams_and_databases_have_no_files() {
    let site = mixed_site().await;
    let names = site.fabric.dir().join("names.txt");
    std::fs::write(&names, "tool.exe").expect("a file");
    let scan = |option: &str, name: &str| {
        let names = names.to_str().expect("Unicode");
        site.fabric.operator.cli(&["scan", "run", option, name, "--names", names, "--wait"])
    };

    let of_stream = scan("--vm", "dump");
    assert!(of_stream.code == Some(3) && of_stream.stderr.contains("no files"), "{of_stream:?}");

    let of_group = scan("--group", "all");
    assert_eq!(of_group.code, Some(1), "{of_group:?}");
    for line in ["dump is not scanned: a stream has", "main is not scanned: a database has"] {
        assert!(of_group.stdout.contains(line), "{of_group:?}");
    }
}
