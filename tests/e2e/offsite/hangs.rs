//! Copies while a NAS hangs, or the disk of the storage node that makes them.

use outrider_api as api;
use outrider_harness::sick_disk::{SickDisk, Sickness};
use outrider_tests::command::{refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

use super::targets::{backed_up, copying, listed, minio, next_point, target};

/// Waits for the copy and for the end of any failure, then reads the whole target.
async fn assert_arrives(fabric: &Fabric, name: &str, point: &api::RecoveryPoint) {
    eventually("the point is copied", async || {
        let alarms = fabric.operator.status().await.map_err(|e| e.to_string())?.alarm_list;
        let is_well = alarms.iter().all(|alarm| alarm.object != format!("target/{name}"));
        let is_there = listed(fabric, name).contains(&point.point_id);
        (is_there && is_well).then_some(()).ok_or_else(|| format!("{alarms:?}"))
    })
    .await;
    target(fabric, "verify --percent 100 --wait", &[name]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for real timeouts; .ci/full runs it"]
async fn a_hung_nas_stops_only_its_own_target_and_copies_resume() {
    let mut fabric = Fabric::start(Plan::default()).await;
    let [nas, usb] = ["nas", "usb"].map(|name| fabric.dir().join(name));
    std::fs::create_dir(&nas).expect("made");
    let mount = SickDisk::install(&mut fabric.storage[0].spec, &nas).expect("installed");
    fabric.start_storage([0]).await;
    let first = backed_up(&fabric, 8 * MIB).await;
    for (name, folder) in [("nas", &nas.join("copies")), ("usb", &usb)] {
        target(&fabric, "add --allow-local", &[name, text(folder)]);
        target(&fabric, "policy add --group nightly --to", &[name, name]);
        assert_arrives(&fabric, name, &first).await;
    }

    mount.set(Sickness::HUNG).expect("set");
    next_point(&fabric, 1).await;
    refused(&fabric, &["target", "add", "new", text(&nas.join("new"))], "a file operation hangs");
    let alarm = fabric.alarm("target-failing").await;
    assert!(alarm.object == "target/nas" && alarm.what.contains(text(&nas)), "{alarm:?}");
    let last = next_point(&fabric, 2).await;
    assert_arrives(&fabric, "usb", &last).await;
    assert_eq!(listed(&fabric, "nas"), [first.point_id]);

    mount.set(Sickness::default()).expect("set");
    assert_arrives(&fabric, "nas", &last).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for real timeouts; .ci/full runs it"]
async fn another_storage_node_continues_the_copy_of_one_that_hangs() {
    let Some(server) = minio() else { return };
    let plan = Plan { storage: 3, replicas: 3, min_durable: 2, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    let disks = [0, 1, 2].map(|place| {
        let folder = fabric.storage_dir(place);
        SickDisk::install(&mut fabric.storage[place].spec, &folder).expect("installed")
    });
    fabric.start_storage(0..3).await;
    let point = backed_up(&fabric, 32 * MIB).await;
    let key = server.credentials_file();
    target(
        &fabric,
        "add cloud --bandwidth-limit 64KiB --credentials",
        &[text(&key), &server.url()],
    );
    target(&fabric, "policy add p --group nightly --to cloud", &[]);

    let (node, job) = copying(&fabric, "").await;
    let place = fabric.storage.iter().position(|process| process.name() == node).expect("a node");
    disks[place].set(Sickness::HUNG).expect("set");
    let began = std::time::Instant::now();
    assert_ne!(copying(&fabric, &job).await.0, node);
    eprintln!("the copy moved after {:?}", began.elapsed());
    target(&fabric, "edit cloud --bandwidth-limit 1GiB", &[]);
    assert_arrives(&fabric, "cloud", &point).await;
}
