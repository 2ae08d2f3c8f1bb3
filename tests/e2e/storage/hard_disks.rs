//! Storage nodes on hard disks: read-ahead, defragmentation, and the index on another disk.

use outrider_api::BackupKind;
use outrider_format::segment::SegmentKind;
use outrider_lab::GuestWrite;
use outrider_tests::command::done;
use outrider_tests::corruption::{corrupt_data, segments};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan};

const VM: &str = "archive";

/// The lengths of a node's data segments.
fn data_segments(fabric: &Fabric, place: usize) -> Vec<u64> {
    let all = segments(&fabric.storage_dir(place)).into_iter();
    let data = all.filter(|(_, header)| header.kind == SegmentKind::Data);
    data.map(|(path, _)| path.metadata().expect("a file").len()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn points_restore_after_defragmentation_with_a_moved_index_and_a_corrupt_replica() {
    let storage_node_settings = "disk_type = \"hdd\"\n".to_owned();
    let plan =
        Plan { storage: 2, replicas: 2, min_durable: 2, storage_node_settings, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let mut points = vec![fabric.operator.backed_up(VM, BackupKind::Full).await];
    // What stays of each backup lies between long stretches that the next one replaces.
    for day in 1..=12 {
        for (at, bytes) in [(0, 3 * MIB), (day * 2 * MIB + 2 * MIB, MIB)] {
            let write = GuestWrite::at(VM, 0, at, bytes, at + day + 100);
            fabric.lab.guest_write(write).await.expect("written");
        }
        points.push(fabric.operator.backed_up(VM, BackupKind::Incremental).await);
    }
    let before = data_segments(&fabric, 0);
    done(&fabric, &["storage", "gc", "run", "--wait"]);
    assert_ne!(data_segments(&fabric, 0), before, "records move although none is garbage");

    let index = fabric.dir().join("fast");
    let config = std::fs::read_to_string(fabric.dir().join("storage-s1.toml")).expect("its file");
    fabric.storage[0].restart_with(&format!("index_dir = {index:?}\n{config}"));
    fabric.storage[0].ready().await;
    fabric.settled().await;
    assert!(index.join("chunk-index").is_dir() && !fabric.storage_dir(0).join("index").exists());
    assert!(corrupt_data(&fabric.storage_dir(1)) > 0);
    fabric.assert_exports_exactly(&points[5]).await;
    fabric.assert_restores_exactly(&points[12], "beta").await;
}
