//! A VM is lost, and its failed role remains in the cluster.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_tests::command::{done, refused};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::report;
use outrider_tests::{Fabric, Plan, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_without_its_vm_disturbs_no_backup_and_gets_the_vm_back_on_its_owner() {
    let fabric = Fabric::start(Plan::default()).await;
    let lost = fabric.vm("lost", "alpha", 8 * MIB).await;
    fabric.vm("neighbour", "alpha", 8 * MIB).await;
    let point = fabric.operator.backed_up("lost", BackupKind::Full).await;

    fabric.lab.lose_vm("lost").await.expect("lost");
    fabric.operator.backed_up("neighbour", BackupKind::Full).await;

    let on_owner = api::RestoreRequest {
        point_id: point.point_id.clone(),
        keep_guid: true,
        to_host: "alpha".into(),
        ..Default::default()
    };
    report(&fabric, on_owner).await;

    let back = fabric.seen("lost").await;
    assert_eq!((back.id, back.owner.as_deref()), (lost.id, Some("alpha")));
    fabric.assert_disks_are(&back, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_that_stays_on_a_failed_node_is_named_with_a_way_to_recover_its_vm() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("lost", "alpha", 8 * MIB).await;
    let point = fabric.operator.backed_up("lost", BackupKind::Full).await;

    fabric.lab.lose_vm("lost").await.expect("lost");
    eventually("the VM is gone", async || {
        let vm = fabric.operator.vm("lost").await.map_err(|error| error.to_string())?;
        if vm.condition == "gone" { Ok(()) } else { Err(vm.condition) }
    })
    .await;
    fabric.agent("alpha").kill();
    fabric.lab.crash_host("alpha").await.expect("down");
    crate::standby::host_is_lost(&fabric, "alpha").await;

    refused(&fabric, &["restore", "--vm", "lost", "--wait"], "with --new-guid");
    done(&fabric, &["restore", "--vm", "lost", "--new-guid", "--wait"]);
    fabric.assert_disks_are(&fabric.seen("lost").await, &point).await;
}
