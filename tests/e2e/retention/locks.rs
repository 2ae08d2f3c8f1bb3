//! Locks survive recoveries, old states, wrong clocks and new storage nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_process::runtime::clock::{Clock, ManualClock, SystemClock};
use outrider_proto::time::HOUR;
use outrider_storage::locks::PointLocks;
use outrider_tests::binary::Program;
use outrider_tests::command::{cli, done, refused};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

use crate::retention::lifecycle::{collected, quick};

const VM: &str = "ledger";

pub(super) async fn started(plan: Plan) -> Fabric {
    let fabric = Fabric::start(plan).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    done(&fabric, &["group", "create", "g", "--vm", VM]);
    fabric
}

pub(super) async fn back_up(fabric: &Fabric) -> api::RecoveryPoint {
    fabric.write(VM, MIB, rand::random()).await;
    fabric.operator.backed_up(VM, BackupKind::Incremental).await
}

pub(super) fn why(fabric: &Fabric, point: &api::RecoveryPoint) -> Value {
    done(fabric, &["point", "why", &point.point_id])["point"].take()
}

/// Locks a point as soon as the leader has compared its clock with others.
async fn lock(fabric: &Fabric, point: &api::RecoveryPoint, until: &str) -> Value {
    eventually("the point is locked", async || {
        let outcome = cli(fabric, &["point", "lock", &point.point_id, "--until", until, "--json"]);
        if outcome.code == Some(0) { Ok(outcome.json()) } else { Err(format!("{outcome:?}")) }
    })
    .await
}

fn assert_locked(fabric: &Fabric, point: &api::RecoveryPoint) {
    let shown = why(fabric, point);
    let until = shown["locked_until_unix_ms"].as_u64();
    assert!(shown["state"] == "kept" && until > Some(SystemClock::new().unix_millis()), "{shown}");
    refused(fabric, &["point", "delete", &point.point_id, "--last"], "it is locked by");
}

