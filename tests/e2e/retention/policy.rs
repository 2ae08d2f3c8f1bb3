//! Retention never surprises: only a change of retention expires points, and it says how many.

use outrider_api::BackupKind;
use outrider_lab::DiskSource;
use outrider_tests::command::{cli, done, refused};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, eventually};

use crate::retention::lifecycle::quick;

const VM: &str = "erp";

/// Backs the VM up several times, and returns the ids of the points.
async fn history(fabric: &Fabric, times: usize) -> Vec<String> {
    let mut points = Vec::new();
    for _ in 0..times {
        points.push(fabric.operator.backed_up(VM, BackupKind::Incremental).await.point_id);
    }
    points
}

async fn only_these_are_left(fabric: &Fabric, expected: &[String]) {
    eventually("the other points expire", async || {
        let points = fabric.operator.points(VM).await;
        let left: Vec<String> = points.into_iter().map(|point| point.point_id).collect();
        if left == expected { Ok(()) } else { Err(format!("{left:?}, not {expected:?}")) }
    })
    .await;
}

async fn consent_is_asked(fabric: &Fabric, asked: bool) {
    eventually("the alarm follows", async || {
        let alarms = fabric.operator.status().await.map_err(|e| e.to_string())?.alarms;
        let asks = alarms.iter().any(|a| a.contains("outrider group retention accept rest"));
        if asks == asked { Ok(()) } else { Err(format!("{alarms:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn points_of_a_deleted_group_stay_until_an_operator_accepts_the_new_policy() {
    let fabric = Fabric::start(quick("1h")).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    done(&fabric, &["group", "create", "archive", "--vm", VM]);
    done(&fabric, &["group", "create", "rest", "--match", "*"]);
    done(&fabric, &["group", "retention", "set", "rest", "--keep-last", "3"]);
    let old = history(&fabric, 4).await;
    let deleted = done(&fabric, &["group", "remove", "archive", "--keep-points"]);
    assert!(deleted["expiring"] == 0 && deleted["former_policy"] == 1, "{deleted}");
    consent_is_asked(&fabric, true).await;

    // The new policy expires new points only.
    let new = history(&fabric, 4).await;
    only_these_are_left(&fabric, &[&old[..], &new[1..]].concat()).await;
    let why = done(&fabric, &["point", "why", &old[0]]);
    assert!(why["point"]["reasons"].to_string().contains("former retention policy"), "{why}");

    // An undeleted point outlasts the next expiry.
    let undeleted = done(&fabric, &["point", "undelete", &new[0]]);
    assert_eq!(undeleted["points"][0]["held_by"], "op", "{undeleted}");
    let accepted = cli(&fabric, &["group", "retention", "accept", "rest"]);
    assert!(accepted.stderr.contains("4 recovery points expire now"), "{accepted:?}");
    only_these_are_left(&fabric, &new).await;
    consent_is_asked(&fabric, false).await;
    assert_eq!(done(&fabric, &["point", "release", &new[0]])["expiring"], 1);
    only_these_are_left(&fabric, &new[1..]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preview_and_set_read_their_options_alike() {
    let fabric = Fabric::start(quick("1h")).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    done(&fabric, &["group", "create", "g", "--vm", VM]);
    done(&fabric, &["group", "retention", "set", "g", "--keep-last", "10"]);
    let points = history(&fabric, 5).await;
    let steps = [("--keep-yearly", "1", 0), ("--keep-last", "4", 1), ("--keep-last", "0", 1)];
    let mut expired = 0;
    for (option, number, expiring) in steps {
        for scope in [&["--group", "g"][..], &["--vm", VM], &[]] {
            let preview = [&["group", "retention", "show", option, number][..], scope].concat();
            assert_eq!(done(&fabric, &preview)["expiring"], expiring, "{preview:?}");
        }
        let set = done(&fabric, &["group", "retention", "set", "g", option, number]);
        assert_eq!(set["expiring"], expiring, "{option} {number}");
        expired += expiring;
        only_these_are_left(&fabric, &points[expired..]).await;
    }
    refused(&fabric, &["group", "retention", "show", "--keep-yearly", "0"], "keep nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_point_with_a_detached_or_swapped_disk_is_held() {
    let fabric = Fabric::start(quick("1h")).await;
    let disk = || DiskSource::Empty { size: 4 * MIB, block_size: 1 << 20 };
    fabric.vm_with(VM, "alpha", vec![disk(), disk()]).await;
    done(&fabric, &["group", "create", "g", "--vm", VM]);
    done(&fabric, &["group", "retention", "set", "g", "--keep-last", "3"]);
    let mut held = history(&fabric, 2).await.split_off(1);
    let warned = async |words: &str| {
        let job = fabric.operator.backup(VM, BackupKind::Incremental).await;
        let job = fabric.operator.done(&job.job_id).await;
        assert!(job.warnings.iter().any(|warning| warning.contains(words)), "{job:?}");
        job.point_id
    };
    fabric.lab.replace_disk(VM, 1, disk()).await.expect("replaced");
    held.push(warned("was replaced").await);
    fabric.lab.remove_disk(VM, 1).await.expect("removed");
    warned("has disappeared").await;
    let newest = history(&fabric, 3).await;
    only_these_are_left(&fabric, &[&held[..], &newest[..]].concat()).await;
    done(&fabric, &["point", "release", &held[0], &held[1]]);
    only_these_are_left(&fabric, &newest).await;
}
