//! Repairs, drains and layout commands never cost the last copy of a record, and one copy is enough
//! to restore. The oracle reads the segment files.

use std::path::Path;
use std::time::Duration;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{Comparison, GuestWrite};
use outrider_proto::role::Role;
use outrider_tests::binary::{Program, libfaketime};
use outrider_tests::command::{cli, done, refused};
use outrider_tests::fabric::MIB;
use outrider_tests::process::Process;
use outrider_tests::{Fabric, Plan, corruption, eventually};
use serde_json::Value;

use crate::storage::layout::{VM, restart_with};

fn plan(storage: usize, replicas: usize, min_durable: usize) -> Plan {
    Plan { storage, replicas, min_durable, hosts: vec!["alpha".to_owned()], ..Plan::default() }
}

/// Starts a fabric with a VM whose points have records in every placement group.
async fn start(plan: Plan) -> Fabric {
    let fabric = Fabric::start(plan).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    done(
        &fabric,
        &["group", "create", "all", "--vm", VM, "--every", "0s", "--chunk-size", "64 KiB"],
    );
    fabric
}

async fn layout(fabric: &Fabric, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
    eventually(what, async || {
        let now = done(fabric, &["storage", "list"]);
        if is_so(&now) { Ok(now) } else { Err(now.to_string()) }
    })
    .await
}

fn node<'a>(layout: &'a Value, name: &str) -> &'a Value {
    let nodes = layout["nodes"].as_array().expect("a list");
    nodes.iter().find(|node| node["name"] == name).unwrap_or(&Value::Null)
}

/// Waits until nothing moves, and all replicas run and are complete.
async fn settled(fabric: &Fabric) {
    layout(fabric, "the layout has settled", |now| {
        let serves = |node: &Value| {
            node["standing"] != "away" && (node["groups"] == 0 || node["state"] == "serving")
        };
        ["moving_groups", "unconfirmed_groups", "lost_groups"].iter().all(|key| now[key] == 0)
            && now["nodes"].as_array().expect("a list").iter().all(serves)
    })
    .await;
}

async fn restart(fabric: &mut Fabric, name: &str) {
    let place = fabric.storage_place(name);
    fabric.storage[place].restart();
    fabric.storage[place].ready().await;
}

async fn kill(fabric: &mut Fabric, name: &str) {
    let place = fabric.storage_place(name);
    fabric.storage[place].kill();
    layout(fabric, "the node is detached", |now| node(now, name)["state"] == "offline").await;
}

/// The replicas of the first placement group.
fn replicas(fabric: &Fabric) -> Vec<String> {
    serde_json::from_value(done(fabric, &["storage", "list"])["groups"][0]["nodes"].clone())
        .expect("names")
}

fn copies(fabric: &Fabric, point: &api::RecoveryPoint) -> Value {
    done(fabric, &["point", "show", &point.point_id])["point"]["copies"].clone()
}

async fn exports_offline(fabric: &Fabric, kit: &Path, point: &api::RecoveryPoint) {
    let to = fabric.dir().join("offline");
    let (kit, to) = (kit.to_str().expect("UTF-8"), to.to_str().expect("UTF-8"));
    let export = ["export", "--offline", "--kit", kit, "--point", &point.point_id, "--to", to];
    let exported = done(fabric, &export);
    let file = Path::new(exported["files"][0].as_str().expect("a file"));
    let checkpoint = point.checkpoint_id.parse().expect("a GUID");
    let compared = fabric.lab.compare_disk(file, checkpoint, 0).await.expect("compared");
    assert_eq!(compared, Comparison::Identical);
}

/// Waits until the moves away from a node wait for it, with an alarm.
async fn moves_wait_for(fabric: &Fabric, name: &str) {
    let waits = format!("before {name} is back");
    layout(fabric, "the moves wait", |now| {
        now["waits"].to_string().contains(&waits) && node(now, name)["groups"] == 0
    })
    .await;
    eventually("the alarm is active", async || {
        let status = cli(fabric, &["status", "--json"]).stdout;
        if status.contains("copies-missing") { Ok(()) } else { Err(status) }
    })
    .await;
}

