//! Runs the procedures for storage nodes, coordinators and targets. What a procedure counts as lost
//! is deleted first, and each ends with an exact restore and a new backup.
#![cfg(target_os = "linux")]

use std::path::Path;

use outrider_api as api;
use outrider_lab::Comparison;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::coordinator_loss::copy_folder;
use outrider_tests::fabric::MIB;
use outrider_tests::small_disk::SmallDisk;
use outrider_tests::{Fabric, Plan, eventually};

use super::reader::Reader;
use crate::offsite::targets::{assert_comes_back, backed_up, target};
use crate::retention::lifecycle::{collected, quick};

const STORAGE: &str = "operations/storage.md";
const COORDINATORS: &str = "operations/coordinators.md";
/// The VM of [`backed_up`].
const VM: &str = "ledger";

async fn assert_restores_and_backs_up(fabric: &Fabric, point: &api::RecoveryPoint, seed: u64) {
    fabric.assert_restores_exactly(point, "beta").await;
    fabric.assert_next_incremental_is_exact(VM, seed).await;
}

/// Waits until these storage nodes have all data, and no other one has a share.
async fn data_is_on(fabric: &Fabric, names: &[&str]) {
    eventually("the data has moved", async || {
        let layout = done(fabric, &["storage", "list"]);
        let nodes = layout["nodes"].as_array().expect("nodes").iter();
        let holders = Vec::from_iter(nodes.filter(|node| node["groups"] != 0));
        let is_done = layout["moving_groups"] == 0
            && holders.iter().all(|node| node["state"] == "serving")
            && holders.iter().map(|node| &node["name"]).eq(names);
        if is_done { Ok(()) } else { Err(layout.to_string()) }
    })
    .await;
}

