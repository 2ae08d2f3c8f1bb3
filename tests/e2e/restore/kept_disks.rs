//! The finished disks of a failed restore are listed until a retry uses them or they are discarded.

use std::path::PathBuf;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_disk::DiskWriter;
use outrider_hypervisor::history::ImageFile;
use outrider_lab::{CreateVm, DiskSource, Fault, FaultKind, MigrationKind};
use outrider_tests::command::{done, refused};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, files_of_restores, in_place, restored};
use outrider_tests::{Fabric, Plan};
use serde_json::Value;

const VM: &str = "ledger";

fn listed(fabric: &Fabric) -> Vec<Value> {
    let mut orphans =
        done(fabric, &["host", "orphans"])["orphans"].as_array().expect("a list").clone();
    orphans.retain(|orphan| orphan["what"] == "kept disks");
    orphans
}

fn refused_registration() -> Fault {
    Fault::new(FaultKind::JobFails {
        method: "RealizePlannedSystem".into(),
        code: 32768,
        description: "out of order".into(),
    })
}

/// Runs a restore that fails when its one disk is complete. Returns its job and that disk.
async fn fail_late(fabric: &Fabric, request: api::RestoreRequest) -> (String, PathBuf) {
    fabric.lab.set_fault(refused_registration().times(1)).await.expect("in force");
    let job = restored(fabric, request.clone()).await;
    let advice = format!("outrider host discard-disks {}", job.job_id);
    assert!(job.state == "failed" && job.reason.contains(&advice), "{job:?}");

    let kept = listed(fabric);
    let [kept] = &kept[..] else { panic!("one folder: {kept:?}") };
    assert!(kept["id"] == job.job_id && kept["point_id"] == request.point_id, "{kept}");
    (job.job_id, kept["chain"][0].as_str().expect("a disk").into())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_uses_the_disks_that_a_failed_restore_has_finished() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    let folder = fabric.dir().join("Volume2").join("named").display().to_string();
    let into_folder = api::RestoreRequest { folder, ..copy_to(&point, "beta", "copy") };
    for (name, request) in [("copy", into_folder), (VM, in_place(&point))] {
        let (_, disk) = fail_late(&fabric, request.clone()).await;
        let kept = ImageFile::read(&disk);

        let job = restored(&fabric, request).await;
        assert!(job.state.starts_with("completed"), "{job:?}");
        let vm = fabric.seen(name).await;
        fabric.assert_disks_are(&vm, &point).await;
        assert!(ImageFile::read(&vm.disks[0].chain[0]).is_proven(&kept), "written anew: {job:?}");
        assert_eq!(listed(&fabric), [] as [Value; 0]);
    }

    let files = files_of_restores(&fabric);
    assert!(!files.iter().any(|file| file.ends_with("outrider-restore.json")), "{files:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kept_disks_are_discarded_on_request_and_a_changed_one_is_neither_used_nor_deleted() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let request = copy_to(&point, "beta", "copy");

    let before = files_of_restores(&fabric);
    let (job, disk) = fail_late(&fabric, request.clone()).await;
    let discarded = done(&fabric, &["host", "discard-disks", &job]);
    assert_eq!(discarded["files"][0], disk.display().to_string());
    assert_eq!(files_of_restores(&fabric), before);
    refused(&fabric, &["host", "discard-disks", &job], "no host keeps disks");

    let (job, disk) = fail_late(&fabric, request.clone()).await;
    let mut writer = DiskWriter::open(&disk).expect("a disk");
    writer.write_at(3 * MIB, &[7; 4096]).expect("written");
    writer.close().expect("closed");

    let retry = restored(&fabric, request).await;
    assert!(retry.warnings.join("").contains("was not used"), "{retry:?}");
    fabric.assert_disks_are(&fabric.seen("copy").await, &point).await;
    refused(&fabric, &["host", "discard-disks", &job], "has changed since");
    assert!(disk.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kept_disk_of_a_vm_on_another_node_is_neither_deleted_nor_taken() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let (job, disk) = fail_late(&fabric, in_place(&point)).await;

    let disks = vec![DiskSource::InPlace(disk.clone())];
    let plain_vm = CreateVm { start: false, ..CreateVm::new("plain", "beta", "Volume1", disks) };
    fabric.lab.create_vm(plain_vm).await.expect("created");
    fabric.operator.placed_on("plain", "beta").await;
    refused(&fabric, &["host", "discard-disks", &job], "a VM on host beta");

    let retry = restored(&fabric, in_place(&point)).await;
    assert!(retry.state.starts_with("completed"), "{retry:?}");
    assert!(disk.exists());
    assert!(retry.warnings.concat().contains("a VM on host beta"), "{retry:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_uses_kept_disks_after_the_vm_has_migrated_and_was_renamed() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    for (host, name) in [("beta", VM), ("alpha", "books")] {
        let (_, disk) = fail_late(&fabric, in_place(&point)).await;
        let kept = ImageFile::read(&disk);
        fabric.lab.migrate(VM, host, MigrationKind::Quick).await.expect("migrated");
        if name != VM {
            fabric.lab.rename_vm(VM, name).await.expect("renamed");
        }
        fabric.operator.placed_on(name, host).await;

        let job =
            restored(&fabric, api::RestoreRequest { power_on: true, ..in_place(&point) }).await;
        assert!(job.state.starts_with("completed"), "{job:?}");
        let vm = fabric.seen(name).await;
        assert!(ImageFile::read(&vm.disks[0].chain[0]).is_proven(&kept), "written anew: {job:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_rollback_has_the_code_of_the_hypervisors_refusal() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let (job, _) = fail_late(&fabric, in_place(&point)).await;
    let refusal_code = fabric.operator.ended(&job).await.error_code;

    // The second failure is that of the old VM.
    fabric.lab.set_fault(refused_registration().times(2)).await.expect("in force");
    let job = restored(&fabric, in_place(&point)).await;

    assert!(job.reason.contains("could not be brought back"), "{job:?}");
    assert_eq!(job.error_code, refusal_code);
}