/// Lets the node with the last replicas return, and checks that the fabric heals.
async fn heals_with(fabric: &mut Fabric, name: &str, point: &api::RecoveryPoint) {
    restart(fabric, name).await;
    settled(fabric).await;
    done(fabric, &["storage", "gc", "run", "--wait"]);
    fabric.assert_stored(point, fabric.plan.replicas);
    fabric.assert_exports_exactly(point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_does_not_take_an_emptied_node_for_a_copy_even_after_its_restart() {
    let mut fabric =
        start(Plan { storage_settings: "repair_delay = \"4s\"", ..plan(4, 2, 2) }).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let [off, emptied] = &replicas(&fabric)[..] else { panic!("two replicas") };
    kill(&mut fabric, off).await;
    fabric.empty_storage(fabric.storage_place(emptied));
    restart(&mut fabric, emptied).await;
    fabric.accept_empty_storage(emptied).await;
    moves_wait_for(&fabric, off).await;
    restart(&mut fabric, emptied).await;
    moves_wait_for(&fabric, off).await;
    refused(&fabric, &["storage", "remove", off, "--force"], "may hold the last replicas");
    assert_eq!(copies(&fabric, &point)["reachable"], 0);
    heals_with(&mut fabric, off, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_three_replicas_a_node_that_missed_the_backup_and_an_emptied_one_are_not_a_quorum() {
    let mut fabric = start(plan(5, 3, 2)).await;
    let [off, emptied, late] = &replicas(&fabric)[..] else { panic!("three replicas") };
    kill(&mut fabric, late).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    kill(&mut fabric, off).await;
    fabric.empty_storage(fabric.storage_place(emptied));
    restart(&mut fabric, emptied).await;
    fabric.accept_empty_storage(emptied).await;
    restart(&mut fabric, late).await;
    done(&fabric, &["storage", "drain", off]);
    moves_wait_for(&fabric, off).await;
    refused(&fabric, &["storage", "remove", off], "keeps copies");
    heals_with(&mut fabric, off, &point).await;
    done(&fabric, &["storage", "remove", off]);
    let others: Vec<&str> = fabric.storage.iter().map(Process::name).filter(|n| n != off).collect();
    assert_eq!(fabric.on_disks_of(&point, &others).fewest_copies, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_does_not_take_a_disk_that_was_set_back_for_a_copy() {
    let mut fabric = start(plan(3, 2, 2)).await;
    let [off, reset] = &replicas(&fabric)[..] else { panic!("two replicas") };
    // Without any data, the disk would be noticed as empty.
    fabric.vm("earlier", "alpha", 2 * MIB).await;
    fabric.operator.backed_up("earlier", BackupKind::Full).await;
    fabric.lab.guest_write(GuestWrite::at(VM, 0, 0, 8 * MIB, 77)).await.expect("written");
    fabric.snapshot_storage(fabric.storage_place(reset));
    restart(&mut fabric, reset).await;
    settled(&fabric).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    kill(&mut fabric, off).await;
    fabric.roll_back_storage(fabric.storage_place(reset));
    restart(&mut fabric, reset).await;
    done(&fabric, &["storage", "drain", off]);
    moves_wait_for(&fabric, off).await;
    heals_with(&mut fabric, off, &point).await;
}

/// Drains `s1` into `s2`, then resets both disks to their state before the drain. `s1` stays
/// stopped, because `s2` would repair itself from it.
async fn drain_s1_and_reset_both(fabric: &mut Fabric, point: &api::RecoveryPoint) {
    for (place, name) in ["s1", "s2"].into_iter().enumerate() {
        fabric.snapshot_storage(place);
        restart(fabric, name).await;
    }
    done(fabric, &["storage", "drain", "s1", "--wait"]);
    assert_eq!(fabric.on_disks_of(point, &["s2"]).missing, 0, "the drain has copied everything");
    layout(fabric, "s1 has left the layout", |now| node(now, "s1")["state"] == "ready").await;
    kill(fabric, "s1").await;
    fabric.roll_back_storage(0);
    fabric.roll_back_storage(1);
    restart(fabric, "s2").await;
    layout(fabric, "s2 reports what it lacks", |now| now["lost_groups"] != 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_is_not_removed_while_it_has_the_only_copy() {
    let mut fabric = start(plan(2, 1, 1)).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    drain_s1_and_reset_both(&mut fabric, &point).await;
    refused(&fabric, &["storage", "remove", "s1"], "outrider storage drain s1 --cancel");
    refused(&fabric, &["storage", "remove", "s1", "--force"], "may hold the last replicas");
    done(&fabric, &["storage", "drain", "s1", "--cancel"]);
    heals_with(&mut fabric, "s1", &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_stayed_on_a_drained_node_is_repaired_from_there() {
    let mut fabric = start(plan(2, 1, 1)).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    drain_s1_and_reset_both(&mut fabric, &point).await;

    restart(&mut fabric, "s1").await;
    settled(&fabric).await;
    done(&fabric, &["storage", "verify"]);
    assert_eq!(fabric.on_disks_of(&point, &["s2"]).missing, 0);
    assert_eq!(fabric.operator.point(VM, &point.point_id).await.damage, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_surplus_copy_is_removed_only_after_the_replicas_have_read_theirs() {
    let mut fabric = start(plan(2, 2, 2)).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    settled(&fabric).await;
    // The index of s2 still lists these records.
    assert!(corruption::corrupt_data(&fabric.storage_dir(1)) > 100);
    done(&fabric, &["storage", "layout", "apply", "--replicas", "1", "--wait"]);
    done(&fabric, &["storage", "gc", "run", "--wait"]);
    fabric.assert_stored(&point, 1);
    fabric.assert_exports_exactly(&point).await;
    settled(&fabric).await;
    eventually("the surplus replicas are gone once s2 is repaired", async || {
        done(&fabric, &["storage", "gc", "run", "--wait"]);
        let found = fabric.on_disks_of(&point, &["s1"]);
        if found.missing > 0 { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    fabric.assert_stored(&point, 1);
    restart(&mut fabric, "s2").await;
    fabric.assert_exports_exactly(&point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn layout_commands_leave_a_locked_point_its_replicas_and_a_lost_machine_can_be_removed() {
    let coordinator_settings = "retention = { second_approver = true }".to_owned();
    let mut fabric = start(Plan { coordinator_settings, ..plan(3, 3, 2) }).await;
    let second = fabric.dir().join("second");
    let issued = fabric.ca.issue(Role::Operator, "second", Duration::from_secs(3600));
    issued.expect("issued").save(&second).expect("saved");
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    done(&fabric, &["point", "lock", &point.point_id, "--until", "90days"]);
    refused(&fabric, &["storage", "layout", "apply", "--replicas", "2"], "at least 3 replicas");
    refused(&fabric, &["storage", "remove", "s1", "--force", "--lose-data"], "s1 is running");
    eventually("all replicas have the point", async || {
        let found = fabric.on_disk(&point);
        if found.fewest_copies == 3 { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;

    kill(&mut fabric, "s3").await;
    refused(&fabric, &["storage", "layout", "apply", "--replicas", "1"], "at least 2 replicas");
    let shrink = ["storage", "layout", "apply", "--replicas", "2"];
    for command in [&shrink[..], &["storage", "remove", "s3", "--force"]] {
        refused(&fabric, command, "a second operator approves it");
        let agreed = tokio::task::block_in_place(|| fabric.operator.cli_as(&second, command));
        assert_eq!(agreed.code, Some(0), "{agreed:?}");
    }
    layout(&fabric, "s3 is gone", |now| node(now, "s3").is_null()).await;
    done(&fabric, &["storage", "gc", "run", "--wait"]);
    assert_eq!(fabric.on_disks_of(&point, &["s1", "s2"]).fewest_copies, 2);
    fabric.assert_exports_exactly(&point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_copy_restores_a_point_that_is_newer_than_the_state_backup() {
    let mut fabric = start(plan(3, 3, 2)).await;
    let kit = fabric.recovery_kit().await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    eventually("all replicas are reachable", async || {
        let found = copies(&fabric, &point);
        if found["reachable"] == 3 { Ok(()) } else { Err(found.to_string()) }
    })
    .await;
    fabric.assert_stored(&point, 3);
    fabric.lose_coordinator(0);
    fabric.empty_storage(0);
    fabric.empty_storage(1);

    exports_offline(&fabric, &kit, &point).await;
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.coordinators[0].restart();
    eventually("the host and the last storage node are back", async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        let online = status.storage.iter().any(|s| s.online);
        if status.hosts_up == 1 && online { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    fabric.assert_restores_exactly(&point, "alpha").await;
    let shown = cli(&fabric, &["point", "show", &point.point_id]).stdout;
    assert!(shown.contains("1 of 3 reachable now; no answer from s1, s2"), "{shown}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_machine_with_the_only_copy_can_be_given_up_and_the_damage_is_shown() {
    let mut fabric = start(plan(3, 1, 1)).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    done(&fabric, &["point", "lock", &point.point_id, "--until", "90days"]);
    kill(&mut fabric, "s3").await;
    refused(&fabric, &["storage", "remove", "s3", "--force"], "--lose-data");
    done(&fabric, &["storage", "remove", "s3", "--force", "--lose-data"]);
    layout(&fabric, "s3 is gone", |now| node(now, "s3").is_null()).await;
    assert!(fabric.on_disks_of(&point, &["s1", "s2"]).missing > 0);
    eventually("the point is shown as damaged", async || {
        let now = fabric.operator.point(VM, &point.point_id).await;
        if now.damage.is_empty() { Err(format!("{now:?}")) } else { Ok(()) }
    })
    .await;
    assert_eq!(copies(&fabric, &point)["reachable"], 0);
    refused(&fabric, &["storage", "drain", "s2", "--wait"], "none of the remaining storage nodes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_is_emptied_under_a_running_node_does_not_count() {
    let mut fabric = start(plan(3, 2, 2)).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    settled(&fabric).await;
    let [off, emptied] = &replicas(&fabric)[..] else { panic!("two replicas") };
    let segments = fabric.storage_dir(fabric.storage_place(emptied)).join("segments");
    std::fs::rename(&segments, segments.with_extension("gone")).expect("moved");
    assert_eq!(copies(&fabric, &point)["reachable"], 1);
    layout(&fabric, "the node reports it", |now| node(now, emptied)["state"] == "empty").await;
    kill(&mut fabric, off).await;
    refused(&fabric, &["storage", "remove", off, "--force"], "may hold the last replicas");
    fabric.accept_empty_storage(emptied).await;
    heals_with(&mut fabric, off, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_disk_that_has_caught_up_is_enough_without_coordinators() {
    let mut fabric = start(plan(2, 2, 2)).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.empty_storage(1);
    restart(&mut fabric, "s2").await;
    fabric.accept_empty_storage("s2").await;
    let kit = fabric.recovery_kit().await;
    eventually("s2 has the point and a state backup", async || {
        // A part and the head.
        let backed_up =
            crate::coordinator::stale_state::files(&fabric, 1, "state-copies").len() >= 2;
        let found = fabric.on_disk(&point);
        if found.fewest_copies == 2 && backed_up {
            Ok(())
        } else {
            Err(format!("{found:?}, state backup: {backed_up}"))
        }
    })
    .await;
    settled(&fabric).await;
    fabric.lose_coordinator(0);
    fabric.empty_storage(0);
    exports_offline(&fabric, &kit, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copy_on_a_drained_node_is_enough_without_coordinators() {
    let mut fabric = start(plan(2, 1, 1)).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    drain_s1_and_reset_both(&mut fabric, &point).await;
    fabric.lose_coordinator(0);
    restart(&mut fabric, "s1").await;
    let kit = fabric.recovery_kit().await;
    assert!(fabric.on_disks_of(&point, &["s2"]).missing > 0);
    exports_offline(&fabric, &kit, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_emptied_after_its_clock_was_ahead_rejoins_and_catches_up() {
    if libfaketime().is_none() {
        return;
    }
    let mut fabric = start(plan(2, 2, 2)).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let serves_above = async |fabric: &Fabric, floor: u64| {
        eventually("s1 serves in a higher incarnation", async || {
            let nodes = fabric.operator.status().await.map_err(|e| e.to_string())?.storage;
            let mut serving = nodes.iter().filter(|status| status.state == "serving");
            let found = serving.find(|node| node.name == "s1" && node.incarnation > floor);
            found.map(|node| node.incarnation).ok_or_else(|| format!("{nodes:?}"))
        })
        .await
    };
    let first = serves_above(&fabric, 0).await;
    fabric.storage[0].start_as(Program::native().with_clock_ahead(Duration::from_secs(36_000)));
    let ahead = serves_above(&fabric, first).await;
    fabric.empty_storage(0);
    fabric.storage[0].start_as(Program::native());
    fabric.accept_empty_storage("s1").await;
    serves_above(&fabric, ahead).await;
    settled(&fabric).await;
    fabric.assert_stored(&point, 2);
    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.assert_exports_exactly(&next).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_and_exports_fall_back_to_a_drained_node() {
    let mut fabric = start(plan(2, 1, 1)).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    drain_s1_and_reset_both(&mut fabric, &point).await;
    // A read-only node does not repair itself.
    restart_with(&mut fabric, 1, "read_only = true").await;
    restart(&mut fabric, "s1").await;
    layout(&fabric, "s1 is connected", |now| node(now, "s1")["state"] == "ready").await;
    assert_eq!(copies(&fabric, &point)["reachable"], 1);
    fabric.assert_exports_exactly(&point).await;
    fabric.assert_restores_exactly(&point, "alpha").await;
    assert!(fabric.on_disks_of(&point, &["s2"]).missing > 0, "only s1 has these records");
    refused(&fabric, &["storage", "remove", "s1"], "may hold the last replicas");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_a_damaged_point_ends_the_repair_that_blocks_garbage_collection() {
    let coordinator_settings = crate::retention::lifecycle::quick("6s").coordinator_settings;
    let mut fabric = start(Plan { coordinator_settings, ..plan(3, 2, 2) }).await;
    fabric.vm("damaged", "alpha", 8 * MIB).await;
    fabric.lab.guest_write(GuestWrite::at("damaged", 0, 0, 8 * MIB, 77)).await.expect("written");
    let damaged = fabric.operator.backed_up("damaged", BackupKind::Full).await;
    for place in 0..3 {
        corruption::corrupt_disk_chunks(&fabric.storage_dir(place));
    }
    assert_ne!(cli(&fabric, &["storage", "verify"]).code, Some(0));
    eventually("the damage is known", async || {
        let now = fabric.operator.point("damaged", &damaged.point_id).await;
        if now.damage.is_empty() { Err(format!("{now:?}")) } else { Ok(()) }
    })
    .await;
    let intact = fabric.operator.backed_up(VM, BackupKind::Full).await;
    kill(&mut fabric, "s3").await;
    done(&fabric, &["storage", "drain", "s3"]);

    let advises = async |words: &str| {
        eventually("the status and the alarm say what ends the wait", async || {
            let gc = done(&fabric, &["storage", "gc", "status"]);
            let status = cli(&fabric, &["status", "--json"]).stdout;
            let said = gc["state"] == "blocked" && gc["next"].to_string().contains(words);
            let alarmed = status.contains("garbage collection waits") && status.contains(words);
            if said && alarmed { Ok(()) } else { Err(format!("{gc} {status}")) }
        })
        .await;
    };
    let delete = format!("outrider point delete {}", damaged.point_id);
    advises(&delete).await;
    done(&fabric, &["point", "delete", &damaged.point_id, "--last"]);
    advises("until `delete_delay` ends").await;

    crate::retention::lifecycle::collected(&fabric).await;
    assert_eq!(fabric.on_disks_of(&intact, &["s1", "s2"]).fewest_copies, 2);
    fabric.assert_exports_exactly(&intact).await;

    done(&fabric, &["point", "delete", &intact.point_id, "--last"]);
    crate::retention::lifecycle::collected(&fabric).await;
    for place in 0..2 {
        let left = corruption::intact_records(&fabric.storage_dir(place));
        assert!(left.len() < 8, "{} records of removed points are left", left.len());
    }
}
