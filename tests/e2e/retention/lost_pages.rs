//! Removal and garbage collection continue while a recovery point has lost its pages.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_format::segment::SegmentKind;
use outrider_lab::GuestWrite;
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::process::Process;
use outrider_tests::{Fabric, Plan, corruption, eventually};

use crate::retention::lifecycle::{collected, quick};

/// Backs up a new VM that shares no data with others.
async fn point_of(fabric: &Fabric, vm: &str, seed: u64) -> api::RecoveryPoint {
    fabric.vm(vm, "alpha", 16 * MIB).await;
    fabric.lab.guest_write(GuestWrite::at(vm, 0, 0, 8 * MIB, seed)).await.expect("written");
    fabric.operator.backed_up(vm, BackupKind::Full).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_point_holds_up_nothing_and_keeps_its_data_until_it_is_deleted() {
    let plan = Plan { storage: 3, replicas: 2, min_durable: 2, ..quick("1s") };
    let mut fabric = Fabric::start(plan).await;
    let folders: Vec<_> = (0..3).map(|place| fabric.storage_dir(place)).collect();
    let on_disks = || folders.iter().flat_map(|folder| corruption::intact_records(folder));
    let on_disks = || on_disks().collect::<std::collections::BTreeSet<_>>();
    let damaged = point_of(&fabric, "damaged", 2).await;
    for (node, folder) in fabric.storage.iter_mut().zip(&folders) {
        node.kill();
        corruption::corrupt(folder, SegmentKind::Pages, 0);
    }
    let below = on_disks();
    fabric.storage.iter_mut().for_each(Process::restart);
    eventually("the damage is known", async || {
        let point = fabric.operator.point("damaged", &damaged.point_id).await;
        if point.damage.is_empty() { Err(format!("{point:?}")) } else { Ok(()) }
    })
    .await;

    let other = point_of(&fabric, "other", 3).await;
    done(&fabric, &["point", "delete", &other.point_id, "--last"]);
    let end = collected(&fabric).await;
    let left = on_disks();
    assert!(left.is_superset(&below), "all that may lie below the lost pages stays");
    assert!(left.len() < below.len() + 8, "the 32 chunks of the other point are gone: {end}");
    assert!(end["reason"].to_string().contains("damaged"), "{end}");

    done(&fabric, &["point", "delete", &damaged.point_id, "--last"]);
    let end = collected(&fabric).await;
    assert!(on_disks().len() < 8 && end["reason"] == "", "{end}");
}
