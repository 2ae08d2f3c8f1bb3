//! Small changes are stored as patches, and everything that handles a point takes their bases along.

use std::path::PathBuf;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::GuestWrite;
use outrider_tests::command::{cli, done, text};
use outrider_tests::corruption::{corrupt_data, corrupt_disk_chunks};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, restored};
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

use crate::offsite::targets::{assert_comes_back, backed_up, target};
use crate::retention::lifecycle::{collected, quick};

const VM: &str = "ledger";
const CHUNKS: u64 = 8;

async fn changed(fabric: &Fabric, day: u64) -> api::RecoveryPoint {
    for chunk in 0..CHUNKS {
        let write = GuestWrite::at(VM, 0, chunk * MIB / 4 + day * 4096, 512, 100 + day);
        fabric.lab.guest_write(write).await.unwrap();
    }
    fabric.operator.backed_up(VM, BackupKind::Incremental).await
}

/// The point of the third day, whose bases no other point keeps.
async fn only_patched_point(fabric: &Fabric) -> api::RecoveryPoint {
    let mut older = vec![backed_up(fabric, 4 * MIB).await];
    fabric.lab.guest_write(GuestWrite::at(VM, 0, 0, 4 * MIB, 77)).await.unwrap();
    older.push(fabric.operator.backed_up(VM, BackupKind::Incremental).await);
    older.push(changed(fabric, 1).await);
    let point = changed(fabric, 2).await;
    let stats = point.stats.unwrap();
    assert_eq!(stats.patch_saved_bytes, CHUNKS * (62 * 4096 - 8), "{stats:?}");
    assert!(stats.sent_bytes < CHUNKS * 2 * 4096, "{stats:?}");
    for point in older {
        done(fabric, &["point", "delete", &point.point_id]);
    }
    collected(fabric).await;
    point
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locked_point_keeps_its_bases_and_the_scrub_repairs_them() {
    let mut fabric =
        Fabric::start(Plan { storage: 2, replicas: 2, min_durable: 2, ..quick("1s") }).await;
    let point = only_patched_point(&fabric).await;
    done(&fabric, &["point", "lock", &point.point_id, "--until", "1d"]);
    collected(&fabric).await;
    assert!(corrupt_data(&fabric.storage_dir(0)) > 0);
    done(&fabric, &["storage", "verify", "--point", &point.point_id]);
    fabric.assert_stored(&point, 2);
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    assert_eq!(full.stats.unwrap().chunks_new, 0);
    done(&fabric, &["verify", "content", "--vm", VM]);
    fabric.storage[1].kill();
    fabric.assert_restores_exactly(&point, "beta").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_base_is_replaced_by_the_whole_chunk_of_the_next_backup() {
    let mut fabric = Fabric::start(quick("1s")).await;
    let point = only_patched_point(&fabric).await;
    assert!(corrupt_disk_chunks(&fabric.storage_dir(0)) > 0);
    assert_eq!(cli(&fabric, &["storage", "verify"]).code, Some(1));
    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.assert_exports_exactly(&next).await;
    assert_eq!(fabric.on_disk(&point).missing as u64, CHUNKS, "the disk no longer has the bases");
    until_intact(&fabric, &point).await;
    done(&fabric, &["point", "delete", "--last", &next.point_id]);
    collected(&fabric).await;
    fabric.assert_exports_exactly(&point).await;
    done(&fabric, &["storage", "verify"]);
    assert_eq!(
        done(&fabric, &["point", "show", &point.point_id])["point"]["copies"]["reachable"],
        1
    );
    done(&fabric, &["verify", "content", "--vm", VM]);

    let (kit, nas, disk) =
        (fabric.recovery_kit().await, copied(&fabric), fabric.dir().join("disk"));
    done(&fabric, &["point", "copy", "--vm", VM, "--to", text(&disk)]);
    for copy in [nas, disk] {
        let (from, to) = (text(&copy), copy.with_extension("out"));
        done(
            &fabric,
            &["export", "--vm", VM, "--from", from, "--kit", text(&kit), "--to", text(&to)],
        );
    }
}

async fn until_intact(fabric: &Fabric, point: &api::RecoveryPoint) {
    eventually("the point is intact again", async || {
        let now = fabric.operator.point(VM, &point.point_id).await;
        if now.damage.is_empty() { Ok(()) } else { Err(now.damage) }
    })
    .await;
}

/// Copies all points to a new folder target.
fn copied(fabric: &Fabric) -> PathBuf {
    let nas = fabric.dir().join("nas");
    target(fabric, "add nas", &[text(&nas)]);
    target(fabric, "policy add p --group nightly --to nas", &[]);
    target(fabric, "copy nas --wait --timeout 2m", &[]);
    nas
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_repairs_what_it_has_and_the_rest_is_restored_as_zeros() {
    let fabric = Fabric::start(quick("1s")).await;
    backed_up(&fabric, 4 * MIB).await;
    copied(&fabric);
    target(&fabric, "policy edit p --schedule", &["monthly on last sun at 06:00"]);
    let patched = changed(&fabric, 1).await;
    fabric.lab.guest_write(GuestWrite::at(VM, 0, MIB, MIB / 2, 78)).await.unwrap();
    let id = fabric.operator.backed_up(VM, BackupKind::Incremental).await.point_id;
    let export = |name: &str, more: &[&str]| {
        let to = fabric.dir().join(name);
        let words = ["export", "--json", "--point", &id, "--format", "raw", "--to", text(&to)];
        cli(&fabric, &[&words, more].concat())
    };
    let content = |answer: Value| std::fs::read(answer["files"][0].as_str().unwrap()).unwrap();
    let intact = export("intact", &["--zero-lost"]);
    assert_eq!(intact.code, Some(0));

    assert!(corrupt_disk_chunks(&fabric.storage_dir(0)) > 0);
    assert_eq!(cli(&fabric, &["storage", "verify"]).code, Some(1));
    until_intact(&fabric, &patched).await;
    fabric.assert_exports_exactly(&patched).await;
    assert!(format!("{:?}", export("refused", &[])).contains("--zero-lost"));
    let (rest, mut expected) = (export("rest", &["--zero-lost"]), content(intact.json()));
    let range = &rest.json()["lost_ranges"][0];
    assert!(range["offset_bytes"] == MIB && range["length_bytes"] == MIB / 2, "{rest:?}");
    expected[MIB as usize..][..MIB as usize / 2].fill(0);
    assert!(rest.code == Some(1) && content(rest.json()) == expected);

    let restore =
        cli(&fabric, &["restore", "--point", &id, "--name", "rest", "--zero-lost", "--wait"]);
    let is_listed = format!("{restore:?}").contains("524288 bytes at offset 1048576");
    assert!(restore.code == Some(1) && is_listed, "{restore:?}");
    fabric.seen("rest").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offsite_copy_is_read_offline_imported_under_other_keys_and_retrieved() {
    let (mut fabric, other) =
        (Fabric::start(quick("1s")).await, Fabric::start(Plan::default()).await);
    let (kit, point) = (fabric.recovery_kit().await, only_patched_point(&fabric).await);
    let (nas, out) = (fabric.dir().join("nas"), fabric.dir().join("out"));
    target(&fabric, "add nas", &[text(&nas)]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    done(&fabric, &["point", "delete", "--last", &point.point_id]);
    collected(&fabric).await;
    target(&fabric, "maintain nas --wait --timeout 2m", &[]);

    let from = ["--from", text(&nas), "--kit", text(&kit), "--vm", VM];
    let exported =
        done(&fabric, &[&["export", "--offline", "--to", text(&out)][..], &from].concat());
    let (file, checkpoint) =
        (exported["files"][0].as_str().unwrap(), point.checkpoint_id.parse().unwrap());
    assert_eq!(
        fabric.lab.compare_disk(file.as_ref(), checkpoint, 0).await.unwrap(),
        outrider_lab::Comparison::Identical
    );
    let import = [&["point", "import", "--cache-dir", text(&out)][..], &from].concat();
    let imported = done(&other, &import);
    let [sent, estimate] = ["/points/0/sent_bytes", "/estimate/read_bytes"]
        .map(|key| imported.pointer(key).unwrap().as_u64().unwrap());
    assert!(sent.abs_diff(estimate) < estimate / 10, "{imported}");
    eventually("the lack of an off-site copy is reported", async || {
        let status = cli(&other, &["status", "--json"]).stdout;
        if status.contains("import-not-copied") { Ok(()) } else { Err(status) }
    })
    .await;
    restored(&other, copy_to(&other.operator.points(VM).await[0], "beta", "moved")).await;
    fabric.assert_disks_are(&other.seen("moved").await, &point).await;
    assert_comes_back(&fabric, "nas", &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_on_hard_disks_take_patches_only_when_they_are_told_to() {
    for (setting, patches) in [("", false), ("patches = true\n", true)] {
        let storage_node_settings = format!("disk_type = \"hdd\"\n{setting}");
        let fabric = Fabric::start(Plan { storage_node_settings, ..Plan::default() }).await;
        backed_up(&fabric, 4 * MIB).await;
        let point = changed(&fabric, 1).await;
        assert_eq!(point.stats.unwrap().patch_saved_bytes > 0, patches);
        done(&fabric, &["storage", "gc", "run", "--wait"]);
        fabric.assert_exports_exactly(&point).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_base_is_reported_and_its_chunk_is_stored_whole() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", CHUNKS * MIB / 4).await;
    fabric.lab.guest_write(GuestWrite::at(VM, 0, 0, CHUNKS * MIB / 4, 77)).await.unwrap();
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    assert!(corrupt_disk_chunks(&fabric.storage_dir(0)) > 0);
    let next = changed(&fabric, 1).await;
    assert_eq!(next.stats.unwrap().patch_saved_bytes, 0);
    fabric.assert_exports_exactly(&next).await;
    eventually("the first point is shown as damaged", async || {
        let now = fabric.operator.point(VM, &first.point_id).await;
        if now.damage.is_empty() { Err(format!("{now:?}")) } else { Ok(()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_that_changes_back_to_its_corrupt_base_repairs_it() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", CHUNKS * MIB / 4).await;
    let original = || GuestWrite::at(VM, 0, 0, CHUNKS * MIB / 4, 77);
    fabric.lab.guest_write(original()).await.unwrap();
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    let patched = changed(&fabric, 1).await;
    assert!(patched.stats.unwrap().patch_saved_bytes > 0);
    assert!(corrupt_disk_chunks(&fabric.storage_dir(0)) > 0);
    fabric.lab.guest_write(original()).await.unwrap();
    let reverted = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.assert_exports_exactly(&reverted).await;
    fabric.assert_exports_exactly(&patched).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_is_not_deduplicated_against_corrupt_chunks_and_repairs_them() {
    let plan = Plan { storage: 2, replicas: 2, min_durable: 2, ..Plan::default() };
    let fabric = Fabric::start(plan).await;
    for vm in [VM, "clone"] {
        fabric.vm(vm, "alpha", CHUNKS * MIB / 4).await;
        fabric.lab.guest_write(GuestWrite::at(vm, 0, 0, CHUNKS * MIB / 4, 77)).await.unwrap();
    }
    let original = fabric.operator.backed_up(VM, BackupKind::Full).await;
    assert!((0..2).all(|node| corrupt_disk_chunks(&fabric.storage_dir(node)) > 0));
    let clone = fabric.operator.backed_up("clone", BackupKind::Incremental).await;
    fabric.assert_exports_exactly(&clone).await;
    fabric.assert_exports_exactly(&original).await;
}