async fn lock_ends(fabric: &Fabric, point: &api::RecoveryPoint) {
    eventually("the lock ends", async || {
        let shown = why(fabric, point);
        if shown["locked_until_unix_ms"] == 0 { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
}

async fn are_listed(fabric: &Fabric, expected: usize) {
    eventually("all points are listed", async || {
        let count = fabric.operator.points(VM).await.len();
        if count == expected { Ok(()) } else { Err(format!("{count} points")) }
    })
    .await;
}

/// The remaining time of a lock when a storage node last saved it.
async fn saved_lock(fabric: &Fabric, place: usize, point: &api::RecoveryPoint) -> Duration {
    eventually("the storage node has the lock", async || {
        let locks = PointLocks::open(&fabric.storage_dir(place), Arc::new(ManualClock::at(0)));
        let left = locks.expect("readable").left(&point.point_id.parse().expect("an id"));
        left.ok_or_else(|| "not yet".to_owned())
    })
    .await
}

async fn restart_coordinator(fabric: &mut Fabric, program: Program) {
    fabric.coordinators[0].start_as(program);
    fabric.coordinators[0].ready().await;
    fabric.settled().await;
}

pub(super) fn libfaketime() -> String {
    format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH)
}

/// The program with a wall clock that is off, by `+5h` for example.
pub(super) fn with_clock(offset: &str) -> Program {
    let (library, offset) = (format!("LD_PRELOAD={}", libfaketime()), format!("FAKETIME={offset}"));
    let runner = ["env", &library, &offset, "FAKETIME_DONT_FAKE_MONOTONIC=1"];
    Program::native().behind(runner.map(Into::into).to_vec())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_holds_undeletes_and_retention_of_the_last_seconds_survive_a_recovery() {
    let mut fabric = started(quick("1h")).await;
    let kit = fabric.recovery_kit().await;
    done(&fabric, &["group", "retention", "set", "g", "--keep-last", "3"]);
    let (locked, held, undeleted) =
        (back_up(&fabric).await, back_up(&fabric).await, back_up(&fabric).await);
    done(&fabric, &["point", "delete", &undeleted.point_id]);
    lock(&fabric, &locked, "90days").await;
    for command in [
        &["point", "hold", &held.point_id][..],
        &["point", "undelete", &undeleted.point_id],
        &["group", "retention", "set", "g", "--keep-all"],
        &["group", "edit", "g", "--lock-for", "30d"],
    ] {
        let answer = done(&fabric, command);
        assert!(answer["not_durable"].is_null(), "{command:?}: {answer}");
    }
    let newest = back_up(&fabric).await;

    fabric.lose_coordinator(0);
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    restart_coordinator(&mut fabric, Program::native()).await;
    done(&fabric, &["fabric", "confirm-recovery"]);
    for point in [&held, &undeleted] {
        assert_eq!(why(&fabric, point)["held_by"], "op");
    }
    assert_eq!(done(&fabric, &["group", "retention", "list"])["groups"][0]["keep"]["last"], 0);

    // A node that replaces the only one enforces the locks, too.
    let new = fabric.add_storage().await;
    done(&fabric, &["storage", "replace", "s1", &new, "--wait"]);
    for point in [&locked, &newest] {
        assert_locked(&fabric, point);
        assert!(saved_lock(&fabric, 1, point).await > 29 * 24 * HOUR);
        fabric.assert_restores_exactly(point, "beta").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_state_gets_locks_and_their_deleted_points_back_from_storage() {
    // Without state backups, only the storage node knows the locks.
    let mut plan = quick("1h");
    plan.coordinator_settings += "[state_backups]\nevery = \"0s\"\n";
    let mut fabric = started(plan).await;
    let (listed, deleted) = (back_up(&fabric).await, back_up(&fabric).await);
    done(&fabric, &["point", "delete", &deleted.point_id]);
    let (folder, old) = (fabric.coordinator_dir(0), fabric.dir().join("old-state"));
    fabric.coordinators[0].stop().await;
    crate::judges::run("cp", &["-a", &folder.to_string_lossy(), &old.to_string_lossy()]);
    restart_coordinator(&mut fabric, Program::native()).await;

    let undeleted = cli(&fabric, &["point", "undelete", &deleted.point_id]);
    assert!(undeleted.stderr.contains("not yet durable"), "{undeleted:?}");
    let points = [listed, deleted];
    for point in &points {
        lock(&fabric, point, "2h").await;
    }
    fabric.lose_coordinator(0);
    std::fs::rename(old, folder).expect("put back");
    restart_coordinator(&mut fabric, Program::native()).await;
    are_listed(&fabric, points.len()).await;
    points.iter().for_each(|point| assert_locked(&fabric, point));
    fabric.assert_restores_exactly(&points[1], "beta").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_wrong_clock_ends_a_lock() {
    if !std::path::Path::new(&libfaketime()).exists() {
        outrider_prerequisites::missing("libfaketime");
        return;
    }
    let mut fabric = started(quick("1s")).await;
    let brief = back_up(&fabric).await;
    done(&fabric, &["group", "edit", "g", "--lock-for", "20min"]);
    let right = back_up(&fabric).await;
    // By the right clock, this lock is over when it is set.
    restart_coordinator(&mut fabric, with_clock("-40m")).await;
    let behind = back_up(&fabric).await;
    assert!(saved_lock(&fabric, 0, &behind).await > HOUR / 4);
    eventually("the wrong clock is noticed", async || {
        let alarms = fabric.operator.status().await.map_err(|e| e.to_string())?.alarms;
        let count = |text| alarms.iter().filter(|alarm| alarm.contains(text)).count();
        let noticed = (count("ahead of the leading"), count("before the newest recovery point"));
        if noticed == (3, 1) { Ok(()) } else { Err(format!("{alarms:?}")) }
    })
    .await;
    refused(&fabric, &["point", "delete", &brief.point_id], "is behind most others");
    restart_coordinator(&mut fabric, with_clock("+5h")).await;
    let ahead = back_up(&fabric).await;
    let points = [right, behind, ahead];
    points.iter().for_each(|point| assert_locked(&fabric, point));

    // All clocks are ahead, so the leader trusts its own. It ends only the lock that has really run out.
    fabric.storage[0].replace(with_clock("+5h")).await;
    fabric.agents.iter_mut().for_each(|agent| agent.start_as(with_clock("+5h")));
    fabric.settled().await;
    eventually("a brief lock is set", async || {
        let until = SystemClock::new().unix_millis() + 5 * 3_600_000 + 3_000;
        let until = std::time::UNIX_EPOCH + Duration::from_millis(until);
        let until = humantime::format_rfc3339_millis(until).to_string();
        let outcome = cli(&fabric, &["point", "lock", &brief.point_id, "--until", &until]);
        if outcome.code == Some(0) { Ok(()) } else { Err(format!("{outcome:?}")) }
    })
    .await;
    lock_ends(&fabric, &brief).await;
    points.iter().for_each(|point| assert_locked(&fabric, point));

    restart_coordinator(&mut fabric, Program::native()).await;
    points.iter().for_each(|point| assert_locked(&fabric, point));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emptied_node_gets_the_remaining_time_and_a_lock_ends_when_all_nodes_confirm_it() {
    let plan = Plan { storage: 2, replicas: 2, min_durable: 1, ..quick("1s") };
    let mut fabric = started(plan).await;
    let long = back_up(&fabric).await;
    lock(&fabric, &long, "1h").await;
    let locked = Instant::now();
    let brief = back_up(&fabric).await;
    lock(&fabric, &brief, "5s").await;
    fabric.storage[1].kill();
    eventually("the brief lock is over by the clock", async || {
        let outcome = cli(&fabric, &["point", "delete", &brief.point_id]);
        assert_ne!(outcome.code, Some(0), "s2 has not confirmed it: {outcome:?}");
        if outcome.stderr.contains("all storage nodes confirm") {
            Ok(())
        } else {
            Err(outcome.stderr)
        }
    })
    .await;

    std::fs::remove_dir_all(fabric.storage_dir(1)).expect("emptied");
    let passed = locked.elapsed();
    fabric.storage[1].restart();
    fabric.storage[1].ready().await;
    fabric.accept_empty_storage("s2").await;
    let left = saved_lock(&fabric, 1, &long).await;
    assert!(HOUR / 2 < left && left <= HOUR - passed, "{left:?} after {passed:?}");
    lock_ends(&fabric, &brief).await;
    done(&fabric, &["point", "delete", &brief.point_id]);
    collected(&fabric).await;
    assert_locked(&fabric, &long);
}
