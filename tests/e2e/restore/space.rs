//! Where the disks of a restore go, and that no restore takes the space that running VMs need.

use std::path::{Path, PathBuf};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_disk::vhdx::{CreateOptions, VhdxWriter};
use outrider_lab::{DiskSource, Fault, FaultKind, HoldSpec, NicSetup, VmSetup, WaitFor, When};
use outrider_proto::error_code::LOW_SPACE;
use outrider_tests::command::{done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{OldFile, copy_to, files_of_restores, in_place, restored};
use outrider_tests::small_disk::SmallDisk;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};

const VM: &str = "ledger";

async fn report_as_full(fabric: &Fabric, volume: &str) {
    let low_space = FaultKind::LowSpace { csv: volume.into(), free: MIB };
    fabric.lab.set_fault(Fault::new(low_space)).await.expect("in force");
}

async fn assert_volumes(fabric: &Fabric, vm: &str, volumes: &[&str]) {
    let disks = fabric.seen(vm).await.disks;
    assert_eq!(disks.len(), volumes.len());
    for (disk, volume) in disks.iter().zip(volumes) {
        assert!(disk.chain[0].starts_with(fabric.dir().join(volume)), "{volume}: {disk:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_place_each_disk_returns_to_its_volume_and_a_flawless_restore_has_no_warning() {
    let fabric = Fabric::start(Plan::default()).await;
    let data_disk = fabric.dir().join("Volume2").join("data.vhdx");
    let created = VhdxWriter::create(&data_disk, &CreateOptions::dynamic(8 * MIB));
    created.and_then(VhdxWriter::close).expect("a new disk");

    let system_disk = DiskSource::Empty { size: 8 * MIB, block_size: 1 << 20 };
    fabric.vm_with(VM, "alpha", vec![system_disk, DiskSource::InPlace(data_disk.clone())]).await;
    let adapter = VmSetup { nics: vec![NicSetup::on("External")], ..VmSetup::default() };
    fabric.lab.set_up_vm(VM, adapter).await.expect("set up");
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    let old_disk = OldFile::at(&data_disk);
    let copy = api::RestoreRequest { disconnect: true, ..copy_to(&point, "alpha", "copy") };
    for request in [copy, api::RestoreRequest { power_on: true, ..in_place(&point) }] {
        let job = restored(&fabric, request).await;
        assert_eq!((job.state.as_str(), &job.warnings), ("completed", &Vec::new()), "{job:?}");
    }

    assert_volumes(&fabric, VM, &["Volume1", "Volume2"]).await;
    let vm = fabric.seen(VM).await;
    fabric.assert_disks_are(&vm, &point).await;
    assert!(vm.rights && old_disk.is_deleted() && vm.disks[1].chain == [data_disk], "{vm:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_test_restore_takes_a_volume_with_room_or_raises_an_alarm() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    fabric.vm("shop", "alpha", 16 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.operator.backed_up("shop", BackupKind::Full).await;
    let files_before = files_of_restores(&fabric);

    let test_restore = async |vm: &str| {
        let rule = ["--test-restore-every", "30d", "--test-restore-check", "disks"];
        done(&fabric, &[&["group", "create", vm, "--vm", vm, "--every", "0s"], &rule[..]].concat());

        let proof = eventually("the test restore has a result", async || {
            let vm = fabric.operator.vm(vm).await.map_err(|e| e.to_string())?;
            vm.proof.ok_or_else(|| "none yet".to_owned())
        });
        fabric.operator.ended(&proof.await.job_id).await
    };

    report_as_full(&fabric, "Volume1").await;
    let job = test_restore(VM).await;
    assert_eq!(job.state, "completed", "{job:?}");

    report_as_full(&fabric, "Volume2").await;
    let job = test_restore("shop").await;
    assert_eq!(job.error_code, LOW_SPACE.code, "{job:?}");
    for part in ["Volume", "needs", "1.0 MiB are free", "--test-restore-folder"] {
        assert!(job.reason.contains(part), "{part}: {job:?}");
    }
    assert_eq!(files_of_restores(&fabric), files_before);

    eventually("the failure raises an alarm", async || {
        let alarms = fabric.operator.cli(&["alarm", "list"]).stdout;
        if alarms.contains("proof-failed") { Ok(()) } else { Err(alarms) }
    })
    .await;
}

/// Starts a restore to the small disk. After its checks, another program leaves it only so many bytes.
/// Returns the job and that program's file.
async fn start_and_crowd(
    fabric: &Fabric,
    request: api::RestoreRequest,
    disk: &SmallDisk,
    free_bytes: u64,
) -> (String, PathBuf) {
    let target_folder = text(&disk.path.join(&request.name)).to_owned();
    let method = if request.instant { "RealizePlannedSystem" } else { "ImportSystemDefinition" };
    let spec = HoldSpec { method: method.into(), vm: None, host: None, when: When::Before };
    let hold = fabric.lab.hold(spec).await.expect("a hold");

    let job =
        fabric.operator.restore(api::RestoreRequest { folder: target_folder, ..request }).await;
    let job_id = job.expect("it fits").job_id;
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it has begun");

    let filler = disk.path.join("filler");
    std::fs::write(&filler, vec![1; (disk.free_bytes() - free_bytes) as usize]).expect("written");
    fabric.lab.release(hold).await.expect("released");
    (job_id, filler)
}

async fn wait_for_reason(fabric: &Fabric, job_id: &str, reason: &str) {
    eventually(reason, async || {
        let job = fabric.operator.job(job_id).await.map_err(|e| e.to_string())?;
        assert_eq!(job.ended_unix_ms, 0, "{job:?}");
        if job.reason.contains(reason) { Ok(()) } else { Err(format!("{job:?}")) }
    })
    .await;
}

fn is_empty(folder: &Path) -> bool {
    std::fs::read_dir(folder).map_or(true, |mut entries| entries.next().is_none())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_writer_leaves_the_reserve_also_if_another_program_takes_the_space_meanwhile() {
    if !SmallDisk::is_supported() {
        return;
    }
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    // The reserve is 8 MiB. The 8 MiB of data would fit into what is left, but not beside that.
    let disk = SmallDisk::mount(&fabric.dir().join("small"), 80 * MIB);
    let copy = api::RestoreRequest { disconnect: true, ..copy_to(&point, "alpha", "copy") };
    let (job_id, filler) = start_and_crowd(&fabric, copy.clone(), &disk, 12 * MIB).await;
    let job = fabric.operator.ended(&job_id).await;
    assert_eq!(job.error_code, LOW_SPACE.code, "{job:?}");
    assert!(job.reason.contains("8.0 MiB are reserved for running VMs"), "{job:?}");
    assert!(job.host_clean && !disk.path.join("copy").exists(), "{job:?}");

    let folder = disk.path.join("disks");
    let target = ["--point", &point.point_id, "--disk", "1", "--to", text(&folder)];
    refused(&fabric, &[&["export"], &target[..]].concat(), "lacks space");
    let on_host = ["disk", "restore", "--to-host", "alpha", "--wait"];
    refused(&fabric, &[&on_host[..], &target[..]].concat(), "lacks space");
    assert!(is_empty(&folder));

    // The VM of an instant recovery already runs, so its job waits.
    std::fs::remove_file(filler).expect("removed");
    let instant = api::RestoreRequest { instant: true, ..copy };
    let (job_id, filler) = start_and_crowd(&fabric, instant, &disk, 7 * MIB).await;
    wait_for_reason(&fabric, &job_id, "its disks are copied when you free space").await;
    assert_eq!(fabric.seen("copy").await.enabled_state, 2);

    std::fs::remove_file(filler).expect("removed");
    wait_for_reason(&fabric, &job_id, "shut the VM down once").await;
}
