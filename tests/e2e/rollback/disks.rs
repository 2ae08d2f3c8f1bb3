//! What a rollback does to a VM on the simulated cluster, and what it leaves alone.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_disk::DiskWriter;
use outrider_lab::{
    CreateVm, DiskSource, Fault, FaultKind, GuestWrite, Relation, VmSetup, VmShape, VmState,
};
use outrider_tests::command::{cli, done};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{files_of_restores, group};
use outrider_tests::{Fabric, Plan, eventually};

pub(super) const VM: &str = "web";
pub(super) const RUNNING: u16 = 2;
const DISK_BYTES: u64 = 32 * MIB;

/// A running, clustered VM with two disks, and its first recovery point.
pub(super) async fn backed_up_vm() -> (Fabric, api::RecoveryPoint) {
    backed_up_vm_in(Plan::default()).await
}

pub(super) async fn backed_up_vm_in(plan: Plan) -> (Fabric, api::RecoveryPoint) {
    let fabric = Fabric::start(plan).await;
    let disks = [DISK_BYTES, 4 * MIB].map(|size| DiskSource::Empty { size, block_size: 0 });
    fabric.vm_with(VM, "alpha", disks.into()).await;

    let setup = VmSetup { group: Some(group()), ..VmSetup::default() };
    fabric.lab.set_up_vm(VM, setup).await.expect("set up");
    fabric.lab.guest_write(GuestWrite::at(VM, 0, 0, 24 * MIB, 1)).await.expect("written");

    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    (fabric, point)
}

/// Overwrites data on both disks.
pub(super) async fn spoil(fabric: &Fabric, seed: u64) {
    for disk in [0, 1] {
        fabric.lab.guest_write(GuestWrite::at(VM, disk, MIB, MIB, seed)).await.expect("written");
    }
}

/// Everything about the VM and the volumes that a rollback must leave as it is.
pub(super) async fn surroundings(fabric: &Fabric) -> String {
    let VmState { id, name, disks, checkpoints, nics, start_action, owner, .. } =
        fabric.seen(VM).await;
    let chains = Vec::from_iter(disks.into_iter().map(|disk| disk.chain));
    let checkpoints = Vec::from_iter(checkpoints.into_iter().map(|made| (made.id, made.name)));
    let files = files_of_restores(fabric);

    format!("{:#?}", (id, name, chains, checkpoints, nics, start_action, owner.is_some(), files))
}

/// The job's record goes a moment after the job has ended.
pub(super) async fn assert_surroundings(fabric: &Fabric, expected: &str) {
    eventually("only the content of the disks has changed", async || {
        let found = surroundings(fabric).await;
        if found == expected { Ok(()) } else { Err(format!("{found} instead of {expected}")) }
    })
    .await;
}

async fn all_settings(fabric: &Fabric) -> String {
    let mut vms = fabric.lab.configuration().await.expect("read").vms;
    for vm in &mut vms {
        vm.generation_changes = 0;
    }
    format!("{vms:#?}")
}

async fn roll_back(fabric: &Fabric, point: &api::RecoveryPoint, options: &[&str]) -> api::Job {
    let command = ["rollback", "--point", &point.point_id, "--again", "--power-on", "--wait"];
    let answer = done(fabric, &[&command, options].concat());
    let job = fabric.operator.done(answer["jobs"][0]["job_id"].as_str().expect("a job")).await;

    let vm = fabric.seen(VM).await;
    assert_eq!((vm.enabled_state, vm.cluster_failures), (RUNNING, 0), "{vm:?}");
    fabric.assert_disks_are(&vm, point).await;
    job
}

