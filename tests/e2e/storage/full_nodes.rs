//! Full storage nodes: jobs wait and say why, restores work, and everything resumes by itself.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::GuestWrite;
use outrider_tests::binary::Program;
use outrider_tests::command::{cli, done};
use outrider_tests::fabric::MIB;
use outrider_tests::small_disk::SmallDisk;
use outrider_tests::{Fabric, Plan, eventually};

use crate::retention::lifecycle::{collected, quick, stored};

const VM: &str = "ledger";

/// Overwrites the start of the VM's disk with new data.
async fn rewrite(fabric: &Fabric, bytes: u64, seed: u64) {
    fabric.lab.guest_write(GuestWrite::at(VM, 0, 0, bytes, seed)).await.expect("written");
}

/// Two points of 12 MiB each that share nothing.
async fn two_points(fabric: &Fabric) -> [api::RecoveryPoint; 2] {
    fabric.vm(VM, "alpha", 24 * MIB).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    rewrite(fabric, 12 * MIB, 2).await;
    [first, fabric.operator.backed_up(VM, BackupKind::Incremental).await]
}

/// Waits for the state of a node, and returns what it reports.
async fn node_is(fabric: &Fabric, name: &str, state: &str) -> api::StorageNodeStatus {
    eventually(&format!("{name} is {state}"), async || {
        let nodes = fabric.operator.status().await.map_err(|e| e.to_string())?.storage;
        let node = nodes.iter().find(|node| node.name == name);
        node.filter(|node| node.state == state).cloned().ok_or_else(|| format!("{nodes:?}"))
    })
    .await
}

/// Starts a backup, which has to wait for a full node.
async fn blocked_backup(fabric: &Fabric, node: &str) -> String {
    rewrite(fabric, 4 * MIB, 3).await;
    let id = fabric.operator.backup(VM, BackupKind::Incremental).await.job_id;
    eventually("the job waits and names the node", async || {
        let job = fabric.operator.job(&id).await.map_err(|e| e.to_string())?;
        assert_eq!(job.ended_unix_ms, 0, "{job:?}");
        let named = job.reason.contains(&format!("{node} is full"));
        if named { Ok(()) } else { Err(format!("{job:?}")) }
    })
    .await;
    id
}

