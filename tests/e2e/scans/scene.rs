//! VMs with files, of which one stands in for the tool of an intruder.

use std::path::{Path, PathBuf};

use outrider_api::{self as api, BackupKind};
use outrider_lab::DiskSource;
use outrider_tests::command::{cli, done, text};
use outrider_tests::{Fabric, Plan, eventually};

use crate::backup::page_files::{as_vhdx, make, run};

pub(crate) const STAND_IN: &str = "harmless stand-in for a tool";
pub(crate) const TOOL: &str = "/Temp/update.bin";

pub(super) fn one_host() -> Plan {
    Plan { hosts: vec!["alpha".into()], ..Plan::default() }
}

pub(crate) fn write(folder: &Path, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
    let path = folder.join(name);
    std::fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
    std::fs::write(&path, content).expect("a file");
    path
}

pub(crate) fn yara_rule(name: &str, wanted: &str) -> String {
    format!("rule {name} {{\n strings: $a = {wanted:?}\n condition: $a\n}}\n")
}

/// The path of a file with the rule `stand_in`.
pub(super) fn tool_rules(fabric: &Fabric) -> String {
    text(&write(fabric.dir(), "rules.yar", yara_rule("stand_in", STAND_IN))).to_owned()
}

/// Backs a VM up once for each day, and creates it if it is new. It has the tool on the days that
/// are true.
pub(super) async fn back_up_days(fabric: &Fabric, vm: &str, days: &[bool]) -> Vec<String> {
    const VOLUME_ID: &str = "5ca11ed0-0000-4000-8000-000000000001";

    let mut points = Vec::new();
    for (day, has_tool) in (1..).zip(days) {
        let folder = tempfile::tempdir_in(fabric.dir()).expect("a folder").keep();
        let root = folder.join("root");
        write(&root, "Shares/day.txt", format!("day {day}"));
        write(&root, "Temp/keep.txt", "the same on each day");
        if *has_tool {
            write(&root, &TOOL[1..], STAND_IN);
        }

        let image = folder.join("image");
        let format = ["-q", "-t", "ext4", "-U", VOLUME_ID, "-d", text(&root), text(&image), "8M"];
        run("mke2fs", &format);
        let disk = as_vhdx(&folder, &std::fs::read(image).expect("the image"));

        if fabric.operator.vm(vm).await.is_ok() {
            fabric.lab.replace_disk(vm, 0, DiskSource::CopyOf(disk)).await.expect("replaced");
        } else {
            make(fabric, vm, disk).await;
        }
        points.push(fabric.operator.backed_up(vm, BackupKind::Full).await.point_id);
    }
    points
}

/// Runs `scan run --wait`, and checks that its exit code follows the report.
pub(super) fn scan(fabric: &Fabric, args: &[&str]) -> api::ScanReport {
    let outcome = cli(fabric, &[&["scan", "run", "--wait", "--json"], args].concat());
    let report: api::ScanReport =
        serde_json::from_str(&outcome.stdout).unwrap_or_else(|_| panic!("{outcome:?}"));

    assert_eq!(outcome.code, Some(i32::from(!report.is_clean)), "{outcome:?}");
    report
}

/// Starts a scan, and returns its id.
pub(super) fn start(fabric: &Fabric, args: &[&str]) -> String {
    let started = done(fabric, &[&["scan", "run"], args].concat());

    started["job"]["job_id"].as_str().expect("an id").to_owned()
}

pub(super) async fn report_when(
    fabric: &Fabric,
    id: &str,
    holds: impl Fn(&api::Job) -> bool,
) -> api::ScanReport {
    eventually("the scan has got that far", async || {
        let answer = fabric.operator.call(api::scan_calls::show().of(id), &()).await;
        let report = answer.map_err(|error| error.to_string())?;
        if holds(&report.job) { Ok(report) } else { Err(format!("{:?}", report.job)) }
    })
    .await
}

pub(super) fn counts(report: &api::ScanReport) -> api::ScanCounts {
    report.job.scan.as_ref().expect("a scan").counts
}

/// The VM, the rule, and the first and the last point of each finding of the tool.
pub(super) fn found(report: &api::ScanReport) -> Vec<[&str; 4]> {
    let of_tool = report.findings.iter().inspect(|finding| assert_eq!(finding.path, TOOL));

    Vec::from_iter(of_tool.map(|finding| {
        let points = [&finding.first_point, &finding.last_point].map(|point| &point.point_id);
        [&finding.vm_name, &finding.rule, points[0], points[1]].map(String::as_str)
    }))
}