async fn assert_refused(fabric: &Fabric, options: &[&str], message: &str) {
    let before = fabric.seen(VM).await;

    for mode in [&["--dry-run", "--check"][..], &["--wait"]] {
        let outcome = cli(fabric, &[&["rollback", "--vm", VM], options, mode].concat());
        let output = format!("{}{}", outcome.stdout, outcome.stderr);
        assert!(outcome.code != Some(0) && output.contains(message), "{outcome:?}");
    }

    let after = fabric.seen(VM).await;
    assert_eq!(after.enabled_state, before.enabled_state);
    assert_eq!(after.generation_changes, before.generation_changes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_disks_and_the_generation_id_change_and_later_backups_are_exact() {
    let (fabric, point) = backed_up_vm().await;
    fabric.lab.set_up_vm(VM, VmSetup { tpm: true, ..VmSetup::default() }).await.expect("set up");
    fabric.lab.user_checkpoint(VM, "before the update").await.expect("made");
    let no_checkpoints = VmShape { user_snapshot_type: Some(2), ..VmShape::default() };
    fabric.lab.shape_vm(VM, no_checkpoints).await.expect("set");
    spoil(&fabric, 2).await;
    fabric.lab.guest_write(GuestWrite::at(VM, 0, 28 * MIB, MIB, 3)).await.expect("written");
    let spoilt = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    let before = surroundings(&fabric).await;
    let settings = all_settings(&fabric).await;

    let job = roll_back(&fabric, &point, &[]).await;
    assert_eq!(job.warnings, [""; 0]);
    assert!(job.stats.unwrap_or_default().changed_bytes <= 4 * MIB, "{job:?}");
    assert_eq!(fabric.seen(VM).await.generation_changes, 1);
    assert_surroundings(&fabric, &before).await;
    assert_eq!(all_settings(&fabric).await, settings);

    let plan = done(&fabric, &["rollback", "--vm", VM, "--dry-run"]).to_string();
    assert!(plan.contains("rollback has discarded"), "{plan}");

    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.assert_exports_exactly(&next).await;
    roll_back(&fabric, &spoilt, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quick_rollback_reads_only_tracked_changes_and_says_when_it_cannot() {
    let (fabric, first) = backed_up_vm().await;
    fabric.lab.guest_write(GuestWrite::at(VM, 0, 8 * MIB, MIB, 2)).await.expect("written");
    fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    spoil(&fabric, 3).await;
    let before = surroundings(&fabric).await;

    let job = roll_back(&fabric, &first, &["--quick"]).await;
    assert_eq!(job.warnings, [""; 0]);
    assert!(job.stats.unwrap_or_default().read_bytes < 12 * MIB, "{job:?}");
    assert_surroundings(&fabric, &before).await;

    // Hyper-V has not tracked the rollback's own writes.
    spoil(&fabric, 4).await;
    let job = roll_back(&fabric, &first, &["--quick", "--discard"]).await;
    assert!(job.warnings.iter().any(|warning| warning.contains("was compared")), "{job:?}");

    // The way back has read the disks in full, which serves as the comparison.
    spoil(&fabric, 5).await;
    assert_eq!(roll_back(&fabric, &first, &["--quick"]).await.warnings, [""; 0]);

    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.assert_exports_exactly(&next).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_default_repairs_what_change_tracking_has_missed() {
    let (fabric, point) = backed_up_vm().await;
    fabric.lab.set_fault(Fault::new(FaultKind::HideChanges)).await.expect("in force");
    spoil(&fabric, 2).await;
    fabric.lab.save_vm(VM).await.expect("saved");

    let job = roll_back(&fabric, &point, &[]).await;
    assert!(job.warnings.iter().any(|warning| warning.contains("saved state")), "{job:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_no_longer_matches_is_refused_and_goes_on_running() {
    let (fabric, _) = backed_up_vm().await;
    let restore = "restore --overwrite";

    let replication = |relations| VmShape { replication: Some(relations), ..VmShape::default() };
    let primary = vec![Relation { mode: 1, state: 3, health: 1 }];
    fabric.lab.shape_vm(VM, replication(primary)).await.expect("set");
    assert_refused(&fabric, &[], "Remove-VMReplication").await;
    fabric.lab.shape_vm(VM, replication(Vec::new())).await.expect("set");

    fabric.lab.stop_vm(VM).await.expect("stopped");
    fabric.lab.resize_disk(VM, 1, 8 * MIB).await.expect("resized");
    fabric.lab.start_vm(VM).await.expect("started");
    assert_refused(&fabric, &[], restore).await;

    // Another disk of the right size, whose data is in no backup.
    fabric.lab.stop_vm(VM).await.expect("stopped");
    let other_disk = DiskSource::Empty { size: 4 * MIB, block_size: 0 };
    fabric.lab.replace_disk(VM, 1, other_disk).await.expect("replaced");
    assert_refused(&fabric, &[], restore).await;

    fabric.lab.remove_disk(VM, 1).await.expect("removed");
    assert_refused(&fabric, &[], restore).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disks_outside_the_point_stay_as_they_are_with_a_warning() {
    let (fabric, point) = backed_up_vm().await;
    let new_disk = DiskSource::Empty { size: 4 * MIB, block_size: 0 };
    fabric.lab.add_disk(VM, new_disk).await.expect("added");
    fabric.lab.add_disk(VM, DiskSource::PassThrough).await.expect("added");
    fabric.lab.guest_write(GuestWrite::at(VM, 2, 0, MIB, 2)).await.expect("written");
    spoil(&fabric, 3).await;

    fabric.lab.stop_vm(VM).await.expect("stopped");
    let before = surroundings(&fabric).await;
    let new_file = fabric.seen(VM).await.disks[2].chain[0].clone();
    let content = std::fs::read(&new_file).expect("read");
    assert_refused(&fabric, &[], "--force accepts this").await;

    let answer = done(&fabric, &["rollback", "--vm", VM, "--force", "--wait"]).to_string();
    assert!(answer.contains("keeps its present data"), "{answer}");
    assert!(answer.contains("no new VM generation ID"), "{answer}");

    let mut vm = fabric.seen(VM).await;
    vm.disks.truncate(2);
    fabric.assert_disks_are(&vm, &point).await;
    assert!(std::fs::read(&new_file).expect("read") == content);
    assert_surroundings(&fabric, &before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_template_is_refused_if_a_vm_on_any_node_builds_on_its_disk() {
    let (fabric, _) = backed_up_vm().await;
    spoil(&fabric, 2).await;
    fabric.lab.stop_vm(VM).await.expect("stopped");

    let parent = fabric.seen(VM).await.disks[0].chain[0].clone();
    let child = fabric.dir().join("Volume1/clone.vhdx");
    DiskWriter::create_child(&child, &parent, None).expect("made").close().expect("closed");
    let clone = CreateVm::new("clone", "beta", "Volume1", vec![DiskSource::InPlace(child)]);
    fabric.lab.create_vm(clone).await.expect("created");
    fabric.operator.placed_on("clone", "beta").await;
    fabric.lab.stop_vm("clone").await.expect("stopped");

    assert_refused(&fabric, &[], "builds on it").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_was_restored_under_a_new_guid_returns_to_a_point_of_its_predecessor() {
    let (fabric, point) = backed_up_vm().await;
    done(&fabric, &["restore", "--vm", VM, "--overwrite", "--new-guid", "--power-on", "--wait"]);
    spoil(&fabric, 2).await;

    roll_back(&fabric, &point, &[]).await;
}