async fn assert_completes_without_a_failure(fabric: &Fabric, id: &str) {
    let job = fabric.operator.done(id).await;
    assert!(!format!("{:?}", job.attempts).contains("failed"), "{job:?}");
    fabric.assert_exports_exactly(&fabric.operator.point(VM, &job.point_id).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_waits_for_space_gets_it_from_a_deleted_point() {
    let mut fabric = Fabric::start(quick("1s")).await;
    let [first, second] = two_points(&fabric).await;
    let segments = std::fs::read_dir(fabric.storage_dir(0).join("segments")).expect("a folder");
    let stored: u64 = segments.flatten().flat_map(|file| file.metadata()).map(|m| m.len()).sum();
    let config = std::fs::read_to_string(fabric.dir().join("storage-s1.toml")).expect("its file");
    let quota = format!("quota = \"{} KiB\"", stored / 1024 + 512);
    fabric.storage[0].restart_with(&format!("{quota}\n{config}"));
    fabric.storage[0].ready().await;
    let job = blocked_backup(&fabric, "s1").await;
    done(&fabric, &["point", "delete", &first.point_id]);
    assert_completes_without_a_failure(&fabric, &job).await;
    fabric.assert_exports_exactly(&second).await;
    fabric.assert_clean(VM).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_one_node_full_a_job_waits_for_it_and_continues_when_space_returns() {
    if !SmallDisk::is_supported() {
        return;
    }
    let plan =
        Plan { storage: 3, replicas: 2, min_durable: 2, min_free: "8 MiB", ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    let mut disk = fabric.move_to_small_disk(1, 96 * MIB).await;
    fabric.vm(VM, "alpha", 8 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    disk.fill();
    let job = blocked_backup(&fabric, "s2").await;
    disk.free();
    assert_completes_without_a_failure(&fabric, &job).await;
    node_is(&fabric, "s2", "serving").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_a_point_brings_back_a_node_whose_disk_another_program_has_filled() {
    if !SmallDisk::is_supported() {
        return;
    }
    let mut fabric = Fabric::start(Plan { min_free: "16 MiB", ..quick("1s") }).await;
    let mut disk = fabric.move_to_small_disk(0, 96 * MIB).await;
    let [first, second] = two_points(&fabric).await;
    disk.fill();
    // A GC run may release the reserve meanwhile.
    eventually("the node reports the free space of its disk", async || {
        let (node, free) = (node_is(&fabric, "s1", "full").await, disk.free_bytes());
        if node.free_bytes.abs_diff(free) < MIB { Ok(()) } else { Err(format!("{free}: {node:?}")) }
    })
    .await;
    let job = blocked_backup(&fabric, "s1").await;
    done(&fabric, &["point", "delete", &first.point_id]);
    assert_completes_without_a_failure(&fabric, &job).await;
    fabric.assert_exports_exactly(&second).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_without_room_says_how_much_it_needs_and_continues_when_it_has_that() {
    if !SmallDisk::is_supported() {
        return;
    }
    // No GC run is due by time, so each one below follows from a step of the test.
    let coordinator_settings = "retention = { delete_delay = \"1s\", read_time = \"1s\" }\n".into();
    let mut fabric = Fabric::start(Plan { coordinator_settings, ..Plan::default() }).await;
    fabric.vm(VM, "alpha", 48 * MIB).await;
    rewrite(&fabric, 24 * MIB, 2).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    rewrite(&fabric, 8 * MIB, 3).await;
    let second = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    // A GC run with work to do would release the reserve while the disk is being filled.
    collected(&fabric).await;
    // Segments that were written before `min_free` was lowered do not fit into it.
    let (file, reserve) =
        (fabric.dir().join("storage-s1.toml"), fabric.storage_dir(0).join("reserve"));
    let config = std::fs::read_to_string(&file).expect("its file");
    std::fs::write(file, config.replace("256 MiB", "4 MiB")).expect("written");
    std::fs::remove_file(&reserve).expect("removed");
    let mut disk = fabric.move_to_small_disk(0, 96 * MIB).await;
    // This one has nothing to do, and ends only after the leader has admitted the node again.
    collected(&fabric).await;
    disk.fill();
    assert!(reserve.exists(), "the filler has not taken the reserve");
    done(&fabric, &["point", "delete", &first.point_id]);
    let status_asks = async |expected: bool| {
        eventually("the status tells whether compaction lacks space", async || {
            let status = cli(&fabric, &["status"]).stdout;
            if status.contains("MiB more free space") == expected {
                Ok(status)
            } else {
                Err(status + &cli(&fabric, &["storage", "gc", "status"]).stdout)
            }
        })
        .await
    };
    assert!(!status_asks(true).await.contains("delete recovery points"));
    let run = cli(&fabric, &["storage", "gc", "run", "--wait", "--json"]);
    assert_eq!(run.code, Some(1), "{run:?}");
    assert!(run.json()["nodes"][0]["reclaimable_bytes"].as_u64() > Some(MIB), "{run:?}");
    assert!(disk.free_bytes() > 2 * MIB, "a failed attempt takes no space");
    disk.free();
    status_asks(false).await;
    eventually("compaction continues by itself", async || {
        let node = done(&fabric, &["storage", "gc", "status"])["nodes"][0].take();
        if node["problem"] == "" { Ok(()) } else { Err(node.to_string()) }
    })
    .await;
    fabric.assert_exports_exactly(&second).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_free_byte_starts_serves_restores_and_resumes_when_space_returns() {
    if !SmallDisk::is_supported() {
        return;
    }
    let mut fabric = Fabric::start(Plan { min_free: "8 MiB", ..Plan::default() }).await;
    let mut disk = fabric.move_to_small_disk(0, 96 * MIB).await;
    let [first, second] = two_points(&fabric).await;
    // The first start uses the reserve. The later ones have nothing, and the last one no index.
    for start in 0..3 {
        fabric.storage[0].kill();
        if start == 2 {
            std::fs::remove_dir_all(fabric.storage_dir(0).join("index")).expect("removed");
        }
        disk.fill();
        fabric.storage[0].restart();
        fabric.storage[0].ready().await;
        fabric.settled().await;
        fabric.assert_restores_exactly(if start == 1 { &first } else { &second }, "beta").await;
    }
    assert_eq!(node_is(&fabric, "s1", "full").await.free_bytes, 0);
    let job = blocked_backup(&fabric, "s1").await;
    disk.free();
    assert_completes_without_a_failure(&fabric, &job).await;
    node_is(&fabric, "s1", "serving").await;
    fabric.assert_exports_exactly(&first).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_continue_beside_a_node_without_a_free_byte_which_catches_up_later() {
    if !SmallDisk::is_supported() {
        return;
    }
    let plan = Plan { storage: 3, replicas: 3, min_durable: 2, min_free: "8 MiB", ..quick("1s") };
    let mut fabric = Fabric::start(plan).await;
    let mut disk = fabric.move_to_small_disk(0, 96 * MIB).await;
    let [first, _] = two_points(&fabric).await;
    fabric.storage[0].kill();
    std::fs::remove_file(fabric.storage_dir(0).join("reserve")).expect("there is a reserve");
    disk.fill();
    fabric.storage[0].restart();
    fabric.storage[0].ready().await;
    node_is(&fabric, "s1", "full").await;
    rewrite(&fabric, 4 * MIB, 3).await;
    let third = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    done(&fabric, &["point", "delete", &first.point_id]);
    disk.free();
    collected(&fabric).await;
    node_is(&fabric, "s1", "serving").await;
    fabric.assert_stored(&third, 3);
}

/// Fails the next sync of a segment after the file `$NO_SPACE` appears, as file systems do that
/// allocate late.
const LATE_ALLOCATION: &str = r#"
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd) {
    char link[64], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/segments/")
        && !strstr(path, "(deleted)") /* the file of the health probe */
        && unlink(getenv("NO_SPACE")) == 0) {
        errno = ENOSPC;
        return -1;
    }
    return syscall(SYS_fdatasync, fd);
}
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_node_whose_sync_runs_out_of_space_reopens_and_the_backup_completes() {
    let mut fabric = Fabric::start(Plan::default()).await;
    let [source, library, trigger] =
        ["late.c", "late.so", "no-space"].map(|f| fabric.dir().join(f));
    std::fs::write(&source, LATE_ALLOCATION).expect("written");
    let mut compiler = std::process::Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source);
    assert!(compiler.status().expect("cc runs").success());
    fabric.storage[0].start_as(Program::native().behind(vec![
        "env".into(),
        format!("LD_PRELOAD={}", library.display()).into(),
        format!("NO_SPACE={}", trigger.display()).into(),
    ]));
    fabric.storage[0].ready().await;
    fabric.settled().await;
    fabric.vm(VM, "alpha", 8 * MIB).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let incarnation = async || node_is(&fabric, "s1", "serving").await.incarnation;
    for seed in 2..4 {
        let before = incarnation().await;
        rewrite(&fabric, 2 * MIB, seed).await;
        std::fs::write(&trigger, "").expect("written");
        let point = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
        assert!(!trigger.exists(), "a sync has failed");
        assert!(incarnation().await > before, "the earlier receipts are void");
        fabric.assert_stored(&point, 1);
        fabric.assert_exports_exactly(&point).await;
    }
    fabric.assert_exports_exactly(&first).await;
    assert_eq!(fabric.storage[0].exited(), None);
}

/// Restarts all storage nodes with a quota.
async fn limit_nodes(fabric: &mut Fabric, quota_bytes: u64) {
    for place in 0..fabric.storage.len() {
        let file = fabric.dir().join(format!("storage-s{}.toml", place + 1));
        let config = std::fs::read_to_string(file).expect("its file");
        fabric.storage[place].restart_with(&format!("quota = \"{quota_bytes} B\"\n{config}"));
        fabric.storage[place].ready().await;
    }
}

async fn move_is_suspended(fabric: &Fabric, expected: bool) {
    eventually("the alarm shows whether moves are suspended", async || {
        let alarms = cli(fabric, &["alarm", "list"]).stdout;
        if alarms.contains("move-suspended") == expected { Ok(()) } else { Err(alarms) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_that_does_not_fit_waits_and_garbage_collection_makes_room_for_it() {
    let plan = Plan { storage: 4, replicas: 3, min_durable: 2, ..quick("1s") };
    let mut fabric =
        Fabric::start(Plan { storage_settings: "repair_delay = \"5s\"", ..plan }).await;
    let [first, second] = two_points(&fabric).await;
    // Each node has three quarters of both points, and would need all of them.
    let all_replicas_bytes: u64 = (0..4).map(|place| stored(&fabric, place)).sum();
    limit_nodes(&mut fabric, all_replicas_bytes / 3).await;
    eventually("a drain is refused", async || {
        let drain = cli(&fabric, &["storage", "drain", "s4", "--dry-run"]);
        if drain.stderr.contains("would have to fetch") {
            Ok(())
        } else {
            Err(format!("{drain:?}"))
        }
    })
    .await;

    fabric.storage[3].kill();
    move_is_suspended(&fabric, true).await;
    assert!(!cli(&fabric, &["alarm", "list"]).stdout.contains("storage-full"));

    done(&fabric, &["point", "delete", &first.point_id]);
    move_is_suspended(&fabric, false).await;
    fabric.assert_exports_exactly(&second).await;
    fabric.assert_next_incremental_is_exact(VM, 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_replica_is_spread_only_if_an_operator_chooses_that() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.add_storage().await;
    for options in [&[][..], &["--min-durable", "1"]] {
        let result = cli(&fabric, &[&["storage", "layout", "apply"], options].concat());
        assert!(
            result.code == Some(3) && result.stderr.contains("--replicas 1 accepts"),
            "{result:?}"
        );
    }

    done(&fabric, &["storage", "layout", "apply", "--replicas", "1"]);
    assert!(!cli(&fabric, &["status", "--check"]).stdout.contains("single-replica"));
}
