//! Bit rot on the disks of storage nodes is found without any reads by clients, and repaired from
//! other nodes. Data that no node has any more is reported, and the next backup stores it again.

use std::process::Command;

use outrider_api::{BackupKind, RecoveryPoint};
use outrider_format::segment::SegmentKind;
use outrider_tests::corruption::{corrupt, corrupt_data, corrupt_disk_chunks, intact_records};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

const VM: &str = "archive";

fn two(settings: &str) -> Plan {
    Plan {
        storage: 2,
        replicas: 2,
        min_durable: 2,
        storage_node_settings: settings.to_owned(),
        ..Plan::default()
    }
}

async fn damaged(fabric: &Fabric, point: &RecoveryPoint) {
    eventually("the recovery point is shown as damaged", async || {
        let now = fabric.operator.point(VM, &point.point_id).await;
        if now.damage.is_empty() { Err(format!("{now:?}")) } else { Ok(()) }
    })
    .await;
}

async fn whole(fabric: &Fabric, point: &RecoveryPoint) {
    eventually("the recovery point is intact again", async || {
        let now = fabric.operator.point(VM, &point.point_id).await;
        if now.damage.is_empty() { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_on_one_node_is_found_and_repaired_without_client_reads() {
    let mut fabric = Fabric::start(two("scrub_interval = \"2s\"\n")).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let (one, other) = (fabric.storage_dir(0), fabric.storage_dir(1));
    let expected = intact_records(&other);
    assert!(!expected.is_empty());

    let ruined = corrupt_data(&one) + corrupt(&one, SegmentKind::Pages, 0);
    assert!(ruined > 0, "the node kept replicas");
    eventually("the node has good replicas again", async || {
        let missing = expected.difference(&intact_records(&one)).count();
        if missing == 0 { Ok(()) } else { Err(format!("{missing} of {} are bad", expected.len())) }
    })
    .await;
    let status = fabric.operator.status().await.expect("a status");
    assert!(status.alarm_list.iter().all(|a| a.code != "point-damaged"), "{status:?}");

    // The node must now serve from its own copies alone.
    fabric.storage[1].kill();
    fabric.assert_restores_exactly(&full, "beta").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_corrupt_on_all_nodes_is_reported_and_the_next_backup_stores_it_again() {
    let fabric = Fabric::start(two("")).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let verify = fabric.operator.cli(&["storage", "verify", "--json"]);
    assert_eq!((verify.code, verify.json()["ok"].as_bool()), (Some(0), Some(true)), "{verify:?}");

    for place in 0..2 {
        assert!(corrupt_disk_chunks(&fabric.storage_dir(place)) > 0);
    }
    let verify = fabric.operator.cli(&["storage", "verify", "--point", &full.point_id, "--json"]);
    assert_eq!(verify.code, Some(1), "{verify:?}");
    assert_eq!(verify.json()["damaged_points"][0]["point_id"], full.point_id.as_str());
    let point = fabric.operator.point(VM, &full.point_id).await;
    assert!(!point.damage.is_empty() && point.remedy.contains("outrider backup run"), "{point:?}");
    let list = fabric.operator.cli(&["point", "list"]).stdout;
    assert!(list.contains("DAMAGED"), "{list}");
    let vm = fabric.operator.vm(VM).await.expect("known");
    assert_eq!(vm.last_point_unix_ms, 0, "a damaged point is not the last point: {vm:?}");
    let status = fabric.operator.status().await.expect("a status");
    assert!(status.alarm_list.iter().any(|a| a.code == "point-damaged"), "{status:?}");

    // The VM's disk has not changed, so only the lost data causes reads.
    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    assert_eq!(next.kind, "incremental", "{next:?}");
    for point in [&full, &next] {
        whole(&fabric, point).await;
        fabric.assert_restores_exactly(point, "beta").await;
    }
    let verify = fabric.operator.cli(&["storage", "verify", "--json"]);
    assert_eq!(verify.code, Some(0), "{verify:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_point_is_not_called_damaged_while_its_good_replica_is_offline() {
    let mut fabric = Fabric::start(two("")).await;
    fabric.vm(VM, "alpha", 8 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.storage[1].kill();
    assert!(corrupt_disk_chunks(&fabric.storage_dir(0)) > 0);

    let to = fabric.dir().join("exported").display().to_string();
    let export = ["export", "--point", &full.point_id, "--to", &to, "--storage-timeout", "1s"];
    let exported = fabric.operator.cli(&export);
    assert!(exported.code == Some(1) && exported.stderr.contains("waiting: "), "{exported:?}");

    let verified = fabric.operator.cli(&["storage", "verify"]);
    assert!(verified.code == Some(1) && !verified.stdout.contains("is damaged"), "{verified:?}");
    fabric.alarm("point-unreadable").await;
    let list = fabric.operator.cli(&["point", "list"]).stdout;
    assert!(list.contains("UNREADABLE") && !list.contains("DAMAGED"), "{list}");

    fabric.start_storage([1]).await;
    whole(&fabric, &full).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_that_rotted_everywhere_are_made_anew_by_an_incremental_backup() {
    let fabric = Fabric::start(two("")).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    for place in 0..2 {
        assert!(corrupt(&fabric.storage_dir(place), SegmentKind::Pages, 0) > 0);
    }
    assert_eq!(fabric.operator.cli(&["storage", "verify"]).code, Some(1));
    // The manifest is lost as well and cannot be recovered. This point stays damaged, and the next
    // one is complete.
    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    whole(&fabric, &next).await;
    fabric.assert_restores_exactly(&next, "beta").await;
}

/// The bad bytes have not been read before. The check itself compares the stored data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consistency_check_finds_undetected_corruption() {
    heals_unnoticed_rot(BackupKind::ConsistencyCheck).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_backup_does_not_build_on_unnoticed_corruption() {
    heals_unnoticed_rot(BackupKind::Full).await;
}

async fn heals_unnoticed_rot(kind: BackupKind) {
    let fabric = Fabric::start(two("")).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    for place in 0..2 {
        assert!(corrupt_disk_chunks(&fabric.storage_dir(place)) > 0);
    }
    let check = fabric.operator.backed_up(VM, kind).await;
    for point in [&check, &full] {
        whole(&fabric, point).await;
        fabric.assert_restores_exactly(point, "beta").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_an_export_finds_lost_is_shown_for_the_recovery_point() {
    let fabric = Fabric::start(two("")).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    for place in 0..2 {
        assert!(corrupt_disk_chunks(&fabric.storage_dir(place)) > 0);
    }
    let to = fabric.dir().join("exported").display().to_string();
    let export = ["export", "--point", &full.point_id, "--to", &to];
    assert_eq!(fabric.operator.cli(&export).code, Some(1));
    damaged(&fabric, &full).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incremental_backup_reveals_undetected_corruption_and_a_full_one_repairs_it() {
    let fabric = Fabric::start(two("")).await;
    fabric.vm(VM, "alpha", 8 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    for place in 0..2 {
        assert!(corrupt_disk_chunks(&fabric.storage_dir(place)) > 0);
    }
    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    damaged(&fabric, &next).await;
    let job = fabric.operator.cli(&["job", "show", &next.job_id]).stdout;
    assert!(job.contains("data DAMAGED") && !job.contains("data safe"), "{job}");
    let waited = fabric.operator.cli(&["job", "watch", &next.job_id]);
    assert!(waited.code == Some(1) && waited.stdout.contains("DAMAGED"), "{waited:?}");
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    whole(&fabric, &next).await;
    fabric.assert_restores_exactly(&next, "beta").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn points_that_all_nodes_have_forgotten_together_are_shown_as_damaged() {
    let mut fabric = Fabric::start(two("")).await;
    fabric.vm(VM, "alpha", 8 * MIB).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    while_stopped(&mut fabric, |dir| {
        let copy = Command::new("cp").arg("-a").arg(dir).arg(dir.with_extension("old")).status();
        assert!(copy.expect("cp runs").success());
    })
    .await;
    let lost = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    while_stopped(&mut fabric, |dir| {
        std::fs::remove_dir_all(dir).expect("removed");
        std::fs::rename(dir.with_extension("old"), dir).expect("renamed");
    })
    .await;
    damaged(&fabric, &lost).await;
    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    for point in [&first, &next] {
        whole(&fabric, point).await;
    }
    fabric.assert_restores_exactly(&next, "beta").await;
    let status = fabric.operator.cli(&["status"]).stdout;
    assert!(status.contains("3, 1 damaged"), "{status}");
}

/// Stops both storage nodes, changes their data folders, and starts them again.
async fn while_stopped(fabric: &mut Fabric, change: impl Fn(&std::path::Path)) {
    for place in 0..2 {
        fabric.storage[place].kill();
        change(&fabric.storage_dir(place));
    }
    for node in &mut fabric.storage {
        node.restart();
        node.ready().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_files_of_a_stopped_node_are_checked_without_a_fabric() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 64 * MIB).await;
    let full = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let dir = fabric.storage_dir(0);
    let fsck = |more: &[&str]| {
        let args = [&["storage", "fsck", dir.to_str().expect("text"), "--json"], more].concat();
        outrider_tests::operator::run(&args, &[])
    };
    let refused = fsck(&[]);
    assert_eq!(refused.code, Some(3), "the node runs: {refused:?}");
    fabric.storage[0].kill();
    let found = fsck(&[]);
    assert_eq!(found.code, Some(0), "{found:?}");
    let records = found.json()["records"].as_u64();

    let aside = dir.join("aside");
    for (path, _) in outrider_tests::corruption::segments(&dir) {
        std::fs::rename(&path, &aside).expect("moved away");
        let found = fsck(&[]);
        assert!(
            found.code == Some(1) && found.stdout.contains("is missing"),
            "{path:?}: {found:?}"
        );
        std::fs::rename(&aside, &path).expect("moved back");
    }

    // A directory is rewritten, the bytes of an interrupted write are removed, and all records
    // stay.
    let segments = outrider_tests::corruption::segments(&dir);
    let sealed = segments.iter().find(|(path, _)| path.extension().is_some_and(|e| e == "seg"));
    let (sealed, _) = sealed.expect("16 MiB are in a sealed segment");
    let open = segments.iter().find(|(path, _)| path.extension().is_some_and(|e| e == "open"));
    let (open, _) = open.expect("one grows");
    let change = |path: &std::path::Path, change: fn(&mut Vec<u8>)| {
        let mut bytes = std::fs::read(path).expect("read");
        change(&mut bytes);
        std::fs::write(path, bytes).expect("written");
    };
    change(sealed, |bytes| *bytes.last_mut().expect("not empty") ^= 1);
    change(open, |bytes| bytes.extend_from_slice(b"OSR1 and no more"));
    let repaired = fsck(&["--repair"]);
    assert_eq!((repaired.code, repaired.json()["records"].as_u64()), (Some(0), records));
    let again = fsck(&[]).json();
    let states = again["segments"].as_array().expect("a list");
    assert!(states.iter().all(|segment| segment["state"] == "whole"), "{again}");
    fabric.storage[0].restart();
    fabric.storage[0].ready().await;
    fabric.assert_restores_exactly(&full, "beta").await;

    fabric.storage[0].kill();
    assert!(corrupt_data(&dir) > 0);
    let found = fsck(&["--repair"]);
    assert_eq!((found.code, found.json()["ok"].as_bool()), (Some(1), Some(false)), "{found:?}");
}
