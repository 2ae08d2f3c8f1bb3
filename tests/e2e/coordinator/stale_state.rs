//! Coordinators whose state is old, empty or foreign destroy nothing on the storage nodes: they
//! take over what is there, or refuse with an alarm.

use std::collections::BTreeSet;
use std::ffi::OsString;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_format::segment::SegmentKind;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::command::done;
use outrider_tests::coordinator_loss::copy_folder;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::run;
use outrider_tests::process::Process;
use outrider_tests::{Fabric, Plan, corruption, eventually};

use super::partial_recovery::ruin_newest;

pub(crate) fn plan(coordinators: usize, storage: usize, min_durable: usize) -> Plan {
    let hosts = vec!["alpha".to_owned()];
    Plan { coordinators, storage, replicas: storage, min_durable, hosts, ..Plan::default() }
}

/// Creates a VM and backs it up with the shared keys.
pub(crate) async fn shared_point(fabric: &Fabric, vm: &str) -> api::RecoveryPoint {
    fabric.vm(vm, "alpha", 8 * MIB).await;
    fabric.operator.backed_up(vm, BackupKind::Full).await
}

/// Creates a VM and backs it up in a group of the same name, which has keys of its own.
pub(crate) async fn own_keys_point(fabric: &Fabric, vm: &str) -> api::RecoveryPoint {
    fabric.vm(vm, "alpha", 8 * MIB).await;
    done(fabric, &["group", "create", vm, "--every", "0s", "--vm", vm, "--own-keys"]);
    fabric.operator.backed_up(vm, BackupKind::Full).await
}

/// Names of the records in a subfolder of a storage node. A write that is under way, or that a kill has
/// interrupted, has a temporary file there, too.
pub(crate) fn files(fabric: &Fabric, place: usize, folder: &str) -> BTreeSet<OsString> {
    let entries = std::fs::read_dir(fabric.storage_dir(place).join(folder)).into_iter().flatten();
    let names = entries.map(|entry| entry.expect("an entry").file_name());
    names.filter(|name| name.to_string_lossy().ends_with(".record")).collect()
}

/// Moves all data of the first storage node to a new one, and collects what it leaves behind.
async fn replace_first_node(fabric: &mut Fabric) {
    let new = fabric.add_storage().await;
    done(fabric, &["storage", "replace", "s1", &new, "--wait"]);
    done(fabric, &["storage", "gc", "run", "--wait"]);
}

async fn copy_coordinator(fabric: &mut Fabric) {
    fabric.coordinators[0].kill();
    copy_folder(&fabric.coordinator_dir(0), &fabric.dir().join("copy"));
    fabric.start_coordinator(0).await;
    fabric.settled().await;
}

fn put_coordinator_back(fabric: &mut Fabric) {
    fabric.lose_coordinator(0);
    std::fs::rename(fabric.dir().join("copy"), fabric.coordinator_dir(0)).expect("renamed");
}

async fn has_group(fabric: &Fabric, name: &str) -> bool {
    fabric.operator.groups().await.iter().any(|group| group.name == name)
}

