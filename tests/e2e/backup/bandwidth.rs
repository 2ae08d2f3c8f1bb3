//! The bandwidth window of a host pauses jobs, and they go on afterwards.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{GateSpec, GuestWrite, WaitFor};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::http::{get, metric};
use outrider_tests::restores::copy_to;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};

/// Settings that pause all transfers of a host for the next days.
fn paused() -> String {
    let later = jiff::ZonedDateTime::now().checked_add(jiff::Span::new().days(3)).expect("a date");
    let day = later.strftime("%A");
    format!("[bandwidth]\nlimit = 0\nwindows = [{{ hours = \"{day}\", limit = \"none\" }}]\n")
}

/// Waits until a job shows that it is paused.
async fn until_paused(fabric: &Fabric, job: &api::Job, jobs: &str) {
    let says = format!("pauses {jobs} until ");
    eventually("the job shows the pause", async || {
        let job = fabric.operator.job(&job.job_id).await.map_err(|e| e.to_string())?;
        if job.reason.contains(&says) { Ok(()) } else { Err(format!("{job:?}")) }
    })
    .await;
    let listed = fabric.operator.cli(&["job", "list", "--json"]);
    assert!(listed.stdout.contains(&says), "{listed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_keeps_the_progress_of_jobs_and_a_limit_slows_them_down() {
    let plan = Plan { hosts: vec!["alpha".to_owned()], ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm("web", "alpha", 64 * MIB).await;
    fabric.vm("new", "alpha", 8 * MIB).await;
    let gate = GateSpec { vm: "web".to_owned(), host: None, budget: 8 * MIB };
    let gate = fabric.lab.set_gate(gate).await.expect("a gate");
    let begun = fabric.operator.backup("web", BackupKind::Full).await;
    fabric.lab.wait(WaitFor::GateBlocked { gate }, DEADLINE).await.expect("it reads");

    fabric.restart_agent_with("alpha", &paused()).await;
    fabric.lab.release_gate(gate).await.expect("open");
    until_paused(&fabric, &begun, "backups").await;
    let waiting = fabric.operator.backup("new", BackupKind::Full).await;
    until_paused(&fabric, &waiting, "backups").await;
    assert_eq!(fabric.seen("web").await.checkpoints.len(), 1, "it continues with its checkpoint");
    assert_eq!(fabric.seen("new").await.checkpoints.len(), 0, "a checkpoint would only grow");

    fabric.restart_agent_with("alpha", "[bandwidth]\nlimit = \"4 MiB\"").await;
    fabric.operator.done(&waiting.job_id).await;
    let ended = fabric.operator.done(&begun.job_id).await;
    let stats = ended.stats.expect("figures");
    // A slow machine takes longer, but none may be faster. Short bursts are allowed.
    let allowed = stats.duration_ms * 4 * MIB / 1000 + 4 * MIB;
    assert!(stats.sent_bytes <= allowed, "{allowed} bytes allowed: {stats:?}");
    let metrics = get(fabric.agent("alpha").observability().await, "/metrics");
    assert_eq!(metric(&metrics, "outrider_node_backup_limit_bytes"), Some(4.0 * MIB as f64));
    let waited = metric(&metrics, "outrider_node_backup_limited_seconds_total");
    assert!(waited.is_some_and(|seconds| seconds > 0.0), "{metrics}");
    assert_eq!(fabric.lab.truth_list("web").await.expect("a list").len(), 1, "one checkpoint");
    fabric.assert_clean("web").await;

    fabric.restart_agent_with("alpha", &paused()).await;
    let point = fabric.operator.point("web", &ended.point_id).await;
    let restore = fabric.operator.restore(copy_to(&point, "alpha", "copy")).await.expect("begun");
    until_paused(&fabric, &restore, "restores").await;
    fabric.restart_agent_with("alpha", "").await;
    fabric.operator.done(&restore.job_id).await;
    fabric.assert_disks_are(&fabric.seen("copy").await, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_obeys_the_restore_limits_of_the_host_and_of_the_coordinators() {
    let plan = Plan { hosts: vec!["alpha".to_owned()], ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm("web", "alpha", 96 * MIB).await;
    let point = fabric.operator.backed_up("web", BackupKind::Full).await;

    // More than the requests that begin together, before any of them has used up the limit.
    fabric.lab.guest_write(GuestWrite::at("web", 0, 0, 48 * MIB, 7)).await.expect("written");

    fabric.restart_agent_with("alpha", &paused()).await;
    done(&fabric, &["host", "limit", "alpha", "--restores", "64KiB"]);
    let request = api::RollbackRequest { vm: "web".into(), ..Default::default() };
    let rollback = fabric.operator.roll_back(request).await.expect("begun");
    until_paused(&fabric, &rollback, "restores").await;
    assert_eq!(fabric.seen("web").await.enabled_state, 2, "it runs until the pause has ended");

    fabric.restart_agent_with("alpha", "").await;
    let address = fabric.agent("alpha").observability().await;
    eventually("it waits for the limit of the coordinators", async || {
        let waited =
            metric(&get(address, "/metrics"), "outrider_node_restore_limited_seconds_total");
        if waited > Some(0.0) { Ok(()) } else { Err(format!("{waited:?}")) }
    })
    .await;

    done(&fabric, &["host", "limit", "alpha", "--restores", "0"]);
    fabric.operator.done(&rollback.job_id).await;
    fabric.assert_disks_are(&fabric.seen("web").await, &point).await;
}