/// Deletes the machine of a storage node, and waits until the leader misses it.
async fn lose_storage(fabric: &mut Fabric, name: &str) {
    fabric.empty_storage(fabric.storage_place(name));
    eventually("the node is offline", async || {
        let alarms = done(fabric, &["alarm", "list"]).to_string();
        if alarms.contains(&format!("storage/{name}")) { Ok(()) } else { Err(alarms) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_storage_node_is_added_and_another_one_removed() {
    let plan = Plan { storage: 3, replicas: 2, min_durable: 2, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    let point = backed_up(&fabric, 8 * MIB).await;
    let reader = Reader(Vec::new());

    fabric.add_storage().await;
    reader.follow(&fabric, STORAGE, "Add storage nodes");
    data_is_on(&fabric, &["s1", "s2", "s3", "s4"]).await;
    assert_restores_and_backs_up(&fabric, &point, 2).await;

    reader.follow(&fabric, STORAGE, "Replication factor");
    reader.follow(&fabric, STORAGE, "Remove a storage node");
    fabric.empty_storage(0);
    data_is_on(&fabric, &["s2", "s3", "s4"]).await;
    fabric.assert_stored(&point, 3);
    assert_restores_and_backs_up(&fabric, &point, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_disk_and_two_lost_storage_nodes_cost_no_backup() {
    let plan = Plan { storage: 3, replicas: 2, min_durable: 2, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    let point = backed_up(&fabric, 8 * MIB).await;
    let spare = fabric.add_storage().await;

    fabric.empty_storage(0);
    fabric.start_storage([0]).await;
    fabric.alarm("storage-empty").await;
    Reader(Vec::new()).follow_inline(&fabric, STORAGE, "outrider storage accept-empty");
    data_is_on(&fabric, &["s1", "s2", "s3"]).await;
    assert_restores_and_backs_up(&fabric, &point, 2).await;

    lose_storage(&mut fabric, "s1").await;
    Reader(vec![("s5", spare)]).follow_inline(&fabric, STORAGE, "outrider storage replace");
    data_is_on(&fabric, &["s2", "s3", "s4"]).await;
    assert_restores_and_backs_up(&fabric, &point, 3).await;

    lose_storage(&mut fabric, "s2").await;
    let reader = Reader(vec![("s1", "s2".to_owned())]);
    reader.follow_inline(&fabric, STORAGE, "outrider storage remove s1 --force");
    data_is_on(&fabric, &["s3", "s4"]).await;
    fabric.assert_stored(&point, 2);
    assert_restores_and_backs_up(&fabric, &point, 4).await;
}

/// Waits until `coordinator list` shows so many coordinators in this role.
async fn wait_for_role(fabric: &Fabric, role: &str, count: usize) {
    eventually(&format!("the role of {count} coordinators is {role}"), async || {
        let listed = cli(fabric, &["coordinator", "list"]).stdout;
        if listed.matches(role).count() == count { Ok(()) } else { Err(listed) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_returns_without_its_data_and_a_lost_one_is_removed() {
    let mut fabric = Fabric::start(Plan { coordinators: 3, ..Plan::default() }).await;
    let point = backed_up(&fabric, 8 * MIB).await;
    let reader = Reader(vec![("[ID]", "2".to_owned()), ("ID", "3".to_owned())]);

    wait_for_role(&fabric, "follower", 2).await;
    fabric.lose_coordinator(1);
    wait_for_role(&fabric, "unreachable", 1).await;
    fabric.start_coordinator(1).await;
    wait_for_role(&fabric, "follower", 2).await;
    reader.follow_inline(&fabric, COORDINATORS, "outrider coordinator transfer-leader");

    fabric.lose_coordinator(2);
    reader.follow_inline(&fabric, COORDINATORS, "outrider coordinator remove");
    fabric.settled().await;
    assert_restores_and_backs_up(&fabric, &point, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_moves_with_its_copies_and_policies() {
    let fabric = Fabric::start(quick("1s")).await;
    let point = backed_up(&fabric, 4 * MIB).await;
    let [old, new] = ["old-nas", "new-nas"].map(|name| fabric.dir().join(name));
    target(&fabric, "add nas", &[text(&old)]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);

    std::fs::create_dir(&new).expect("made");
    refused(&fabric, &["target", "edit", "nas", "--address", text(&new)], text(&new));
    copy_folder(&old, &new);

    // A copy that is made during the transfer is missing at the new place.
    let meanwhile = fabric.assert_next_incremental_is_exact(VM, 2).await;
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    refused(&fabric, &["target", "edit", "nas", "--address", text(&new)], &meanwhile.point_id);
    copy_folder(&old, &new);
    std::fs::remove_dir_all(&old).expect("removed");
    let reader = Reader(vec![("/mnt/new-nas", text(&new).to_owned())]);
    reader.follow(&fabric, "guides/offsite.md", "A target that has moved");

    let next = fabric.assert_next_incremental_is_exact(VM, 3).await;
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    assert!(target(&fabric, "points nas", &[]).to_string().contains(&next.point_id));

    done(&fabric, &["point", "delete", &point.point_id]);
    collected(&fabric).await;
    assert_comes_back(&fabric, "nas", &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_that_has_not_arrived_at_a_moved_target_shows_without_a_command() {
    let fabric = Fabric::start(quick("1s")).await;
    let point = backed_up(&fabric, 4 * MIB).await;
    let [old, new] = ["old-nas", "new-nas"].map(|name| fabric.dir().join(name));
    target(&fabric, "add nas", &[text(&old)]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    target(&fabric, "maintain nas --wait --timeout 2m", &[]);
    done(&fabric, &["point", "delete", &point.point_id, "--last"]);
    collected(&fabric).await;

    copy_folder(&old, &new);
    let entries = std::fs::read_dir(&new).expect("a folder").flatten();
    let packs = entries.map(|entry| entry.path().join("packs")).find(|packs| packs.is_dir());
    std::fs::remove_dir_all(packs.expect("a repository")).expect("removed");
    target(&fabric, "edit nas --address", &[text(&new)]);
    fabric.alarm("copy-damaged").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_is_mounted_read_only_exports_its_points_with_the_kit() {
    if !SmallDisk::is_supported() {
        return;
    }
    let mut fabric = Fabric::start(Plan { min_free: "16 MiB", ..Plan::default() }).await;
    let mut disk = fabric.move_to_small_disk(0, 256 * MIB).await;
    backed_up(&fabric, 4 * MIB).await;
    let point = fabric.assert_next_incremental_is_exact(VM, 2).await;
    let kit = fabric.recovery_kit().await;
    fabric.lose_coordinator(0);
    fabric.storage[0].kill();
    disk.protect();

    let (data, to) = (fabric.storage_dir(0), fabric.dir().join("exported"));
    let source = ["--offline", "--kit", text(&kit), "--storage-dir", text(&data)];
    let answer = done(&fabric, &[&["export", "--vm", VM, "--to", text(&to)], &source[..]].concat());
    let file = Path::new(answer["files"][0].as_str().expect("a file"));
    let checkpoint = point.checkpoint_id.parse().expect("a GUID");
    let compared = fabric.lab.compare_disk(file, checkpoint, 0).await.expect("compared");
    assert_eq!(compared, Comparison::Identical);
}
