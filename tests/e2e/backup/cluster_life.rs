//! Backups in a cluster's daily life: shared volumes, drains, moves to another cluster, and limits
//! and pauses that operators set.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{
    CheckpointOnMigration, CreateVm, DiskSource, Fault, FaultKind, GateSpec, WaitFor,
};
use outrider_settings::policy::PolicyChanges;
use outrider_tests::command::{cli, done, refused};
use outrider_tests::fabric::MIB;
use outrider_tests::http::{get, metric};
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};

const GIB: u64 = 1 << 30;

async fn job_shows(fabric: &Fabric, job: &api::Job, text: &str) {
    eventually(&format!("the job shows {text:?}"), async || {
        let job = fabric.operator.job(&job.job_id).await.map_err(|e| e.to_string())?;
        if job.reason.contains(text) { Ok(()) } else { Err(format!("{job:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_share_a_volume_keep_to_central_limits_and_give_way_to_a_drain() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 64 * MIB).await;
    fabric.vm("db", "beta", 8 * MIB).await;
    let policy = PolicyChanges { checkpoint_space: Some(40 * GIB), ..PolicyChanges::default() };
    fabric.operator.group("all", &["web", "db"], policy).await;
    let space = FaultKind::LowSpace { csv: "Volume1".into(), free: 54 * GIB };
    fabric.lab.set_fault(Fault::new(space)).await.expect("in force");
    fabric.lab.set_checkpoint_on_migration(CheckpointOnMigration::Blocks).await.expect("set");

    refused(&fabric, &["host", "limit", "alpha", "--backups", "50"], "at least 64 KiB");
    done(&fabric, &["host", "limit", "alpha", "--backups", "64KiB"]);
    let metrics = fabric.agent("alpha").observability().await;
    eventually("the agent has the limit", async || {
        let limit = metric(&get(metrics, "/metrics"), "outrider_node_backup_limit_bytes");
        if limit == Some(65536.0) { Ok(()) } else { Err(format!("{limit:?}")) }
    })
    .await;
    let gate = GateSpec { vm: "web".to_owned(), host: None, budget: MIB };
    let gate = fabric.lab.set_gate(gate).await.expect("a gate");
    let web = fabric.operator.backup("web", BackupKind::Full).await;
    fabric.lab.wait(WaitFor::GateBlocked { gate }, DEADLINE).await.expect("it reads");
    // From here on, only the limit keeps the backup from ending.
    fabric.lab.release_gate(gate).await.expect("open");

    let db = fabric.operator.backup("db", BackupKind::Full).await;
    job_shows(&fabric, &db, "40960 MiB are reserved for the checkpoints of other backups").await;
    assert!(fabric.seen("db").await.checkpoints.is_empty());

    assert_eq!(fabric.lab.drain_host("alpha").await.expect("tried").len(), 1, "web stays");
    job_shows(&fabric, &web, "could not move VM").await;
    assert!(fabric.seen("web").await.checkpoints.is_empty());
    done(&fabric, &["group", "edit", "all", "--bandwidth-limit", "4MiB"]);
    assert_eq!(fabric.lab.drain_host("alpha").await.expect("repeated"), []);

    fabric.operator.done(&db.job_id).await;
    let web = fabric.operator.done(&web.job_id).await;
    assert_eq!(web.host, "beta", "{web:?}");
    let stats = web.stats.expect("figures");
    // A slow machine takes longer, but none may be faster. Short bursts are allowed.
    let allowed = stats.duration_ms * 4 * MIB / 1000 + 4 * MIB;
    assert!(stats.sent_bytes <= allowed, "{allowed} bytes allowed: {stats:?}");
    let point = fabric.operator.point("web", &web.point_id).await;
    fabric.assert_exports_exactly(&point).await;
    fabric.assert_clean("web").await;

    assert_eq!(done(&fabric, &["vm", "pause", "web"])["vm"]["paused_by"], "op");
    eventually("the VM shows as paused", async || {
        let vm = fabric.operator.vm("web").await.map_err(|e| e.to_string())?;
        if vm.condition == "paused" { Ok(()) } else { Err(format!("{vm:?}")) }
    })
    .await;
    assert_eq!(done(&fabric, &["vm", "resume", "web"])["vm"]["paused_by"], "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_moves_to_another_cluster_stays_in_its_group_and_keeps_its_points() {
    let settings = "orphans = { every = \"100ms\", absent_after = \"300ms\" }\n".to_owned();
    let fabric = Fabric::start(Plan { coordinator_settings: settings, ..Plan::default() }).await;
    let far = fabric.second_cluster("far", "gamma").await;
    let made = fabric.vm("web", "alpha", 8 * MIB).await;
    fabric.operator.group("nightly", &["web"], PolicyChanges::default()).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    let old = done(&fabric, &["vm", "list"])["vms"][0]["vm"].as_str().expect("an id").to_owned();

    fabric.lab.stop_vm("web").await.expect("off");
    let disk = fabric.dir().join("moved.vhdx");
    std::fs::copy(&fabric.seen("web").await.disks[0].chain[0], &disk).expect("copied");
    fabric.lab.delete_vm("web").await.expect("deleted");
    let moved = CreateVm::new("web", "gamma", "Volume1", vec![DiskSource::CopyOf(disk)]);
    assert_eq!(far.lab.create_vm(moved).await.expect("imported").id, made.id);

    let new = format!("far/{}", made.id);
    eventually("it is listed once, in its new cluster", async || {
        let vms = cli(&fabric, &["vm", "list", "--json"]).json()["vms"].take();
        if vms[0]["vm"] == new && vms[1].is_null() { Ok(()) } else { Err(vms.to_string()) }
    })
    .await;
    done(&fabric, &["backup", "run", "--group", "nightly", "--wait"]);
    assert_eq!(fabric.operator.points(&old).await.len(), 2);
    assert_eq!(done(&fabric, &["vm", "inherit", &new, "--from", &old])["points"], 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_is_imported_beside_its_stopped_original_is_an_alarm_until_it_inherits() {
    let fabric = Fabric::start(Plan::default()).await;
    let far = fabric.second_cluster("far", "gamma").await;
    let made = fabric.vm("web", "alpha", 8 * MIB).await;
    fabric.operator.group("nightly", &["web"], PolicyChanges::default()).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    let old = done(&fabric, &["vm", "list"])["vms"][0]["vm"].as_str().expect("an id").to_owned();

    fabric.lab.stop_vm("web").await.expect("off");
    let disk = fabric.dir().join("exported.vhdx");
    std::fs::copy(&fabric.seen("web").await.disks[0].chain[0], &disk).expect("copied");
    let imported = CreateVm::new("web", "gamma", "Volume1", vec![DiskSource::CopyOf(disk)]);
    assert_eq!(far.lab.create_vm(imported).await.expect("imported").id, made.id);

    let new = format!("far/{}", made.id);
    eventually("the alarm advises the command", async || {
        let alarm = fabric.alarm("backup-missing").await;
        let is_advised = alarm.next.contains(&format!("outrider vm inherit {new} --from {old}"));
        if is_advised { Ok(()) } else { Err(format!("{alarm:?}")) }
    })
    .await;

    let preview = done(&fabric, &["vm", "inherit", &new, "--from", &old, "--dry-run"]);
    assert!(preview["kept_points"] == 1 && preview["group"] == "nightly", "{preview}");
    assert!(fabric.operator.points(&new).await.is_empty());

    assert_eq!(done(&fabric, &["vm", "inherit", &new, "--from", &old])["kept_points"], 1);
    done(&fabric, &["backup", "run", "--vm", &new, "--wait"]);
    assert_eq!(fabric.operator.points(&new).await.len(), 2);
}
