//! Replacing a VM merges none of its disks, and its cluster role keeps its settings.

use std::path::PathBuf;

use outrider_lab::{Fault, FaultKind, GroupSetup, Quirk, VmSetup, VmState};
use outrider_proto::rpc::{self, BackupKind};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, files_of_restores, group, in_place, report, restored};
use outrider_tests::{Fabric, Plan};

const VM: &str = "ledger";

fn disk_files(vm: &VmState) -> Vec<PathBuf> {
    vm.disks.iter().flat_map(|disk| disk.chain.clone()).collect()
}

fn started_in_place(point: &rpc::Point) -> rpc::RestoreRequest {
    rpc::RestoreRequest { power_on: true, ..in_place(point) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_with_checkpoints_is_replaced_whether_or_not_its_removal_merges_them() {
    let fabric = Fabric::start(Plan { merge_wait: "2s", ..Plan::default() }).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    for fault in [Fault::new(FaultKind::StuckMerge), Quirk::RemovalMergesCheckpoints.into()] {
        fabric.lab.user_checkpoint(VM, "before the upgrade").await.expect("made");
        fabric.write(VM, MIB, 91).await;
        let old_files = disk_files(&fabric.seen(VM).await);
        let fault = fabric.lab.set_fault(fault).await.expect("in force");

        let reported = report(&fabric, started_in_place(&point)).await;
        fabric.assert_disks_are(&fabric.seen(VM).await, &point).await;
        assert!(
            reported.contains("before the upgrade") && !reported.contains("kept"),
            "{reported}"
        );
        assert!(old_files.iter().all(|file| !file.exists()), "{old_files:?}");
        fabric.lab.clear_fault(fault).await.expect("cleared");
    }

    // A disk that is kept has its newest data in the checkpoint's file.
    fabric.lab.user_checkpoint(VM, "later").await.expect("made");
    let old_files = disk_files(&fabric.seen(VM).await);
    report(&fabric, rpc::RestoreRequest { keep_replaced: true, ..in_place(&point) }).await;
    assert!(old_files.len() == 2 && old_files.iter().all(|file| file.exists()), "{old_files:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_whose_chain_is_corrupt_is_replaced() {
    let fabric = Fabric::start(Plan { merge_wait: "2s", ..Plan::default() }).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.lab.user_checkpoint(VM, "before the upgrade").await.expect("made");
    fabric.lab.stop_vm(VM).await.expect("stopped");
    let child = disk_files(&fabric.seen(VM).await).pop().expect("the checkpoint's file");
    std::fs::write(child, b"not a disk").expect("written");

    report(&fabric, started_in_place(&point)).await;
    fabric.assert_disks_are(&fabric.seen(VM).await, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_keeps_its_settings_or_the_job_names_what_it_lacks() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    // The recovery point has none of these settings.
    let role = GroupSetup { excluded_owners: vec!["beta".into()], ..group() };
    let setup = VmSetup { group: Some(role.clone()), ..VmSetup::default() };
    fabric.lab.set_up_vm(VM, setup).await.expect("set up");
    let reported = report(&fabric, started_in_place(&point)).await;
    assert_eq!(fabric.seen(VM).await.group, Some(role.clone()), "{reported}");
    assert!(!reported.contains("role"), "{reported}");

    // The VM is lost, and its failed role remains.
    fabric.lab.stop_vm(VM).await.expect("stopped");
    fabric.lab.lose_vm(VM).await.expect("lost");
    let recovery = rpc::RestoreRequest { keep_guid: true, ..copy_to(&point, "alpha", "") };
    let reported = report(&fabric, recovery).await;
    assert_eq!(fabric.seen(VM).await.group, Some(role), "{reported}");

    let refusal = FaultKind::MethodReturns { method: "AddGroupToAffinityRule".into(), code: 5 };
    fabric.lab.set_fault(Fault::new(refusal)).await.expect("in force");
    let reported = report(&fabric, started_in_place(&point)).await;
    assert!(reported.contains("affinity rule \"apart from the mirror\""), "{reported}");
    assert_eq!(reported.matches("cluster role lacks").count(), 1, "{reported}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clustered_copy_that_is_left_off_does_not_start_with_the_cluster() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    let copy = copy_to(&point, "beta", "copy");
    report(&fabric, rpc::RestoreRequest { highly_available: true, power_on: false, ..copy }).await;
    let role = fabric.seen("copy").await.group.expect("it is clustered");
    assert!(role.values.contains(&("PersistentState".into(), 0)), "{role:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_cannot_be_removed_keeps_its_checkpoints_and_its_role() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let setup = VmSetup { group: Some(group()), ..VmSetup::default() };
    fabric.lab.set_up_vm(VM, setup).await.expect("set up");
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.lab.user_checkpoint(VM, "before the upgrade").await.expect("made");

    let refusal = FaultKind::MethodReturns { method: "DestroyGroup".into(), code: 5 };
    fabric.lab.set_fault(Fault::new(refusal)).await.expect("in force");
    let job = restored(&fabric, in_place(&point)).await;
    assert!(job.state == "failed" && job.warnings.join("").contains("runs again"), "{job:?}");

    let old = fabric.seen(VM).await;
    assert_eq!((old.enabled_state, old.checkpoints.len(), old.group), (2, 1, Some(group())));
    let files = files_of_restores(&fabric);
    let disks = files.iter().filter(|file| file.extension().is_some_and(|found| found == "vhdx"));
    assert_eq!(disks.count(), 2, "the restored disk stays: {files:?}");
}
