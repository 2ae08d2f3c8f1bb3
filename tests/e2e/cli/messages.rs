//! Messages use the operator's words, and what they print or advise is accepted.

use std::process::Command;

use outrider_api::BackupKind;
use outrider_tests::binary::outrider;
use outrider_tests::command::text;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

/// The standard output and the standard error of a command that must succeed.
fn printed(fabric: &Fabric, line: &str) -> String {
    let outcome = fabric.operator.cli(&Vec::from_iter(line.split(' ')));
    assert_eq!(outcome.code, Some(0), "{line}: {outcome:?}");
    outcome.stdout + &outcome.stderr
}

#[track_caller]
fn assert_prints(fabric: &Fabric, line: &str, expected: &[&str]) {
    let output = printed(fabric, line);
    for part in expected {
        assert!(output.contains(part), "`{line}` does not print {part}:\n{output}");
    }
}

#[test]
fn an_option_with_one_hyphen_is_refused_instead_of_printing_the_version() {
    for (line, code, advice) in [
        ("backup run -VM web", 2, "write --vm"),
        ("restore -VM:web", 2, "write --vm"),
        ("vm show -VM web", 2, "write --vm"),
        ("restore --vm -host -DryRun", 2, "write --dry-run"),
        ("group create gold -host hv1", 2, "write --host"),
        ("backup run --vm web -Verbose", 2, "two hyphens"),
        ("restore --vm web -WhatIf", 2, "write --dry-run"),
        ("/?", 0, ""),
        ("backup run -?", 0, ""),
        ("backup run -V", 0, ""),
        ("backup run -h", 0, ""),
    ] {
        let output = Command::new(outrider()).args(line.split(' ')).output().expect("it runs");

        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(advice), "{line}: {output:?}");
    }
}

#[test]
fn a_time_is_accepted_with_the_zone_that_commands_print() {
    for line in ["restore --vm web --before", "host distrust hv1 --since", "point lock p --until"] {
        for (zone, time, is_valid) in [
            ("America/New_York", "2027-01-02 04:19:00 EST", true),
            ("America/New_York", "2027-01-02 04:19:00 UTC", true),
            ("Asia/Dubai", "2027-01-02 04:19:00 +04", true),
            ("Europe/Berlin", "2027-01-02 04:19:00 EST", false),
        ] {
            let mut command = Command::new(outrider());
            command.env("TZ", zone).args(line.split(' ')).args([time, "--help"]);
            let output = command.output().expect("it runs");

            assert_eq!(output.status.success(), is_valid, "{line} {time}: {output:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_group_names_the_groups_that_compete_for_its_vms_or_its_name() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("SQL01", "alpha", MIB).await;
    let schedule = ["it runs every 4h; its next run is at"];
    assert_prints(&fabric, "group create nightly --match * --every 4h", &schedule);

    let advice = "group edit nightly --order 1";
    assert_prints(&fabric, "group create gold --match SQL* --every 1h", &["SQL01", advice]);
    assert_prints(&fabric, advice, &["SQL01 leaves group \"nightly\" for \"gold\""]);

    let file = fabric.dir().join("settings.json");
    let settings = fabric.operator.cli(&["settings", "export"]).stdout;
    std::fs::write(&file, settings.replace("\"gold\"", "\"GOLD\"")).expect("written");
    assert_prints(&fabric, &format!("settings apply {}", text(&file)), &["letter case"]);
    assert_prints(&fabric, "group create NIGHTLY --match x*", &["letter case"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_name_a_vm_and_their_advice_brings_it_back_as_it_was() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", MIB).await;
    fabric.vm("SQL01", "beta", MIB).await;
    printed(&fabric, "group create manual --vm web --every 0s");
    let point = fabric.operator.backed_up("web", BackupKind::Full).await;

    assert_prints(&fabric, "vm show web", &["SCSI 0"]);
    assert_prints(&fabric, "restore --vm web --name sql01 --dry-run", &["named \"SQL01\""]);
    printed(&fabric, &format!("point hold {} --why ticket", point.point_id));
    assert_prints(&fabric, "audit", &["of web, taken 2", "minimum consistency"]);

    let original_id = fabric.seen("web").await.id;
    fabric.lab.delete_vm("web").await.expect("deleted");
    let advice = "restore --vm web --power-on --wait";
    eventually("the restore is advised", async || {
        let vm = fabric.operator.vm("web").await.map_err(|error| error.to_string())?;
        if vm.condition_next.contains(advice) { Ok(()) } else { Err(vm.condition_next) }
    })
    .await;
    printed(&fabric, advice);
    assert_eq!(fabric.seen("web").await.id, original_id);

    let copy = "restore --vm web --name web-copy --disconnect --wait";
    assert_prints(&fabric, copy, &["web-copy: restore completed"]);
}
