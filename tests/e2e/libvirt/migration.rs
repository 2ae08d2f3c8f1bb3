//! Live migrations between two libvirt hosts.

use outrider_api as api;
use outrider_tests::eventually;
use outrider_tests::fabric::MIB;
use outrider_tests::restores::in_place;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_in_place_follows_a_migration() {
    let Some(fabric) = LibvirtFabric::start(2, "").await else { return };
    let mut vm = TrackedVm::install(&fabric, "web", 16, 1).await;
    let point = vm.back_up().await;

    // Nothing can be copied from the old disk, so the first host needs minutes.
    vm.qemu_io("write -q -f -P 7 0 16M");
    fabric.outrider("host limit kvm1 --restores 128KiB");
    let request = api::RestoreRequest { power_on: true, ..in_place(&point) };
    let job = fabric.operator().restore(request).await.expect("starts");
    eventually("the disk is being written", async || {
        let now = fabric.operator().job(&job.job_id).await.map_err(|error| error.to_string())?;
        if now.phase == "writing disks" { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await;

    vm.migrate("");
    fabric.outrider("host limit kvm1 --restores 0");
    let job = fabric.operator().done(&job.job_id).await;
    assert_eq!(job.attempts.last().map(|attempt| attempt.host.as_str()), Some(HOSTS[1]), "{job:?}");

    fabric.known("web", 1, "running").await;
    vm.back_up().await;
    assert!(!fabric.outrider("host orphans").contains("kept disks"));
}
