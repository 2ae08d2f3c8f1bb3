//! A rollback of a real guest on plain QEMU.
#![cfg(target_os = "linux")]

use outrider_api::BackupKind;
use outrider_qemulab::{Format, Installation, Shape, image};
use outrider_tests::Plan;
use outrider_tests::fabric::MIB;
use outrider_tests::qemu::QemuFabric;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quick_rollback_of_a_running_guest_is_exact() {
    let Some(installation) = Installation::for_test() else { return };
    let mut fabric = QemuFabric::start(Plan::default(), &installation, "").await;
    fabric.vm("web", "alpha", Shape::Blockdev).await;
    let (_, truth) = fabric.backed_up_at_rest("web", BackupKind::Full).await;

    let vm = fabric.cluster.vm("web").expect("it runs");
    vm.guest.write(7, 2 * MIB).await.expect("it writes");
    let machine = vm.machine.clone();

    let outcome = fabric.operator.cli(&["rollback", "--vm", "web", "--quick", "--wait"]);
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert!(!format!("{outcome:?}").contains("was compared"), "{outcome:?}");

    for (disk, expected) in machine.disks.iter().zip(&truth.0) {
        let difference = image::compare((&disk.path, disk.format), (expected, Format::Raw));
        assert_eq!(difference.expect("compared"), None, "{}", disk.path.display());
    }
}
