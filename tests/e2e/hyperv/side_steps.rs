//! Obstacles that must neither fail nor delay a job.

use std::time::Duration;

use outrider_api as api;
use outrider_hypervisor::config::JobTimes;
use outrider_lab::{Fault, FaultKind};
use outrider_proto::rpc::BackupKind;
use outrider_tests::restores::{in_place, report};
use outrider_tests::{Fabric, Plan, eventually};

use super::fixture::{Job, MIB, World, times, work};

const VM: &str = "web";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locked_files_of_the_configuration_are_waited_for() {
    let world = World::small().await;
    for extension in [".vmcx", ".vmrs"] {
        let locked = FaultKind::FileBusy { ends_with: extension.into() };
        world.lab.set_fault(Fault::new(locked).times(2)).await.expect("in force");
    }

    let job = world.back_up("alpha", BackupKind::Full).await;
    world.judge(job).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_outlasts_its_timeout_only_while_it_advances() {
    for shows_progress in [true, false] {
        let world = World::small().await;
        let slow = FaultKind::SlowJob { method: "Merge".into(), step_ms: 60, shows_progress };
        world.lab.set_fault(Fault::new(slow)).await.expect("in force");

        let times = JobTimes { merge_wait: Duration::from_secs(2), ..times() };
        world.attempt_with(Job::new(BackupKind::Full), "alpha", 1, work(), times).await.end().await;

        let report = world.coordinator.with(|state| state.finished.last().cloned());
        let report = report.expect("a report");
        assert_eq!((report.data_safe, report.host_clean), (true, shows_progress), "{report:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_continue_while_old_reference_points_cannot_be_removed() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    fabric.operator.backed_up(VM, api::BackupKind::Full).await;
    let refusal = FaultKind::JobFails {
        method: "DestroyReferencePoint".into(),
        code: 32768,
        description: "The operation failed.".into(),
    };
    let fault = fabric.lab.set_fault(Fault::new(refusal)).await.expect("in force");

    for seed in 2..5 {
        fabric.write(VM, MIB, seed).await;
        let job = eventually("a backup starts", async || {
            let started = fabric.operator.try_backup(VM, api::BackupKind::Incremental).await;
            started.map_err(|refusal| refusal.to_string())
        });
        let job = fabric.operator.ended(&job.await.job_id).await;

        assert!(job.data_safe && !job.host_clean, "{job:?}");
        assert!(job.reason.contains("remove the reference point"), "{job:?}");
    }

    fabric.lab.clear_fault(fault).await.expect("cleared");
    fabric.assert_next_incremental_is_exact(VM, 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_does_not_warn_of_the_folder_that_the_host_derives() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, api::BackupKind::Full).await;

    assert_eq!(report(&fabric, in_place(&point)).await, "");
}
