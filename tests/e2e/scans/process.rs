//! The scanning process has limits, and its end costs neither the scan nor the coordinator.
#![cfg(target_os = "linux")]

use std::fs;

use outrider_api::BackupKind;
use outrider_tests::command::text;
use outrider_tests::{Fabric, eventually};

use super::scene::{STAND_IN, TOOL, back_up_days, one_host, scan, start, tool_rules, write};
use crate::backup::page_files::{as_vhdx, have_tools, make, run};

/// The fields of `/proc/PID/stat` from the state on.
fn status_of(pid: &str) -> Option<Vec<String>> {
    let line = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(line.rsplit_once(") ")?.1.split(' ').map(str::to_owned).collect())
}

/// A child of the coordinator that has the threads of a scan.
fn scanning_process(coordinator: u32) -> Option<String> {
    let entries = fs::read_dir("/proc").expect("processes").flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).find(|pid| {
        status_of(pid).is_some_and(|fields| {
            fields[1] == coordinator.to_string() && fields[17].parse().is_ok_and(|n: u32| n > 5)
        })
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_process_has_limits_and_ends_with_its_coordinator() {
    if !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(one_host()).await;
    back_up_days(&fabric, "web", &[false]).await;
    let endless = "rule endless { condition: for any i in (0..1000000000000): (i < 0) }";
    let rules = write(fabric.dir(), "endless.yar", endless);
    start(&fabric, &["--vm", "web", "--rules", text(&rules)]);

    let coordinator = fabric.coordinators[0].pid();
    let find = async || scanning_process(coordinator).ok_or_else(|| "none".to_owned());
    let pid = eventually("a process scans", find).await;
    let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).expect("it runs");
    assert!(read("cmdline").ends_with("\0scanning-process\0"));
    assert!(
        read("limits")
            .lines()
            .any(|line| line.starts_with("Max data size") && line.contains(" 2147483648 "))
    );
    let niceness = |pid| status_of(pid).expect("it runs")[16].parse::<i32>().expect("a number");
    assert_eq!(niceness(&pid), (niceness(&coordinator.to_string()) + 10).min(19));

    fabric.coordinators[0].kill();
    eventually("the process has ended", async || match status_of(&pid) {
        Some(fields) if fields[0] != "Z" => Err("it runs".to_owned()),
        _ => Ok(()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_exhausts_the_memory_is_unread_and_the_others_are_scanned() {
    if !have_tools() {
        return;
    }
    let fabric = Fabric::start(one_host()).await;
    let root = fabric.dir().join("root");
    write(&root, &TOOL[1..], STAND_IN);
    write(&root, "bomb", "A".repeat(100_000));
    let image = fabric.dir().join("image");
    run("mke2fs", &["-q", "-t", "ext4", "-d", text(&root), text(&image), "8M"]);
    make(&fabric, "web", as_vhdx(fabric.dir(), &fs::read(image).expect("the image"))).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;

    // Each string is noted at each offset of the file.
    let strings = String::from_iter((0..2000).map(|n| format!("$s{n} = \"AAAA\"\n")));
    let greedy = format!("rule greedy {{ strings: {strings} condition: all of them }}");
    let greedy = write(fabric.dir(), "greedy.yar", greedy);
    let rules = tool_rules(&fabric);
    let report = scan(&fabric, &["--vm", "web", "--rules", &rules, "--rules", text(&greedy)]);

    assert_eq!(Vec::from_iter(report.findings.iter().map(|found| &*found.path)), [TOOL]);
    let [gap] = &report.unread[..] else { panic!("{report:?}") };
    assert!(gap.path == "/bomb" && gap.reason.contains("2 GiB of memory"), "{gap:?}");
}
