//! A restore changes only what its plan says. [`RestoreAudit`] compares everything on the simulated
//! cluster before and after each restore, so these tests only set the scene.

mod interruptions;
mod untidy_vms;

use std::path::{Path, PathBuf};

use outrider_disk::{DiskFormat, DiskKind, DiskWriter, NewDisk};
use outrider_lab::{DiskConfiguration, DiskSource, Fault, FaultKind, NicSetup, VmSetup, VmShape};
use outrider_tests::command::{done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::footprint::RestoreAudit;
use outrider_tests::restores::group;
use outrider_tests::{Fabric, Plan, eventually};

const DISK_BYTES: u64 = 4 * MIB;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_clustered_vm_is_restored_in_place_with_no_difference_outside_the_plan() {
    let fabric = start_fabric().await;
    create_production_vm(&fabric, "web").await;
    fabric.vm("neighbour", "alpha", DISK_BYTES).await;
    let folder = fabric.dir().join("Volume1/Production");
    done(&fabric, &["group", "create", "production", "--every", "0s", "--folder", text(&folder)]);

    let mut audit = RestoreAudit::new(&fabric);
    let point = audit.back_up("web").await;
    fabric.lab.user_checkpoint("web", "before the upgrade").await.expect("made");
    fabric.write("web", MIB, 2).await;

    audit.restore("--vm web --overwrite --keep-guid --power-on").await;
    fabric.assert_disks_are(&fabric.seen("web").await, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_changes_only_the_content_of_the_disks_and_the_generation_id() {
    let fabric = start_fabric().await;
    create_production_vm(&fabric, "web").await;
    fabric.vm("neighbour", "alpha", DISK_BYTES).await;

    let mut audit = RestoreAudit::of_rollbacks(&fabric);
    let point = audit.back_up("web").await;
    for options in ["--quick --power-on", "--power-on", "--keep-replaced --power-on"] {
        fabric.write("web", MIB, 2).await;
        audit.restore(&format!("--vm web {options}")).await;
    }
    fabric.assert_disks_are(&fabric.seen("web").await, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_in_a_row_keep_role_group_and_standby_with_any_options() {
    let fabric = start_fabric().await;
    let _standby_site = fabric.second_cluster("dr", "dr1").await;
    create_production_vm(&fabric, "web").await;
    let labels = VmShape { notes: Some("Shop, backup=gold".into()), ..VmShape::default() };
    fabric.lab.shape_vm("web", labels).await.expect("noted");
    done(&fabric, &["group", "create", "gold", "--every", "0s", "--label", "backup=gold"]);
    done(&fabric, &["standby", "enable", "gold", "--to-host", "dr1"]);

    let mut audit = RestoreAudit::new(&fabric);
    audit.back_up("web").await;
    eventually("the VM has a standby", async || {
        let vms = done(&fabric, &["vm", "list"]);
        (vms["vms"][0]["standby_host"] == "dr1").then_some(()).ok_or_else(|| vms.to_string())
    })
    .await;

    for options in [
        "--keep-guid --power-on",
        "--keep-guid",
        "--keep-guid --keep-replaced --power-on",
        "--keep-guid --power-on",
        "--new-guid --power-on",
        "--keep-replaced",
        "--power-on",
    ] {
        audit.restore(&format!("--vm web --overwrite {options}")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_restored_in_place_and_a_copy_leaves_its_original_alone() {
    let fabric = start_fabric().await;
    create_production_vm(&fabric, "web").await;
    fabric.vm("db", "beta", DISK_BYTES).await;
    done(&fabric, &["group", "create", "nightly", "--every", "0s", "--vm", "web", "--vm", "db"]);

    let mut audit = RestoreAudit::new(&fabric);
    audit.back_up("web").await;
    audit.back_up("db").await;

    let jobs = audit.restore("--group nightly --overwrite --keep-guid --power-on").await;
    assert_eq!(jobs.len(), 2, "{jobs:?}");
    audit.restore("--vm web --name web-copy --highly-available --power-on").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_vm_returns_to_its_role_and_its_group() {
    let fabric = start_fabric().await;
    let folder = fabric.dir().join("Volume1/Production");
    done(&fabric, &["group", "create", "production", "--every", "0s", "--folder", text(&folder)]);
    let mut audit = RestoreAudit::new(&fabric);

    for (name, loses_disks, options) in [
        ("web", true, "--keep-guid"),
        ("db", false, "--keep-guid"),
        ("mail", true, "--new-guid --highly-available"),
    ] {
        let disk = folder.join(name).join("os.vhdx");
        fabric.vm_with(name, "alpha", vec![create_disk(&disk, DiskKind::Dynamic)]).await;
        audit.back_up(name).await;

        lose_vm(&fabric, name).await;
        if loses_disks {
            std::fs::remove_dir_all(folder.join(name)).expect("removed");
        }

        audit.restore(&format!("--vm {name} {options} --power-on")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_failed_starts_leave_is_listed_and_the_next_restore_completes() {
    let fabric = start_fabric().await;
    create_production_vm(&fabric, "web").await;
    let mut audit = RestoreAudit::new(&fabric);
    audit.back_up("web").await;

    let command = "--vm web --overwrite --keep-guid --power-on";
    let refusal = FaultKind::MethodReturns { method: "BringOnline".into(), code: 5 };
    fabric.lab.set_fault(Fault::new(refusal)).await.expect("in force");
    for _ in 0..2 {
        let jobs = audit.try_restore(command).await;
        assert!(matches!(&jobs[..], [job] if job.state == "failed"), "{jobs:?}");
    }

    fabric.lab.clear_faults().await.expect("cleared");
    audit.restore(command).await;
}

/// Each record waits for the inventory.
async fn start_fabric() -> Fabric {
    Fabric::start(Plan { inventory_interval: "2s", ..Plan::default() }).await
}

/// A running VM with three disks in three folders of two volumes, a TPM, adapters, and a role whose
/// settings all differ from the defaults.
async fn create_production_vm(fabric: &Fabric, name: &str) {
    let disk = |folder: &str, file: &str| {
        let path = fabric.dir().join(folder).join(name).join(file);
        create_disk(&path, DiskKind::Dynamic)
    };
    let disks = vec![
        disk("Volume1/Production", "os.vhdx"),
        disk("Volume1/Logs", "data.vhdx"),
        disk("Volume2/Data", "data.vhdx"),
    ];
    fabric.vm_with(name, "alpha", disks).await;

    let static_nic = NicSetup {
        name: "Licence".into(),
        static_mac: Some("00155D0A0B0C".into()),
        ..NicSetup::on("External")
    };
    let setup = VmSetup {
        processors: Some(4),
        nics: vec![NicSetup::on("External"), static_nic],
        tpm: true,
        start_action: Some(4),
        group: Some(group()),
        ..VmSetup::default()
    };
    fabric.lab.set_up_vm(name, setup).await.expect("set up");
}

/// Its failed role and its disks remain.
async fn lose_vm(fabric: &Fabric, name: &str) {
    fabric.lab.lose_vm(name).await.expect("lost");
    eventually("the VM is known to be lost", async || {
        let vm = fabric.operator.vm(name).await.map_err(|error| error.to_string())?;
        (vm.state == "gone").then_some(()).ok_or(vm.state)
    })
    .await;
}

/// Only a group backs up a VM without some of its disks.
fn accept_incomplete_points(fabric: &Fabric) {
    done(fabric, &["group", "create", "all", "--every", "0s", "--match", "*"]);
}

/// The lab only names the files of shared disks.
async fn create_shared_files(fabric: &Fabric) {
    let vms = fabric.lab.configuration().await.expect("the lab answers").vms;
    for disk in vms.iter().flat_map(|vm| vm.disks.values()) {
        if let DiskConfiguration::Device { path, .. } = disk
            && path.is_absolute()
            && !path.exists()
        {
            create_disk(path, DiskKind::Dynamic);
        }
    }
}

/// Its block size is not a default one.
fn create_disk(path: &Path, kind: DiskKind) -> DiskSource {
    let is_vhd = path.extension().is_some_and(|extension| extension == "vhd");
    let disk = if is_vhd {
        NewDisk::of(DiskFormat::Vhd, kind, DISK_BYTES)
    } else {
        NewDisk { block_size: Some(1 << 20), ..NewDisk::of(DiskFormat::Vhdx, kind, DISK_BYTES) }
    };

    std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
    DiskWriter::create(path, &disk).and_then(DiskWriter::close).expect("a disk");
    DiskSource::InPlace(PathBuf::from(path))
}
