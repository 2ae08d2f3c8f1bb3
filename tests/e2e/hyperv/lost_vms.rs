//! A VM is lost, and its failed role remains in the cluster.

use outrider_proto::rpc::{self, BackupKind};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::report;
use outrider_tests::{Fabric, Plan};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_without_its_vm_disturbs_no_backup_and_gets_the_vm_back_on_its_owner() {
    let fabric = Fabric::start(Plan::default()).await;
    let lost = fabric.vm("lost", "alpha", 8 * MIB).await;
    fabric.vm("neighbour", "alpha", 8 * MIB).await;
    let point = fabric.operator.backed_up("lost", BackupKind::Full).await;

    fabric.lab.lose_vm("lost").await.expect("lost");
    fabric.operator.backed_up("neighbour", BackupKind::Full).await;

    let on_owner = rpc::RestoreRequest {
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
