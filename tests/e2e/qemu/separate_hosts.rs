//! Migration and failure tests with separate hosts. Each host is in its own network namespace with
//! its own address, and a switch connects them. So a host can be disconnected while its VM and its
//! agent continue to run.
#![cfg(target_os = "linux")]

use std::collections::BTreeSet;

use outrider_api::BackupKind;
use outrider_qemulab::Shape;
use outrider_qemulab::migrate::AbandonedTarget;
use outrider_tests::eventually;
use outrider_tests::fabric::MIB;
use outrider_tests::qemu::QemuFabric;

/// A read rate at which a backup takes several seconds, so that tests can act while it runs.
const SLOW: &str = "max_read_rate = \"4 MiB\"";

/// Asserts that the restored guest has everything that was on disk at `least`.
async fn assert_has_everything(
    fabric: &mut QemuFabric,
    id: &str,
    vm: &str,
    host: &str,
    least: u64,
) {
    let point = fabric.operator.point(vm, id).await;
    let (states, verdict) = fabric.boots(&point, host).await;
    assert!(states.iter().all(|s| s == "clean" || s == "replay"), "{states:?}");
    assert!(verdict.committed >= least, "{least} were on disk before the checkpoint: {verdict:?}");
    assert!((verdict.bad, verdict.errors) == (0, 0) && verdict.blocks > 0, "{verdict:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_source_that_is_cut_off_after_a_migration_in_a_backup_neither_stops_the_job_nor_commits()
{
    let Some(mut fabric) = QemuFabric::start_apart(SLOW).await else { return };
    fabric.vm("traveller", "alpha", Shape::Blockdev).await;
    let guest = &mut fabric.cluster.vm("traveller").expect("it runs").guest;
    guest.write(1, 16 * MIB).await.expect("it writes");
    guest.write_at(2, MIB / 4).await.expect("it writes");
    let before = guest.commits_beyond(guest.last_committed()).await.expect("it commits");

    let job = fabric.in_the_middle("traveller", BackupKind::Full).await;
    let moved = fabric.cluster.migrate("traveller", "beta").await.expect("it moves");
    // Immediately, so that the last messages of the source's agent are lost.
    fabric.cluster.network().expect("a network").cut("alpha", true).expect("cut");
    let job = fabric.operator.done(&job.job_id).await;
    let hosts: BTreeSet<&str> = job.attempts.iter().map(|a| a.host.as_str()).collect();
    assert_eq!(hosts, BTreeSet::from(["alpha", "beta"]), "one job, two hosts: {job:?}");
    assert_eq!(fabric.operator.points("traveller").await.len(), 1, "one job, one point");
    println!("moved in {:?}; {:?}", moved.took, job.stats);
    fabric.cluster.network().expect("a network").cut("alpha", false).expect("joined");
    fabric.operator.host_is("alpha", "up").await;
    assert_has_everything(&mut fabric, &job.point_id, "traveller", "alpha", before).await;
    assert_eq!(fabric.operator.points("traveller").await.len(), 1, "nobody else committed");
    fabric.assert_clean("traveller").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_cut_off_in_a_backup_and_joined_again_finishes_it() {
    let Some(mut fabric) = QemuFabric::start_apart(SLOW).await else { return };
    fabric.vm("islander", "alpha", Shape::Blockdev).await;
    let guest = &mut fabric.cluster.vm("islander").expect("it runs").guest;
    guest.write(1, 16 * MIB).await.expect("it writes");
    let before = guest.last_committed();
    let job = fabric.in_the_middle("islander", BackupKind::Full).await;
    fabric.cluster.network().expect("a network").cut("alpha", true).expect("cut");
    eventually("its lease ends, and nobody has a point", async || {
        let now = fabric.operator.job(&job.job_id).await.map_err(|e| e.to_string())?;
        let over = now.attempts.iter().any(|a| a.ended_unix_ms != 0);
        if over && now.ended_unix_ms == 0 { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await;
    assert!(fabric.operator.points("islander").await.is_empty());
    // The guest is not affected.
    let guest = &mut fabric.cluster.vm("islander").expect("it runs").guest;
    guest.write(2, MIB).await.expect("it writes");
    fabric.cluster.network().expect("a network").cut("alpha", false).expect("joined");
    let job = fabric.operator.done(&job.job_id).await;
    assert_has_everything(&mut fabric, &job.point_id, "islander", "beta", before).await;
    fabric.assert_clean("islander").await;
    let (next, truth) = fabric.backed_up_at_rest("islander", BackupKind::Incremental).await;
    assert_eq!(next.kind, "incremental", "no fall-back: {next:?}");
    fabric.assert_restores_exactly(&next, &truth, "beta").await;
}

/// Waits until the VM's QEMU has dropped its checkpoint in favour of a migration.
async fn gave_way(fabric: &mut QemuFabric, vm: &str) {
    eventually("the checkpoint gives way", async || {
        let left = fabric.cluster.leftovers(vm, "").await.map_err(|e| e.to_string())?;
        let gone = left.iter().all(|line| line.starts_with("bitmap"));
        if gone { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;
}

/// Asserts that the target process of a failed migration does not run, and holds nothing of
/// Outrider. (A bitmap may have arrived; it disappears with the process.)
fn assert_abandoned(target: &AbandonedTarget) {
    assert_eq!(target.state, "inmigrate", "one running copy: {target:?}");
    assert!(target.left.iter().all(|line| line.starts_with("bitmap")), "{target:?}");
}

/// Checks that the job has ended on host "alpha" with a good point. The next backup must be exact,
/// and so must one after a successful migration.
async fn assert_all_is_well(fabric: &mut QemuFabric, vm: &str, job: &str, before: u64) {
    let job = fabric.operator.done(job).await;
    assert_eq!(job.host, "alpha", "{job:?}");
    println!("{:?} {:?}", job.attempts, job.stats);
    fabric.cluster.vm(vm).expect("it runs").guest.stop().await.expect("it stops");
    assert_eq!(fabric.operator.points(vm).await.len(), 1, "one job, one point");
    assert_has_everything(fabric, &job.point_id, vm, "beta", before).await;
    fabric.assert_clean(vm).await;
    let guest = &mut fabric.cluster.vm(vm).expect("it runs").guest;
    guest.write(3, MIB).await.expect("it writes");
    let (next, truth) = fabric.backed_up_at_rest(vm, BackupKind::Incremental).await;
    println!("the next one: {:?} {:?}", next.kind, next.reasons);
    fabric.assert_restores_exactly(&next, &truth, "beta").await;

    fabric.cluster.migrate(vm, "beta").await.expect("it moves");
    fabric.known(vm, "beta").await;
    let guest = &mut fabric.cluster.vm(vm).expect("it runs").guest;
    guest.write(4, MIB).await.expect("it writes");
    let (next, truth) = fabric.backed_up_at_rest(vm, BackupKind::Incremental).await;
    assert_eq!(next.kind, "incremental", "no fall-back: {next:?}");
    fabric.assert_restores_exactly(&next, &truth, "alpha").await;
    fabric.assert_clean(vm).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_that_breaks_in_a_migration_in_a_backup_costs_neither_the_vm_nor_the_point() {
    let Some(mut fabric) = QemuFabric::start_apart(SLOW).await else { return };
    fabric.vm("castaway", "alpha", Shape::Blockdev).await;
    let guest = &mut fabric.cluster.vm("castaway").expect("it runs").guest;
    guest.write(1, 16 * MIB).await.expect("it writes");
    guest.write_at(2, MIB / 4).await.expect("it writes");
    let before = guest.commits_beyond(guest.last_committed()).await.expect("it commits");

    let job = fabric.in_the_middle("castaway", BackupKind::Full).await;
    let migration = fabric.cluster.begin_migration("castaway", "beta").await.expect("it begins");
    gave_way(&mut fabric, "castaway").await;
    let network = fabric.cluster.network().expect("a network");
    network.part(&["alpha", "beta"], true).expect("parted");
    // Neither QEMU process notices the broken link. The migration hangs, and the guest continues.
    let status = fabric.cluster.unthrottle(&migration).await.expect("asked");
    let guest = &fabric.cluster.vm("castaway").expect("it runs").guest;
    guest.commits_beyond(guest.last_committed()).await.expect("it continues");
    assert_eq!(status, "active");
    let now = fabric.operator.job(&job.job_id).await.expect("known");
    assert_eq!((now.ended_unix_ms, now.point_id.as_str()), (0, ""), "it waits: {now:?}");

    let target = fabric.cluster.cancel(migration).await.expect("it is cancelled");
    assert_abandoned(&target);
    let network = fabric.cluster.network().expect("a network");
    network.part(&["alpha", "beta"], false).expect("joined");
    assert_all_is_well(&mut fabric, "castaway", &job.job_id, before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_whose_last_bytes_were_lost_in_a_migration_in_a_backup_continues_at_the_source() {
    let Some(mut fabric) = QemuFabric::start_apart(SLOW).await else { return };
    fabric.vm("limbo", "alpha", Shape::Blockdev).await;
    let guest = &mut fabric.cluster.vm("limbo").expect("it runs").guest;
    guest.write(1, 16 * MIB).await.expect("it writes");
    guest.write_at(2, MIB / 4).await.expect("it writes");
    let before = guest.commits_beyond(guest.last_committed()).await.expect("it commits");

    let job = fabric.in_the_middle("limbo", BackupKind::Full).await;
    let migration =
        fabric.cluster.begin_until_switchover("limbo", "beta").await.expect("it begins");
    gave_way(&mut fabric, "limbo").await;
    let network = fabric.cluster.network().expect("a network");
    network.part(&["alpha", "beta"], true).expect("parted");
    // The source has handed over, but the target never received the VM. So no host runs it, and no
    // host may claim it.
    let target = fabric.cluster.hand_over(migration).await.expect("it is handed over");
    assert_abandoned(&target);
    let network = fabric.cluster.network().expect("a network");
    network.part(&["alpha", "beta"], false).expect("joined");
    fabric.cluster.resume("limbo").await.expect("it continues");
    let guest = &fabric.cluster.vm("limbo").expect("it runs").guest;
    guest.commits_beyond(before).await.expect("it continues");
    assert_all_is_well(&mut fabric, "limbo", &job.job_id, before).await;
}
