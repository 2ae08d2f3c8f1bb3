//! The only server returns to an image from before new keys, of which only its target knows.

use std::path::{Path, PathBuf};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_tests::command::{done, text};
use outrider_tests::coordinator_loss::copy_folder;
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, restored};
use outrider_tests::{Fabric, Plan, eventually};

use super::targets::{assert_comes_back, backed_up, next_point, target};
use crate::coordinator::stale_state::own_keys_point;

async fn start_server(fabric: &mut Fabric) {
    fabric.start_storage([0]).await;
    fabric.start_coordinator(0).await;
    fabric.settled().await;
}

async fn take_image(fabric: &mut Fabric) {
    fabric.coordinators[0].kill();
    fabric.snapshot_storage(0);
    copy_folder(&fabric.coordinator_dir(0), &fabric.dir().join("image"));
    std::fs::copy(fabric.dir().join("kek"), fabric.dir().join("image-kek")).expect("copied");
    start_server(fabric).await;
}

async fn return_to_image(fabric: &mut Fabric) {
    fabric.lose_coordinator(0);
    fabric.roll_back_storage(0);
    std::fs::rename(fabric.dir().join("image"), fabric.coordinator_dir(0)).expect("renamed");
    std::fs::rename(fabric.dir().join("image-kek"), fabric.dir().join("kek")).expect("renamed");
    start_server(fabric).await;
}

fn install_key(fabric: &Fabric, kit: &Path) {
    let config = fabric.dir().join("coordinator-c1.toml");
    done(fabric, &["key", "install", "--kit", text(kit), "--config", text(&config)]);
}

/// Returns the new kit.
fn rotate_key(fabric: &Fabric, old_kit: &Path, name: &str) -> PathBuf {
    let kit = fabric.dir().join(name);
    done(fabric, &["key", "new", "--kit", text(old_kit), "--to", text(&kit)]);
    install_key(fabric, &kit);
    done(fabric, &["key", "rotate", "--kit", text(&kit), "--wait"]);
    kit
}

fn active_key(fabric: &Fabric) -> serde_json::Value {
    let shown = done(fabric, &["key", "show"]);
    shown["keys"].as_array().and_then(|keys| keys.last()).expect("a key")["id"].clone()
}

async fn is_listed_with_its_vm(fabric: &Fabric, point: &api::RecoveryPoint) {
    eventually("the copy is listed with its VM", async || {
        let listed = target(fabric, "points nas", &[]);
        let mut copies = listed["points"].as_array().expect("a list").iter();
        let is_named =
            copies.any(|c| c["point_id"] == point.point_id && c["vm_name"] == point.vm_name);
        if is_named { Ok(()) } else { Err(listed.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotated_keys_and_those_of_a_later_group_are_taken_over_from_the_target() {
    let mut fabric = Fabric::start(Plan::default()).await;
    backed_up(&fabric, 4 * MIB).await;
    done(&fabric, &["group", "retention", "set", "nightly", "--keep-last", "3"]);
    target(&fabric, "add nas", &[text(&fabric.dir().join("nas"))]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    let first_kit = fabric.recovery_kit().await;
    take_image(&mut fabric).await;

    let second_kit = rotate_key(&fabric, &first_kit, "second.txt");
    let between_rotations = next_point(&fabric, 2).await;
    let third_kit = rotate_key(&fabric, &second_kit, "third.txt");
    let newest_key = active_key(&fabric);
    let with_own_keys = own_keys_point(&fabric, "payroll").await;
    target(&fabric, "policy add q --group payroll --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);

    return_to_image(&mut fabric).await;
    fabric.alarm("recovery-unconfirmed").await;
    eventually("the target names the missing key", async || {
        let shown = target(&fabric, "show nas", &[]).to_string();
        if shown.contains("outrider key install") { Ok(()) } else { Err(shown) }
    })
    .await;
    assert_ne!(active_key(&fabric), newest_key);

    install_key(&fabric, &third_kit);
    is_listed_with_its_vm(&fabric, &between_rotations).await;
    is_listed_with_its_vm(&fabric, &with_own_keys).await;
    assert_eq!(active_key(&fabric), newest_key);
    done(&fabric, &["fabric", "confirm-recovery"]);

    let command = "retrieve nas --wait --timeout 2m --point";
    target(&fabric, command, &[&with_own_keys.point_id]);
    let back = fabric.operator.points("payroll").await.remove(0);
    restored(&fabric, copy_to(&back, "beta", "payroll-copy")).await;
    fabric.assert_disks_are(&fabric.seen("payroll-copy").await, &with_own_keys).await;
    assert_comes_back(&fabric, "nas", &between_rotations).await;

    // The point in the image may have had a hold, so it waits for an operator.
    for seed in 3..6 {
        fabric.write("ledger", MIB, seed).await;
        let point = fabric.operator.backed_up("ledger", BackupKind::Incremental).await;
        fabric.assert_exports_exactly(&point).await;
    }
    assert!(fabric.alarm("retention-unconfirmed").await.what.contains("an old image"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_point_is_the_latest_on_a_target_that_has_more_commits_than_the_state() {
    let mut fabric = Fabric::start(Plan::default()).await;
    let folder = fabric.dir().join("nas");
    backed_up(&fabric, 4 * MIB).await;
    target(&fabric, "add nas", &[text(&folder)]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    let kit = fabric.recovery_kit().await;
    take_image(&mut fabric).await;

    for seed in 2..5 {
        next_point(&fabric, seed).await;
    }
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    return_to_image(&mut fabric).await;
    fabric.alarm("recovery-unconfirmed").await;
    done(&fabric, &["fabric", "confirm-recovery"]);

    let newest = next_point(&fabric, 5).await;
    target(&fabric, "copy nas --wait --timeout 2m", &[]);

    let listed = done(&fabric, &["point", "list", "--from", text(&folder), "--kit", text(&kit)]);
    let points = listed["points"].as_array().expect("a list");
    assert_eq!(points.len(), 5, "{listed}");
    assert_eq!(points[4]["point_id"], newest.point_id, "{listed}");
}
