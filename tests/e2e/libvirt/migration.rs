//! Live migrations between two libvirt hosts.

use outrider_tests::fabric::MIB;

use super::fixture::{HOSTS, LibvirtFabric, SLOW};
use super::tracked_vm::TrackedVm;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_in_a_backup_is_one_job_that_sends_nothing_twice() {
    let Some(fabric) = LibvirtFabric::start(2, SLOW).await else { return };
    let mut vm = TrackedVm::install(&fabric, "web", 20, 1).await;
    let job = fabric.in_mid_backup("web").await;
    vm.write();
    vm.migrate("");
    let job = fabric.operator().done(&job.job_id).await;
    let hosts: Vec<&str> = job.attempts.iter().map(|attempt| attempt.host.as_str()).collect();
    assert_eq!(hosts, HOSTS, "{job:?}");
    assert!(vm.disk_of(&job.point_id) == vm.content, "{job:?}");
    let sent = job.stats.unwrap_or_default().sent_bytes;
    assert!(sent <= 21 * MIB, "20 MiB of data: {job:?}");

    // The first host still has its definition, and reports it as off once libvirtd has forgotten why.
    fabric.hosts[0].restart().await;
    vm.write();
    vm.back_up_incrementally("a migration").await;
    vm.write();
    vm.virsh("destroy VM");
    vm.host = 0;
    vm.virsh("start VM");
    fabric.known("web", 0, "running").await;
    vm.back_up_incrementally("a start on the other host").await;
    vm.write();
    vm.migrate("--undefinesource");
    fabric.known("web", 1, "running").await;
    vm.back_up_incrementally("a migration between backups").await;
}
