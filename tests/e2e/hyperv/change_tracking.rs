//! Change tracking is a hint that is checked (promise 12), on the simulated cluster.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{Fault, FaultKind, GuestWrite, MigrationKind, WaitFor};
use outrider_settings::policy::PolicyChanges;
use outrider_tests::fabric::MIB;
use outrider_tests::wait::{DEADLINE, eventually};
use outrider_tests::{Fabric, Plan};
use uuid::Uuid;

const VM: &str = "books";

/// A fabric with a VM whose disk is full, so that a random sample rarely finds one wrong chunk.
async fn fabric() -> Fabric {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    fabric.lab.guest_write(GuestWrite::at(VM, 0, 0, 32 * MIB, 1)).await.expect("written");
    fabric
}

async fn write(fabric: &Fabric, mib: u64) {
    fabric
        .lab
        .guest_write(GuestWrite::at(VM, 0, mib * MIB, 4096, 100 + mib))
        .await
        .expect("written");
}

async fn delete(fabric: &Fabric, checkpoint: Uuid) {
    fabric.lab.delete_checkpoint(VM, checkpoint).await.expect("deleted");
    fabric.lab.wait(WaitFor::NoMerge { vm: VM.into() }, DEADLINE).await.expect("merged");
}

/// Asks for an incremental, which must be exact, of this kind, and name this reason.
async fn back_up(fabric: &Fabric, kind: &str, reason: &str) -> api::RecoveryPoint {
    let point = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    assert_eq!(point.kind, kind, "{point:?}");
    assert!(point.reasons.iter().any(|r| r.contains(reason)), "{point:?}");
    fabric.assert_exports_exactly(&point).await;
    point
}

async fn suspect(fabric: &Fabric, points: &[&api::RecoveryPoint]) -> Vec<bool> {
    let mut found = Vec::new();
    for point in points {
        found.push(!fabric.operator.point(VM, &point.point_id).await.suspicion.is_empty());
    }
    found
}

async fn alarm_becomes(fabric: &Fabric, active: bool) {
    eventually("the alarm follows the comparison", async || {
        let alarms = fabric.operator.status().await.map_err(|e| e.to_string())?.alarm_list;
        let found = alarms.iter().any(|alarm| alarm.code == "tracking-mismatch");
        if found == active { Ok(()) } else { Err(format!("{alarms:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_applied_checkpoint_is_detected_although_the_host_accepts_the_tracking_id() {
    let fabric = fabric().await;
    fabric.lab.set_fault(outrider_lab::Quirk::IdsSurviveApply.into()).await.expect("in force");
    let checkpoint = fabric.lab.user_checkpoint(VM, "before the update").await.expect("made");
    write(&fabric, 3).await;
    back_up(&fabric, "full", "").await;
    // The second time, Hyper-V names the same checkpoint as the one that was applied last.
    for (mib, reason) in [(5, "was applied since"), (7, "was discarded")] {
        fabric.lab.apply_checkpoint(VM, checkpoint).await.expect("applied");
        write(&fabric, mib).await;
        back_up(&fabric, "full", reason).await;
    }
    // Afterwards the chain looks like one whose checkpoint was only deleted.
    fabric.lab.apply_checkpoint(VM, checkpoint).await.expect("applied");
    write(&fabric, 9).await;
    delete(&fabric, checkpoint).await;
    back_up(&fabric, "full", "applied and deleted").await;
    let points = fabric.operator.points(VM).await;
    assert!(points.iter().all(|point| point.suspicion.is_empty()), "{points:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoints_merges_restarts_and_migrations_keep_incrementals() {
    let fabric = fabric().await;
    back_up(&fabric, "full", "").await;
    let mut checkpoints = Vec::new();
    for mib in [3, 5, 7] {
        checkpoints.push(fabric.lab.user_checkpoint(VM, "daily").await.expect("made"));
        write(&fabric, mib).await;
    }
    back_up(&fabric, "incremental", "").await;
    for (index, mib) in [(0, 9), (2, 11), (1, 13)] {
        write(&fabric, mib).await;
        delete(&fabric, checkpoints[index]).await;
        back_up(&fabric, "incremental", "").await;
    }
    fabric.lab.stop_vm(VM).await.expect("stopped");
    fabric.lab.start_vm(VM).await.expect("started");
    fabric.lab.migrate(VM, "beta", MigrationKind::Live).await.expect("moved");
    write(&fabric, 15).await;
    back_up(&fabric, "incremental", "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rolling_comparison_finds_a_missed_write_marks_points_and_raises_an_alarm() {
    let fabric = fabric().await;
    let within = |ms| PolicyChanges { compare_within_ms: Some(ms), ..Default::default() };
    fabric.operator.group("all", &[VM], within(1)).await;
    let full = back_up(&fabric, "full", "").await;
    // With so short a period, the slice is the whole disk.
    let compared = back_up(&fabric, "incremental", "").await;
    let compared_ms = async || fabric.operator.vm(VM).await.expect("known").compared_unix_ms;
    assert_eq!(compared_ms().await, compared.taken_unix_ms);
    assert!(compared.stats.is_some_and(|s| s.read_bytes >= 32 * MIB && s.changed_bytes == 0));

    fabric.operator.edit_group("all", within(0)).await;
    let unchecked = back_up(&fabric, "incremental", "").await;
    assert_eq!(compared_ms().await, compared.taken_unix_ms);
    assert!(unchecked.stats.is_some_and(|s| s.read_bytes <= 4 * MIB), "only the sample is read");

    fabric.operator.edit_group("all", within(1)).await;
    let fault = fabric.lab.set_fault(Fault::new(FaultKind::HideChanges)).await.expect("in force");
    write(&fabric, 20).await;
    let found = back_up(&fabric, "consistency check", "offset 20971520").await;
    fabric.lab.clear_fault(fault).await.expect("cleared");
    let points = [&full, &compared, &unchecked, &found];
    assert_eq!(suspect(&fabric, &points).await, [false, false, true, false]);
    alarm_becomes(&fabric, true).await;

    fabric.operator.backed_up(VM, BackupKind::ConsistencyCheck).await;
    alarm_becomes(&fabric, false).await;
    assert_eq!(suspect(&fabric, &points).await, [false, false, true, false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_backup_reports_what_change_tracking_has_missed() {
    let fabric = fabric().await;
    let first = back_up(&fabric, "full", "").await;
    let incremental = back_up(&fabric, "incremental", "").await;
    fabric.lab.set_fault(Fault::new(FaultKind::HideChanges)).await.expect("in force");
    write(&fabric, 20).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    assert_eq!(suspect(&fabric, &[&first, &incremental, &full]).await, [false, true, false]);
    alarm_becomes(&fabric, true).await;
}
