//! Copies and restores show in the status of a VM and in the list of jobs.

use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, restored};
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

use super::targets::{backed_up, minio, target};
use crate::retention::lifecycle::{collected, quick};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_follows_copies_and_restores_and_a_missed_objective_is_an_alarm() {
    let fabric = Fabric::start(Plan::default()).await;
    let point = backed_up(&fabric, 4 * MIB).await;
    let facts = async || fabric.operator.vm("ledger").await.expect("known").recovery.expect("set");
    done(&fabric, &["group", "edit", "nightly", "--max-copy-age", "1ms", "--match", "*"]);
    assert!(fabric.alarm("objective-missed").await.what.contains("no off-site copy"));

    let folder = fabric.dir().join("nas");
    target(&fabric, "add nas", &[text(&folder)]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    done(
        &fabric,
        &["group", "edit", "nightly", "--max-copy-age", "1d", "--min-immutability", "7d"],
    );
    let copied = facts().await;
    assert_eq!([copied.point_unix_ms, copied.copy_unix_ms], [point.taken_unix_ms; 2]);
    assert_eq!([copied.immutable_until_unix_ms, copied.restored_unix_ms], [0; 2]);
    assert_eq!(copied.missed, ["immutability"], "a folder has no locks");

    restored(&fabric, copy_to(&point, "beta", "trial")).await;
    assert!(facts().await.restored_unix_ms > point.taken_unix_ms);
    fabric.seen("trial").await;
    let status = cli(&fabric, &["status", "--json"]).json()["status"].take();
    assert_eq!(status["recovery"]["vms"], 1, "the restored copy needs no backup yet: {status}");
    assert_eq!(
        status["recovery"]["immutability"],
        json!({"vms": 0, "earliest_unix_ms": 0, "missed": 1, "exempt": 0})
    );

    target(&fabric, "remove nas", &[]);
    assert_eq!(facts().await.copy_unix_ms, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_is_immutable_for_as_long_as_its_bucket_locks_its_newest_copy() {
    let Some(server) = minio() else { return };
    let fabric = Fabric::start(Plan::default()).await;
    let point = backed_up(&fabric, 4 * MIB).await;
    let facts = async || fabric.operator.vm("ledger").await.expect("known").recovery.expect("set");
    let run = |work| cli(&fabric, &["target", work, "cloud", "--wait", "--timeout", "2m"]);
    target(&fabric, "add cloud --credentials", &[text(&server.credentials_file()), &server.url()]);
    target(&fabric, "policy add p --group nightly --to cloud", &[]);
    done(&fabric, &["group", "edit", "nightly", "--min-immutability", "7d"]);
    run("copy");
    assert!(fabric.alarm("objective-missed").await.what.contains("immutable for"));
    assert_eq!(facts().await.immutable_until_unix_ms, 0);

    for (days, missed) in [(2, &["immutability"][..]), (7, &[])] {
        target(&fabric, "edit cloud --immutable-for", &[&format!("{days}d")]);
        run("maintain");
        let locked = facts().await;
        assert!(
            locked.immutable_until_unix_ms >= point.taken_unix_ms + days * 86_400_000,
            "{locked:?}"
        );
        assert_eq!(locked.missed, missed);
    }

    let before = facts().await;
    assert!(server.destroy_objects("").expect("the server answers") > 0);
    run("verify");
    let after = facts().await;
    assert_eq!(after.copy_unix_ms, point.taken_unix_ms);
    assert!(after.immutable_until_unix_ms >= before.immutable_until_unix_ms, "{after:?}");
}

async fn newest_job(fabric: &Fabric, kind: &str) -> Value {
    eventually(&format!("a completed {kind} is listed with its log"), async || {
        let listed =
            cli(fabric, &["job", "list", "--kind", kind, "--state", "completed", "--json"]).json();
        let id = listed["jobs"][0]["job_id"].as_str().ok_or_else(|| listed.to_string())?;
        let job = done(fabric, &["job", "show", id])["job"].take();
        let log = if kind == "backup" { "steps" } else { "attempts" };
        assert!(job[log][0].is_object(), "{job}");
        Ok(job)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_work_of_storage_nodes_is_listed_and_the_logs_survive_the_leader() {
    let mut fabric = Fabric::start(Plan { coordinators: 3, ..quick("1s") }).await;
    let point = backed_up(&fabric, 4 * MIB).await;
    target(&fabric, "add nas", &[text(&fabric.dir().join("nas"))]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    for work in ["copy", "verify", "maintain"] {
        target(&fabric, work, &["nas", "--wait", "--timeout", "2m"]);
    }
    done(&fabric, &["point", "delete", "--last", &point.point_id]);
    collected(&fabric).await;
    target(&fabric, "retrieve nas --wait --timeout 2m --point", &[&point.point_id]);

    let mut jobs = Vec::new();
    for kind in ["retrieval", "copy", "verification", "maintenance", "garbage-collection", "backup"]
    {
        jobs.push(newest_job(&fabric, kind).await);
    }
    let of_vm = done(&fabric, &["job", "list", "--vm", "ledger"]).to_string();
    assert!(of_vm.contains("retrieval") && !of_vm.contains("maintenance"), "{of_vm}");

    let leader = fabric.operator.status().await.expect("a status").leader_id as usize - 1;
    fabric.coordinators[leader].kill();
    newest_job(&fabric, "copy").await;
    for job in [&jobs[1], &jobs[2], &jobs[5]] {
        let shown = done(&fabric, &["job", "show", job["job_id"].as_str().expect("an id")]);
        for key in ["steps", "attempts", "reason"] {
            assert_eq!(shown["job"][key], job[key]);
        }
    }
    refused(
        &fabric,
        &["job", "cancel", jobs[1]["job_id"].as_str().expect("an id")],
        "storage nodes",
    );
}