/// Asserts that garbage collection waits for the operator, lets it run, and exports the points.
pub(crate) async fn assert_points_survive_collection(
    fabric: &Fabric,
    points: &[&api::RecoveryPoint],
) {
    fabric.alarm("recovery-unconfirmed").await;
    fabric.assert_points_return(points).await;
    let status = done(fabric, &["storage", "gc", "status"]).to_string();
    assert!(status.contains("confirm-recovery"), "{status}");
    done(fabric, &["fabric", "confirm-recovery"]);
    done(fabric, &["storage", "gc", "run", "--wait"]);
    fabric.assert_points_return(points).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_folder_that_was_put_back_takes_over_newer_keys_and_the_newer_layout() {
    let mut fabric = Fabric::start(plan(1, 1, 1)).await;
    let early = shared_point(&fabric, "erp").await;
    copy_coordinator(&mut fabric).await;
    replace_first_node(&mut fabric).await;
    let late = own_keys_point(&fabric, "payroll").await;

    // The old state runs without storage nodes until its log is longer than the lost one.
    fabric.storage.iter_mut().for_each(Process::kill);
    put_coordinator_back(&mut fabric);
    fabric.start_coordinator(0).await;
    eventually("it leads", async || fabric.operator.vm("erp").await.map_err(|e| e.to_string()))
        .await;
    fabric.operator.group("busy", &["erp"], PolicyChanges::default()).await;
    for _ in 0..300 {
        fabric.operator.touch_group("busy").await;
    }
    fabric.start_coordinator(0).await;
    fabric.start_storage(0..2).await;

    let alarm = fabric.alarm("recovery-unconfirmed").await;
    assert!(alarm.what.contains("taken it over"), "{alarm:?}");
    fabric.settled().await;
    assert_points_survive_collection(&fabric, &[&early, &late]).await;
    assert!(has_group(&fabric, "payroll").await);

    // Its own state backups are accepted, and the kit opens everything.
    fabric.write("payroll", MIB, 2).await;
    let next = fabric.operator.backed_up("payroll", BackupKind::Incremental).await;
    let last = own_keys_point(&fabric, "crm").await;
    let kit = fabric.recovery_kit().await;
    for point in [&late, &next, &last] {
        fabric.assert_exports_offline(&kit, point).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_on_a_member_that_was_behind_takes_over_newer_keys_and_the_newer_layout() {
    let mut fabric = Fabric::start(plan(3, 2, 2)).await;
    let early = shared_point(&fabric, "erp").await;
    fabric.coordinators[2].kill();
    fabric.settled().await;
    let late = own_keys_point(&fabric, "payroll").await;
    replace_first_node(&mut fabric).await;
    fabric.lose_coordinator(0);
    fabric.lose_coordinator(1);

    let config = fabric.dir().join("coordinator-c3.toml").display().to_string();
    let args = ["coordinator", "force-new", "--config", &config];
    let forced = tokio::task::block_in_place(|| run(&args, &[]));
    assert_eq!(forced.code, Some(0), "{forced:?}");
    fabric.start_coordinator(2).await;
    fabric.settled().await;
    assert!(has_group(&fabric, "payroll").await);
    assert_points_survive_collection(&fabric, &[&early, &late]).await;

    let kit = fabric.recovery_kit().await;
    fabric.lose_coordinator(2);
    let recovered = fabric.recover(&kit, 2);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.start_coordinator(2).await;
    fabric.settled().await;
    fabric.assert_points_return(&[&early, &late]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_state_that_worked_with_old_nodes_merges_what_a_returning_node_holds() {
    let mut fabric = Fabric::start(plan(1, 1, 1)).await;
    let early = shared_point(&fabric, "erp").await;
    fabric.snapshot_storage(0);
    fabric.start_storage([0]).await;
    copy_coordinator(&mut fabric).await;
    replace_first_node(&mut fabric).await;
    let on_second = own_keys_point(&fabric, "payroll").await;

    // The machine with the coordinator, the first node and the agent is reverted to a snapshot.
    fabric.storage[1].kill();
    put_coordinator_back(&mut fabric);
    fabric.roll_back_storage(0);
    fabric.start_coordinator(0).await;
    fabric.start_storage([0]).await;
    let on_first = own_keys_point(&fabric, "crm").await;
    fabric.start_storage([1]).await;
    fabric.settled().await;
    assert_points_survive_collection(&fabric, &[&early, &on_second, &on_first]).await;
    assert!(has_group(&fabric, "crm").await);
}

/// Waits for `fabric-lost`, and asserts that the old nodes keep their state backups.
async fn assert_refuses(fabric: &mut Fabric, old: std::ops::Range<usize>) {
    let backups = |fabric: &Fabric| -> Vec<_> {
        old.clone().map(|place| files(fabric, place, "state-copies")).collect()
    };
    let before = backups(fabric);
    fabric.start_storage(old.clone()).await;
    let alarm = fabric.alarm("fabric-lost").await;
    assert!(alarm.next.contains("outrider coordinator recover --kit"), "{alarm:?}");
    assert_eq!(backups(fabric), before);
}

async fn recover(fabric: &mut Fabric, points: &[&api::RecoveryPoint]) {
    let kit = fabric.recovery_kit().await;
    for point in points {
        fabric.assert_exports_offline(&kit, point).await;
    }
    fabric.lose_coordinator(0);
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.start_coordinator(0).await;
    fabric.settled().await;
    assert!(has_group(fabric, "payroll").await, "the original state prevails");
    assert_points_survive_collection(fabric, points).await;
}

/// The machine of `outrider up` runs the coordinator and the first storage node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_lost_coordinator_and_storage_node_loses_neither_old_nor_new_points() {
    let mut fabric = Fabric::start(plan(1, 1, 1)).await;
    fabric.add_storage().await;
    done(
        &fabric,
        &["storage", "layout", "apply", "--replicas", "2", "--min-durable", "2", "--wait"],
    );
    let old = [shared_point(&fabric, "erp").await, own_keys_point(&fabric, "payroll").await];
    fabric.storage.iter_mut().for_each(Process::kill);
    fabric.lose_coordinator(0);
    std::fs::remove_dir_all(fabric.storage_dir(0)).expect("removed");

    // The fabric looks new, and its operator backs a VM up.
    fabric.start_coordinator(0).await;
    fabric.start_storage([0]).await;
    let new = shared_point(&fabric, "crm").await;
    assert_refuses(&mut fabric, 1..2).await;
    eventually("garbage collection is off", async || {
        let status = done(&fabric, &["storage", "gc", "status"]).to_string();
        if status.contains("began anew") { Ok(()) } else { Err(status) }
    })
    .await;
    let before = files(&fabric, 1, "state-copies");
    let newer = own_keys_point(&fabric, "shop").await;
    assert_eq!(files(&fabric, 1, "state-copies"), before);
    recover(&mut fabric, &[&old[0], &old[1], &new, &newer]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_coordinator_that_meets_a_new_node_first_gives_way_to_the_old_ones() {
    for nodes in [1, 3] {
        let mut fabric = Fabric::start(plan(1, nodes, nodes.min(2))).await;
        let old = own_keys_point(&fabric, "payroll").await;
        fabric.add_storage().await;
        fabric.storage.iter_mut().for_each(Process::kill);
        fabric.lose_coordinator(0);
        std::fs::remove_dir_all(fabric.storage_dir(nodes)).expect("removed");
        fabric.start_coordinator(0).await;
        fabric.start_storage([nodes]).await;
        eventually("it has made keys, and a layout if one node is enough", async || {
            let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
            let begun = status.hosts_up == 1 && (nodes > 1 || status.state_copy.is_some());
            if begun { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
        assert_refuses(&mut fabric, 0..nodes).await;
        recover(&mut fabric, &[&old]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_point_that_lacks_its_pages_keeps_its_data() {
    let mut fabric = Fabric::start(plan(1, 1, 1)).await;
    fabric.vm("erp", "alpha", 8 * MIB).await;
    copy_coordinator(&mut fabric).await;
    let lost = fabric.operator.backed_up("erp", BackupKind::Full).await;
    fabric.storage[0].kill();
    put_coordinator_back(&mut fabric);
    let folder = fabric.storage_dir(0);
    assert!(corruption::corrupt(&folder, SegmentKind::Pages, 0) > 0);
    // A state backup might list the point.
    std::fs::remove_dir_all(folder.join("state-copies")).expect("removed");
    let below = corruption::intact_records(&folder);
    assert!(!below.is_empty());
    fabric.start_coordinator(0).await;
    fabric.start_storage(0..1).await;
    eventually("the point is left out", async || {
        let log = fabric.coordinators[0].logged();
        if log.contains("a root record is not a recovery point") { Ok(()) } else { Err(log) }
    })
    .await;
    assert!(fabric.operator.points("erp").await.is_empty());
    let end = done(&fabric, &["storage", "gc", "run", "--wait"]);
    assert!(corruption::intact_records(&folder).is_superset(&below), "{end}");
    assert!(end.to_string().contains("bring back the disk"), "{end}");

    assert!(
        end.to_string().contains(&format!("`outrider point delete {}`", lost.point_id)),
        "{end}"
    );
    let deleted = done(&fabric, &["point", "delete", &lost.point_id]);
    assert!(deleted.to_string().contains("erp"), "{deleted}");
    eventually("its space comes back", async || {
        let end = done(&fabric, &["storage", "gc", "run", "--wait"]);
        if corruption::intact_records(&folder).is_disjoint(&below) {
            Ok(())
        } else {
            Err(end.to_string())
        }
    })
    .await;
}

/// The coordinator is set back to before a job's commit, and the job is then cancelled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_uncommitted_backup_keeps_its_data_until_an_operator_deletes_it() {
    let mut fabric = Fabric::start(plan(1, 1, 1)).await;
    fabric.vm("erp", "alpha", 8 * MIB).await;
    fabric.agents[0].kill();
    let job = fabric.operator.backup("erp", BackupKind::Full).await.job_id;
    copy_coordinator(&mut fabric).await;
    fabric.agents[0].restart();
    let point = fabric.operator.done(&job).await.point_id;
    fabric.agents[0].kill();
    fabric.storage[0].kill();
    put_coordinator_back(&mut fabric);
    let folder = fabric.storage_dir(0);
    std::fs::remove_dir_all(folder.join("state-copies")).expect("removed");
    let stored = corruption::intact_records(&folder);
    fabric.start_coordinator(0).await;
    eventually("the job is cancelled", async || {
        fabric.operator.cancel(&job).await.map_err(|e| e.to_string())
    })
    .await;
    fabric.operator.ended(&job).await;
    fabric.start_storage(0..1).await;

    let advice = format!("`outrider point delete {point}`");
    let collect = || done(&fabric, &["storage", "gc", "run", "--wait"]);
    eventually("garbage collection names it", async || {
        let status = done(&fabric, &["storage", "gc", "status"]).to_string();
        if status.contains(&advice) { Ok(()) } else { Err(status) }
    })
    .await;
    assert!(fabric.operator.points("erp").await.is_empty());
    let end = collect();
    assert!(corruption::intact_records(&folder).is_superset(&stored), "{end}");

    done(&fabric, &["point", "delete", &point]);
    eventually("its space comes back", async || {
        let end = collect();
        // Its few pages may wait for compaction.
        let is_free = corruption::intact_records(&folder).len() < stored.len() / 2;
        if is_free && end["next"] == "" { Ok(()) } else { Err(end.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_point_whose_hold_is_only_in_an_unreadable_state_backup_stays_until_that_is_accepted() {
    // The head or a part is ruined, and the coordinator is put back or recovered.
    for (piece, is_put_back) in [(b"h", false), (b"p", false), (b"h", true), (b"p", true)] {
        let mut fabric = Fabric::start(plan(1, 1, 1)).await;
        let kit = fabric.recovery_kit().await;
        fabric.vm("erp", "alpha", 2 * MIB).await;
        done(&fabric, &["group", "create", "all", "--every", "0s", "--vm", "erp"]);
        let held = fabric.operator.backed_up("erp", BackupKind::Full).await;
        done(&fabric, &["group", "retention", "set", "all", "--keep-last", "3"]);
        copy_coordinator(&mut fabric).await;
        done(&fabric, &["point", "hold", &held.point_id]);

        fabric.coordinators[0].kill();
        ruin_newest(&fabric.storage_dir(0), piece);
        if is_put_back {
            put_coordinator_back(&mut fabric);
        } else {
            fabric.lose_coordinator(0);
            assert_eq!(fabric.recover(&kit, 0).code, Some(0));
        }
        fabric.start_coordinator(0).await;
        fabric.settled().await;
        for _ in 0..3 {
            fabric.operator.backed_up("erp", BackupKind::Full).await;
        }
        done(&fabric, &["fabric", "confirm-recovery"]);

        let alarm = fabric.alarm("retention-unconfirmed").await;
        assert!(alarm.what.contains("state backup"), "{alarm:?}");
        assert_eq!(fabric.operator.points("erp").await[0].point_id, held.point_id);
        assert_eq!(done(&fabric, &["group", "retention", "accept", "all"])["expiring"], 1);
    }
}
