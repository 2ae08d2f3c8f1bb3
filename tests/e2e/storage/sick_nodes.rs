//! Promise 15 with real processes: a storage node that stays sick stops no work, and is named.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_harness::sick_disk::{SickDisk, Sickness};
use outrider_tests::command::done;
use outrider_tests::corruption;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

const VM: &str = "ledger";

async fn storage_alarms(fabric: &Fabric, count: usize) -> Vec<api::Alarm> {
    eventually(&format!("storage has {count} alarms"), async || {
        let mut alarms = fabric.operator.status().await.map_err(|e| e.to_string())?.alarm_list;
        alarms.retain(|alarm| alarm.code.starts_with("storage-"));
        if alarms.len() == count { Ok(alarms) } else { Err(format!("{alarms:?}")) }
    })
    .await
}

async fn outlasts(sickness: Sickness, cause: &str) {
    let plan = Plan { storage: 3, replicas: 3, min_durable: 2, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    let folder = fabric.storage_dir(1);
    let disk = SickDisk::install(&mut fabric.storage[1].spec, &folder).unwrap();
    fabric.storage[1].stop().await;
    fabric.storage[1].restart();
    fabric.storage[1].ready().await;
    fabric.settled().await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let earlier = fabric.operator.backed_up(VM, BackupKind::Full).await;

    disk.set(sickness).unwrap();
    fabric.write(VM, 24 * MIB, 7).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.assert_exports_exactly(&earlier).await;
    fabric.assert_restores_exactly(&point, "beta").await;
    done(&fabric, &["point", "hold", &point.point_id]);
    let alarm = storage_alarms(&fabric, 1).await.remove(0);
    assert_eq!((&*alarm.code, &*alarm.object), ("storage-unhealthy", "storage/s2"), "{alarm:?}");
    assert!(alarm.what.contains(cause), "{alarm:?}");

    disk.set(Sickness::default()).unwrap();
    storage_alarms(&fabric, 0).await;
    let all = corruption::ids(&fabric.storage_dir(0));
    eventually("s2 has caught up", async || {
        match all.difference(&corruption::ids(&folder)).count() {
            0 => Ok(()),
            missing => Err(format!("{missing} records are missing")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn work_goes_on_beside_a_hung_disk() {
    outlasts(Sickness::HUNG, "hangs").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for real timeouts: .ci/full sickness"]
async fn work_goes_on_beside_a_slow_disk() {
    outlasts(Sickness { flush: 5 * Sickness::SLOW.flush, ..Sickness::SLOW }, "is slow").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for real timeouts: .ci/full sickness"]
async fn work_goes_on_beside_a_node_whose_udp_packets_are_lost() {
    outlasts(Sickness::NO_UDP, "does not carry UDP").await;
}
