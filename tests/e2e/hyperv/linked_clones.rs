//! A template whose linked clone is off, on another node.

use std::path::PathBuf;

use outrider_api::BackupKind;
use outrider_disk::DiskWriter;
use outrider_lab::{CreateVm, DiskSource};
use outrider_tests::command::{cli, done};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{in_place, report};
use outrider_tests::{Fabric, Plan, eventually};

const TEMPLATE: &str = "template";

/// Returns the disk of the template. The clone's is in another folder.
async fn add_clone(fabric: &Fabric) -> PathBuf {
    let parent = fabric.seen(TEMPLATE).await.disks[0].chain[0].clone();
    let child = fabric.dir().join("Volume1/clone.vhdx");
    DiskWriter::create_child(&child, &parent, None).expect("made").close().expect("closed");

    let clone = CreateVm::new("clone", "beta", "Volume1", vec![DiskSource::InPlace(child)]);
    fabric.lab.create_vm(CreateVm { start: false, ..clone }).await.expect("created");
    parent
}

async fn stopped_template() -> Fabric {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(TEMPLATE, "alpha", 4 * MIB).await;
    fabric.lab.stop_vm(TEMPLATE).await.expect("stopped");
    fabric
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_backup_merges_into_the_parent_of_a_clone_on_another_node() {
    let fabric = stopped_template().await;
    fabric.operator.backed_up(TEMPLATE, BackupKind::Full).await;
    add_clone(&fabric).await;

    let job = fabric.operator.backup(TEMPLATE, BackupKind::Incremental).await;
    let job = fabric.operator.ended(&job.job_id).await;
    assert!(job.state == "failed" && job.reason.contains("a VM on host beta"), "{job:?}");

    fabric.lab.user_checkpoint(TEMPLATE, "sealed").await.expect("made");
    fabric.operator.backed_up(TEMPLATE, BackupKind::Incremental).await;

    // The removal of the template would merge that checkpoint.
    for mode in [&["--dry-run", "--check"][..], &["--wait"]] {
        let refusal = cli(&fabric, &[&["restore", "--vm", TEMPLATE, "--overwrite"], mode].concat());
        assert_ne!(refusal.code, Some(0), "{refusal:?}");
        assert!(format!("{refusal:?}").contains("breaks the linked clones"), "{refusal:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_answer_of_a_node_no_job_changes_a_possible_parent() {
    let mut fabric = stopped_template().await;
    let point = fabric.operator.backed_up(TEMPLATE, BackupKind::Full).await;
    fabric.agent("beta").kill();
    let parent = add_clone(&fabric).await;
    let content = std::fs::read(&parent).expect("read");

    let backup = fabric.operator.backup(TEMPLATE, BackupKind::Incremental).await;
    eventually("the backup names the silent host", async || {
        let job = format!("{:?}", fabric.operator.job(&backup.job_id).await);
        if job.contains("host beta has not said") { Ok(()) } else { Err(job) }
    })
    .await;
    fabric.operator.cancel(&backup.job_id).await.expect("cancelled");
    fabric.operator.ended(&backup.job_id).await;

    let refusal = cli(&fabric, &["rollback", "--vm", TEMPLATE, "--wait"]);
    assert_ne!(refusal.code, Some(0), "{refusal:?}");
    assert!(format!("{refusal:?}").contains("--force accepts this"), "{refusal:?}");
    done(&fabric, &["rollback", "--vm", TEMPLATE, "--force", "--dry-run", "--check"]);

    let reported = report(&fabric, in_place(&point)).await;
    assert!(reported.contains("host beta has not said"), "{reported}");
    assert!(std::fs::read(&parent).expect("kept") == content);
}
