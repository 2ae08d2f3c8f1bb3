//! A merge fails: the VM is idle and has no checkpoint, but it stays on the checkpoint's child file.

use std::time::Duration;

use outrider_hypervisor::config::JobTimes;
use outrider_lab::{Fault, FaultKind, WaitFor};
use outrider_proto::rpc::{self, BackupKind, DutyState};
use outrider_tests::wait::eventually;
use outrider_tests::{Fabric, Plan};

use crate::hyperv::fixture::{DEADLINE, Job, MIB, World, times, work};

/// Runs a backup that waits briefly for its merge, and returns its report.
async fn back_up(world: &World, job: Job) -> rpc::FinishRequest {
    let times = JobTimes {
        merge_wait: Duration::from_secs(5),
        busy_patience: Duration::from_secs(2),
        volume_patience: Duration::from_secs(1),
        ..times()
    };
    world.attempt_with(job, "alpha", 1, work(), times).await.end().await;
    world.coordinator.with(|state| state.finished.last().cloned()).expect("a report")
}

async fn fail_next_merge(world: &World) {
    world.lab.set_fault(Fault::new(FaultKind::MergeFails).times(1)).await.expect("in force");
}

fn open_tasks(world: &World) -> usize {
    let is_open = |task: &&rpc::Duty| task.state() != DutyState::Done;
    world.coordinator.with(|state| state.duties.iter().filter(is_open).count())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_merge_is_not_a_clean_host_until_the_child_file_has_left_the_chain() {
    let fabric = Fabric::start(Plan { merge_wait: "3s", ..Plan::default() }).await;
    let vm = "books";
    fabric.vm(vm, "alpha", 8 * MIB).await;
    let fault = fabric.lab.set_fault(Fault::new(FaultKind::MergeFails)).await.expect("in force");

    let job = fabric.operator.backup(vm, outrider_api::BackupKind::Full).await;
    let job = fabric.operator.ended(&job.job_id).await;
    assert!(job.data_safe && !job.host_clean, "{job:?}");
    let child = fabric.seen(vm).await.disks[0].chain[1].display().to_string();
    assert!(job.reason.contains(&child) && job.reason.contains("shut the VM down"), "{job:?}");

    eventually("the alarm is active", async || {
        let status = fabric.operator.status().await.map_err(|error| error.to_string())?;
        let alarms = format!("{:?}", status.alarms);
        if alarms.contains("is not clean") { Ok(()) } else { Err(alarms) }
    })
    .await;

    fabric.lab.clear_fault(fault).await.expect("cleared");
    fabric.lab.stop_vm(vm).await.expect("off");
    eventually("the merge is repeated", async || {
        let chain = fabric.seen(vm).await.disks.remove(0).chain;
        if chain.len() == 1 { Ok(()) } else { Err(format!("{chain:?}")) }
    })
    .await;
    fabric.assert_clean(vm).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_continue_after_a_failed_merge_among_user_checkpoints_and_none_is_clean() {
    let world = World::small().await;
    world.lab.user_checkpoint(&world.name(), "before the patch").await.expect("made");
    world.write(MIB, 2).await;
    fail_next_merge(&world).await;

    for seed in [3, 4] {
        let job = Job::new(BackupKind::Incremental);
        let report = back_up(&world, job).await;
        assert!(report.data_safe && !report.host_clean, "{report:?}");
        assert!(report.message.contains(".avhdx"), "{report:?}");
        assert_eq!(open_tasks(&world), 1, "only that of the failed merge");
        world.judge(job).await;
        world.write(MIB, seed).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_failed_merge_of_somebody_elses_checkpoint_is_only_a_warning() {
    let world = World::small().await;
    let checkpoint = world.lab.user_checkpoint(&world.name(), "old").await.expect("made");
    fail_next_merge(&world).await;
    world.lab.delete_checkpoint(&world.name(), checkpoint).await.expect("removed");
    world.lab.wait(WaitFor::NoMerge { vm: world.name() }, DEADLINE).await.expect("it has failed");

    let job = world.back_up("alpha", BackupKind::Full).await;

    let warnings = world.coordinator.with(|state| state.finished[0].warnings.join("; "));
    assert!(warnings.contains("an earlier merge has not removed"), "{warnings}");
    assert_eq!(open_tasks(&world), 0);
    world.judge(job).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cleanup_of_a_failed_backup_notices_a_failed_merge_too() {
    let world = World::small().await;
    let unreadable = FaultKind::FileBusy { ends_with: ".vmcx".into() };
    world.lab.set_fault(Fault::new(unreadable)).await.expect("in force");
    fail_next_merge(&world).await;

    let report = back_up(&world, Job::new(BackupKind::Full)).await;

    assert!(!report.data_safe && !report.host_clean, "{report:?}");
    assert_eq!(open_tasks(&world), 1);
}
