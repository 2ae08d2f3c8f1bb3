//! Wrapped keys are records of their own on every storage node.

use outrider_tests::coordinator_loss::copy_folder;
use outrider_tests::{Fabric, Plan, eventually};

use crate::coordinator::stale_state::{
    assert_points_survive_collection, files, own_keys_point, plan, shared_point,
};

async fn holds_keys(fabric: &Fabric, place: usize, count: usize) {
    eventually("the node holds all key records and a state backup", async || {
        let records = |folder| files(fabric, place, folder).len();
        let found = (records("keys"), records("state-copies"));
        if found.0 == count && found.1 > 1 { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_records_reach_new_nodes_and_nodes_that_have_none() {
    let mut fabric = Fabric::start(plan(1, 2, 2)).await;
    own_keys_point(&fabric, "payroll").await;
    for place in 0..2 {
        assert_eq!(files(&fabric, place, "keys").len(), 2, "written before the backup ran");
    }
    fabric.add_storage().await;
    holds_keys(&fabric, 2, 2).await;

    // Data folders of 0.1 have no key records.
    fabric.storage[0].kill();
    std::fs::remove_dir_all(fabric.storage_dir(0).join("keys")).expect("removed");
    fabric.start_storage([0]).await;
    holds_keys(&fabric, 0, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_records_open_what_no_state_backup_does_and_their_absence_is_an_alarm() {
    let mut fabric = Fabric::start(plan(1, 1, 1)).await;
    let early = shared_point(&fabric, "erp").await;
    let (node, aside) = (fabric.storage_dir(0), fabric.dir().join("aside"));
    for folder in ["state-copies", "keys"] {
        copy_folder(&node.join(folder), &aside.join(folder));
    }
    let late = own_keys_point(&fabric, "payroll").await;
    copy_folder(&node.join("keys"), &aside.join("all keys"));
    let put_back = |from: &str, to: &str| {
        std::fs::remove_dir_all(node.join(to)).expect("removed");
        copy_folder(&aside.join(from), &node.join(to));
    };

    // No state backup has the group's keys.
    fabric.lose_coordinator(0);
    fabric.storage[0].kill();
    put_back("state-copies", "state-copies");
    fabric.start_storage([0]).await;
    let kit = fabric.recovery_kit().await;
    fabric.assert_exports_offline(&kit, &late).await;
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.json()["points"], 2, "{recovered:?}");

    // Nor has a key record.
    fabric.lose_coordinator(0);
    fabric.storage[0].kill();
    put_back("keys", "keys");
    fabric.start_storage([0]).await;
    let kit = fabric.recovery_kit().await;
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.json()["points"], 1, "{recovered:?}");
    fabric.start_coordinator(0).await;
    let alarm = fabric.alarm("keys-missing").await;
    assert!(alarm.what.contains(&late.point_id), "{alarm:?}");

    // The operator does what the alarm says.
    fabric.storage[0].kill();
    put_back("all keys", "keys");
    fabric.start_storage([0]).await;
    fabric.assert_points_return(&[&early, &late]).await;
    let alarms = fabric.operator.status().await.expect("a status").alarm_list;
    assert!(alarms.iter().all(|alarm| alarm.code != "keys-missing"), "{alarms:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_any_state_backup_key_records_and_root_records_bring_all_points_back() {
    let mut fabric = Fabric::start(Plan { replicas: 2, ..plan(1, 3, 2) }).await;
    let points = [shared_point(&fabric, "erp").await, own_keys_point(&fabric, "payroll").await];
    let outdated = fabric.dir().join("outdated kit");
    std::fs::rename(fabric.recovery_kit().await, &outdated).expect("renamed");
    fabric.lose_coordinator(0);
    for place in 0..3 {
        for name in files(&fabric, place, "state-copies") {
            let file = fabric.storage_dir(place).join("state-copies").join(name);
            std::fs::write(file, b"corrupt").expect("written");
        }
    }
    fabric.storage[2].kill();
    let refused = fabric.recover(&outdated, 0);
    assert!(refused.code == Some(3) && refused.stdout.contains("start them"), "{refused:?}");

    fabric.start_storage([2]).await;
    let kit = fabric.recovery_kit().await;
    fabric.assert_exports_offline(&kit, &points[1]).await;
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.json()["points"], 2, "{recovered:?}");
    fabric.start_coordinator(0).await;
    fabric.settled().await;
    assert_points_survive_collection(&fabric, &[&points[0], &points[1]]).await;
    for point in &points {
        fabric.assert_stored(point, 2);
    }
}
