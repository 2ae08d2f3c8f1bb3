//! The pages with ten times the VMs, recovery points and copies of the live demo.

use std::collections::BTreeSet;
use std::time::Instant;

use outrider_api as api;
use outrider_settings::group::GroupSettings;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::{done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::wait::{DEADLINE, within};
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::json;

use super::{Site, probe, texts};
use crate::console::browser::picture;
use crate::console::http::{console, user};

const VM_COUNT: usize = 180;
const POINTS_PER_VM: usize = 15;
const GROUP: &str = "everything";

fn vm_name(number: usize) -> String {
    format!("server-{number:03}")
}

async fn large_site() -> Site {
    let mut fabric = Fabric::start(Plan::default()).await;
    for (number, host) in (0..VM_COUNT).zip(["alpha", "beta"].into_iter().cycle()) {
        fabric.vm(&vm_name(number), host, MIB).await;
    }
    let names = Vec::from_iter((0..VM_COUNT).map(vm_name));
    let members = Vec::from_iter(names.iter().map(String::as_str));
    fabric.operator.group_with(GROUP, &members, GroupSettings::default()).await;
    done(&fabric, &["group", "edit", GROUP, "--keep-last", "30", "--reduce-protection"]);

    let request = api::BackupRequest { group: GROUP.to_owned(), ..Default::default() };
    let mut last_job = String::new();
    for _ in 0..POINTS_PER_VM {
        let run = fabric.operator.call(api::job_calls::back_up(), &request).await.expect("a run");
        assert_eq!(run.jobs.len(), VM_COUNT);

        for job in run.jobs {
            last_job = fabric.operator.done(&job.job_id).await.job_id;
        }
    }

    done(&fabric, &["target", "add", "nas", text(&fabric.dir().join("nas"))]);
    done(&fabric, &["target", "policy", "add", "copies", "--group", GROUP, "--to", "nas"]);
    within(20 * DEADLINE, "each point is copied", async || {
        let target = fabric.operator.call(api::target_calls::show().of("nas"), &()).await;
        let places = target.map_err(|error| error.to_string())?.repositories;
        let copies = places.iter().map(|place| place.points).sum::<u64>();

        if copies == (VM_COUNT * POINTS_PER_VM) as u64 { Ok(()) } else { Err(format!("{copies}")) }
    })
    .await;

    let objects = json!({
        "vm": vm_name(0), "group": GROUP, "host": "alpha", "node": "s1", "target": "nas",
        "mode": "disk", "job": last_job,
    });
    Site { console: console(&mut fabric, 0).await, fabric, objects }
}

/// Turns the pages of a list to its end, and returns the keys of its rows.
fn all_rows(browser: &Browser, page: &str, table: &str) -> Vec<String> {
    probe(browser, &format!("cutOff({page:?})"));
    let mut rows = Vec::new();

    loop {
        let shown = probe(browser, &format!("turnPage({table:?})"));
        rows.extend(texts(&shown["rows"]));
        if shown["isLast"] == true {
            return rows;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "makes 2,700 backups and copies"]
async fn each_page_works_and_each_list_can_be_read_to_its_end() {
    if !browser::is_there() {
        return;
    }
    let site = large_site().await;
    let password = user(&site.fabric, "ann", "admin").await;

    let mut faults = Vec::new();
    for width in [1280, 390] {
        let browser = Browser::open(width, 900, false);

        for (number, page) in site.enter(&browser, "ann", &password).await.iter().enumerate() {
            let began = Instant::now();
            let cut_off = texts(&probe(&browser, &format!("cutOff({page:?})")));
            println!("{page} at {width} px: {:?}", began.elapsed());
            picture(&browser, &format!("large-{width}-{number}"));

            let refused = texts(&probe(&browser, &format!("offers({page:?}, false)"))["faults"]);
            let of_page = [cut_off, refused].concat();
            faults.extend(of_page.iter().map(|fault| format!("{page} at {width} px: {fault}")));
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");

    let browser = Browser::open(1280, 900, false);
    site.enter(&browser, "ann", &password).await;
    for (page, table, count) in [
        ("#/vms", "Workloads", VM_COUNT),
        ("#/jobs?kind=backup", "Jobs", VM_COUNT * POINTS_PER_VM),
        ("#/targets/nas", "Copies", VM_COUNT * POINTS_PER_VM),
        ("#/targets/nas?search=ver-17", "Copies", 10 * POINTS_PER_VM),
    ] {
        let rows = all_rows(&browser, page, table);
        assert_eq!([rows.len(), BTreeSet::from_iter(&rows).len()], [count; 2], "{page}");
    }

    restore_copies_of_all(&site.fabric, &browser).await;
}

async fn restore_copies_of_all(fabric: &Fabric, browser: &Browser) {
    browser.visit(&format!("restore?group={GROUP}&place=copy"));
    // This drops the probe, which keeps pages from changing anything.
    browser.reload();
    browser.confirm_twice(&format!("//button[.='Restore {VM_COUNT} VMs']")).await;

    let jobs = eventually("the restores are listed", async || {
        let query = api::JobQuery { kind: "restore".to_owned(), limit: 1000, ..Default::default() };
        let page = fabric.operator.call(api::job_calls::list(), &query).await;
        page.map(|page| page.jobs).map_err(|error| error.to_string())
    })
    .await;
    assert_eq!(jobs.len(), VM_COUNT);
}
