//! What the coordinators decide about rollbacks, and what follows from one.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{GuestWrite, MigrationKind};
use outrider_settings::policy::PolicyChanges;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

use super::way_back::assert_marks_with_ways_back;
use crate::offsite::targets::target;
use crate::retention::lifecycle::{collected, quick};
use crate::retention::unusual_change::encrypt;

async fn fabric_with(vms: &[&str], size_bytes: u64) -> (Fabric, Vec<api::RecoveryPoint>) {
    let fabric = Fabric::start(Plan::default()).await;
    for vm in vms {
        fabric.vm(vm, "alpha", size_bytes).await;
    }
    fabric.operator.group("gold", vms, PolicyChanges::default()).await;

    let mut points = Vec::new();
    for vm in vms {
        points.push(fabric.operator.backed_up(vm, BackupKind::Full).await);
    }
    (fabric, points)
}

async fn rollback_count(fabric: &Fabric, vm: &str) -> usize {
    let jobs = fabric.operator.jobs(vm).await;

    jobs.iter().filter(|job| job.job_type == api::JobType::Rollback).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_has_bytes_and_downtime_and_a_refusal_names_the_way_out() {
    let (fabric, points) = fabric_with(&["web"], 16 * MIB).await;
    fabric.lab.guest_write(GuestWrite::at("web", 0, 0, 2 * MIB, 7)).await.expect("written");
    fabric.operator.backed_up("web", BackupKind::Incremental).await;

    let command = ["rollback", "--point", &points[0].point_id, "--dry-run", "--check"];
    let outline = &done(&fabric, &command)["plan"]["outline"];
    let write_bytes = outline["estimate"]["write_bytes"].as_u64().expect("the host has answered");
    assert!((2 * MIB..8 * MIB).contains(&write_bytes), "{outline}");
    assert!(outline["estimate"]["downtime_ms"].as_u64() > Some(0), "{outline}");
    assert_eq!(outline["guid"], fabric.seen("web").await.id.to_string());
    assert!(cli(&fabric, &command).stdout.contains("this takes about"), "the VM stays off");
    let with_start = [&command[..], &["--power-on"]].concat();
    assert!(cli(&fabric, &with_start).stdout.contains("the VM is off for about"));

    fabric.lab.delete_vm("web").await.expect("deleted");
    eventually("the VM is gone", async || match cli(&fabric, &command) {
        outcome if outcome.code == Some(3) => Ok(()),
        outcome => Err(format!("{outcome:?}")),
    })
    .await;
    refused(&fabric, &["rollback", "--vm", "web"], "outrider restore --vm web");
    assert_eq!(rollback_count(&fabric, "web").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_command_for_a_group_rolls_back_only_what_is_left() {
    let (mut fabric, points) = fabric_with(&["db", "web"], 4 * MIB).await;
    for vm in ["db", "web"] {
        fabric.write(vm, MIB, 7).await;
    }
    fabric.lab.migrate("web", "beta", MigrationKind::Live).await.expect("moved");
    fabric.operator.placed_on("web", "beta").await;
    fabric.agent("beta").kill();
    eventually("the host is silent", async || {
        let outcome = cli(&fabric, &["rollback", "--vm", "web", "--dry-run"]);
        if outcome.stderr.contains("does not answer") { Ok(()) } else { Err(outcome.stdout) }
    })
    .await;

    let command = ["rollback", "--group", "gold", "--power-on", "--wait"];
    assert_eq!(cli(&fabric, &command).code, Some(1));
    fabric.agent("beta").restart();
    wait_for_plan(&fabric, "web", 0).await;
    done(&fabric, &command);

    for (vm, point) in ["db", "web"].into_iter().zip(&points) {
        assert_eq!(rollback_count(&fabric, vm).await, 1, "{vm}");
        fabric.assert_disks_are(&fabric.seen(vm).await, point).await;
    }
    assert!(done(&fabric, &["audit"]).to_string().contains("roll back"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repetition_that_finds_nothing_left_to_do_finishes_its_command_without_waiting() {
    let (mut fabric, _) = fabric_with(&["db", "web"], 4 * MIB).await;
    fabric.lab.migrate("web", "beta", MigrationKind::Live).await.expect("moved");
    fabric.operator.placed_on("web", "beta").await;
    fabric.agent("beta").kill();
    wait_for_plan(&fabric, "web", 3).await;

    let command = ["rollback", "--group", "gold", "--power-on"];
    assert_eq!(cli(&fabric, &[&command[..], &["--wait"]].concat()).code, Some(1));
    fabric.agent("beta").restart();
    wait_for_plan(&fabric, "web", 0).await;
    done(&fabric, &["rollback", "--vm", "web", "--power-on", "--wait"]);

    done(&fabric, &command);
    assert_eq!(rollback_count(&fabric, "db").await, 1);

    let repetition = cli(&fabric, &command);
    assert!(repetition.code == Some(1) && repetition.stdout.contains("--again"), "{repetition:?}");
    done(&fabric, &[&command[..], &["--again"]].concat());
    assert_eq!(rollback_count(&fabric, "db").await, 2);
}

/// Waits until the check of a VM's plan exits with this code.
async fn wait_for_plan(fabric: &Fabric, vm: &str, code: i32) {
    eventually("the plan has changed", async || {
        let outcome = cli(fabric, &["rollback", "--vm", vm, "--dry-run", "--check"]);
        if outcome.code == Some(code) { Ok(()) } else { Err(outcome.stderr) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_quick_rollback_of_an_attack_all_data_is_compared_and_no_new_alarm_is_raised() {
    let (fabric, points) = fabric_with(&["erp"], 40 * MIB).await;
    let clean = &points[0];
    encrypt(&fabric, "erp", 20 * MIB).await;
    let encrypted = fabric.operator.backed_up("erp", BackupKind::Incremental).await;
    fabric.alarm("unusual-change").await;

    let command = ["rollback", "--vm", "erp", "--before-change", "--quick", "--power-on", "--wait"];
    done(&fabric, &command);
    fabric.assert_disks_are(&fabric.seen("erp").await, clean).await;

    let cleared = done(&fabric, &["vm", "clear-change", "erp"]);
    assert_marks_with_ways_back(&fabric, &cleared, &encrypted);

    let next = fabric.operator.backed_up("erp", BackupKind::Incremental).await;
    assert_ne!(next.kind, "incremental");
    assert!(fabric.operator.jobs("erp").await[0].why.contains("quick rollback"));
    assert_eq!((next.suspicion.as_str(), next.change_warning.as_str()), ("", ""));
    assert_eq!(fabric.operator.vm("erp").await.expect("known").unusual_change, None);
    fabric.assert_next_incremental_is_exact("erp", 8).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_holds_the_discarded_state_says_so_until_the_next_backup() {
    let (fabric, points) = fabric_with(&["web"], 4 * MIB).await;
    done(&fabric, &["standby", "enable", "gold", "--to-host", "beta"]);
    fabric.write("web", MIB, 7).await;
    let spoilt = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    crate::standby::holds(&fabric, "web", &spoilt).await;

    done(&fabric, &["rollback", "--point", &points[0].point_id, "--power-on", "--wait"]);
    assert_eq!(done(&fabric, &["standby", "list"])["standbys"][0]["state"], "lagging");

    let next = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    crate::standby::holds(&fabric, "web", &next).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_is_rolled_back_to_a_point_that_only_a_target_has() {
    let fabric = Fabric::start(quick("1s")).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group("gold", &["web"], PolicyChanges::default()).await;
    let old_point = fabric.operator.backed_up("web", BackupKind::Full).await;
    target(&fabric, "add nas --allow-local", &[text(&fabric.dir().join("nas"))]);
    target(&fabric, "policy add all --group gold --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);

    fabric.write("web", MIB, 7).await;
    fabric.operator.backed_up("web", BackupKind::Incremental).await;
    done(&fabric, &["point", "delete", &old_point.point_id]);
    collected(&fabric).await;
    refused(&fabric, &["rollback", "--point", &old_point.point_id], "outrider target retrieve nas");

    let answer =
        target(&fabric, "retrieve nas --wait --timeout 2m --point", &[&old_point.point_id]);
    let retrieved_id = answer["retrieval"]["retrieved_as"].as_str().expect("an id");
    done(&fabric, &["rollback", "--point", retrieved_id, "--quick", "--power-on", "--wait"]);
    fabric.assert_disks_are(&fabric.seen("web").await, &old_point).await;
}
