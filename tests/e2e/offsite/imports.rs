//! Recovery points go from a folder back into their fabric, or into another one.

use std::path::Path;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_format::segment::SegmentKind;
use outrider_lab::{DiskSource, GuestWrite};
use outrider_proto::rpc::{self, CommitOutcome};
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::corruption::{corrupt, corrupt_disk_chunks};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, restored};
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

use crate::offsite::folder_copies::damage;
use crate::retention::lifecycle::{collected, quick};

const VM: &str = "ledger";

/// A VM whose second disk holds three quarters of its data.
async fn backed_up(fabric: &Fabric) -> api::RecoveryPoint {
    let disk = |size| DiskSource::Empty { size, block_size: 1 << 20 };
    fabric.vm_with(VM, "alpha", vec![disk(4 * MIB), disk(96 * MIB)]).await;
    fabric.lab.guest_write(GuestWrite::at(VM, 1, 62 * MIB, 6 * MIB, 2)).await.expect("written");
    fabric.operator.backed_up(VM, BackupKind::Full).await
}

fn copy(fabric: &Fabric, dir: &Path) -> u64 {
    let copied = done(fabric, &["point", "copy", "--check", "--vm", VM, "--to", text(dir)]);
    copied["points"][0]["copied_bytes"].as_u64().expect("a number")
}

fn sent(imported: &Value) -> u64 {
    imported["points"][0]["sent_bytes"].as_u64().expect("a number")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_repairs_a_damaged_point_and_brings_a_removed_one_back() {
    let fabric =
        Fabric::start(Plan { storage: 2, replicas: 2, min_durable: 2, ..quick("1s") }).await;
    let point = backed_up(&fabric).await;
    let dir = fabric.dir().join("removable disk");
    let import = ["point", "import", "--from", text(&dir)];
    refused(&fabric, &import, "holds no recovery points");
    let size = copy(&fabric, &dir);
    refused(&fabric, &[&import[..], &["--vm", "other"]].concat(), "no such recovery point");
    assert_eq!(sent(&done(&fabric, &import)), 0, "the fabric has everything");

    for place in 0..2 {
        assert!(corrupt_disk_chunks(&fabric.storage_dir(place)) > 0);
    }
    assert_eq!(cli(&fabric, &["verify", "content", "--vm", VM]).code, Some(1));
    assert_eq!(done(&fabric, &import)["points"][0]["point_id"], point.point_id.as_str());
    eventually("the point is intact again", async || {
        let now = fabric.operator.point(VM, &point.point_id).await;
        if now.damage.is_empty() { Ok(()) } else { Err(now.damage) }
    })
    .await;
    fabric.assert_exports_exactly(&point).await;

    done(&fabric, &["point", "delete", "--last", &point.point_id]);
    collected(&fabric).await;
    assert!(sent(&done(&fabric, &import)) > size / 2, "its data was gone");
    collected(&fabric).await;
    let points = fabric.operator.points(VM).await;
    let [back] = &points[..] else { panic!("{points:?}") };
    assert_eq!(back.taken_unix_ms, point.taken_unix_ms);
    fabric.assert_restores_exactly(back, "beta").await;
    refused(&fabric, &["point", "delete", "--last", &back.point_id], "held by its import");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_fabric_imports_points_with_the_kit_and_continues_after_garbage_collection() {
    let copies = "[state_backups]\nevery = \"1h\"\n".to_owned();
    let mut home =
        Fabric::start(Plan { coordinator_settings: copies.clone(), ..Plan::default() }).await;
    let mut other = Fabric::start(Plan { coordinator_settings: copies, ..Plan::default() }).await;
    let (kit, own_kit) = (home.recovery_kit().await, other.recovery_kit().await);
    let point = backed_up(&home).await;
    let dir = home.dir().join("removable disk");
    let size = copy(&home, &dir);
    let import = ["point", "import", "--from", text(&dir), "--kit", text(&kit)];
    refused(&other, &import[..4], "add --kit");
    refused(&other, &[&import[..5], &[text(&own_kit)]].concat(), "fabric");

    damage(&dir);
    let broken = cli(&other, &[&import[..], &["--json"]].concat());
    assert!(broken.code == Some(1) && broken.stderr.contains("missing or damaged"), "{broken:?}");
    assert_eq!(other.operator.points("").await, [], "a part of a point is not listed");
    let first = sent(&broken.json());
    collected(&other).await;
    copy(&home, &dir);
    let rest = sent(&done(&other, &import));
    assert!(first > size / 8 && first + rest < size + size / 16, "{first} + {rest} of {size}");
    let again = done(&other, &import);
    assert!(sent(&again) == 0 && again["points"][0]["new"] == false, "{again}");

    assert!(corrupt(&other.storage_dir(0), SegmentKind::Pages, 0) > 0);
    assert!(sent(&done(&other, &import)) > 0, "the pages and the manifest are made again");
    done(&other, &["storage", "verify"]);

    // The point needs nothing of its first fabric, and survives the loss of the coordinators.
    other.lose_coordinator(0);
    assert_eq!(other.recover(&own_kit, 0).json()["points"], 1);
    other.coordinators[0].restart();
    other.coordinators[0].ready().await;
    other.settled().await;
    let imported = other.operator.points(VM).await.remove(0);
    restored(&other, copy_to(&imported, "beta", "moved")).await;
    home.assert_disks_are(&other.seen("moved").await, &point).await;
    eventually("the VM is known", async || {
        other.operator.vm("moved").await.map_err(|e| e.to_string())
    })
    .await;
    let next = other.operator.backed_up("moved", BackupKind::Full).await;
    assert!(next.stats.expect("measured").sent_bytes < size / 8, "it shares the data: {next:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_that_asked_for_data_before_garbage_collection_cannot_commit() {
    let fabric = Fabric::start(Plan::default()).await;
    let random = || uuid::Uuid::new_v4().to_string();
    let operator = &fabric.operator;
    let point_id = backed_up(&fabric).await.point_id;
    let request = rpc::ReadAccessRequest { point_id, ..Default::default() }.into();
    let access = operator.call(api::point_calls::read_access(), &request).await.expect("granted");
    let stored = access.access.0.point.expect("a point");
    let source = rpc::Point { point_id: random(), taken_unix_ms: 1, ..stored };

    let begin = api::BeginImportRequest {
        source: api::Encoded(source.clone()),
        domain: random(),
        has_keys: true,
        ..Default::default()
    };
    let begun = operator.call(api::point_calls::begin_import(), &begin).await.expect("begun");
    let rpc::ImportAccess { point_id, lease_epoch, .. } = begun.access.0;
    let source = Some(source);
    let commit = rpc::CommitImportRequest { source, point_id, lease_epoch, ..Default::default() };
    let commit = api::CommitImportRequest { commit: api::Encoded(commit) };

    let empty = operator.call(api::point_calls::commit_import(), &commit).await;
    let empty = empty.expect_err("it has no records");
    assert_eq!(empty.code(), tonic::Code::InvalidArgument, "the attempt is current: {empty}");
    collected(&fabric).await;
    let late = operator.call(api::point_calls::commit_import(), &commit).await.expect("answered");
    assert_eq!(late.outcome.0.outcome(), CommitOutcome::Superseded);
}
