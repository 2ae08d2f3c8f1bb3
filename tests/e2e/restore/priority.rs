//! Background work gives way to a restore.

use outrider_api::BackupKind;
use outrider_lab::{GuestWrite, HoldSpec, WaitFor, When};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_files_of_an_ordinary_backup_are_compared_after_a_restore() {
    let fabric = Fabric::start(Plan { hosts: vec!["alpha".into()], ..Plan::default() }).await;
    for (vm, size) in [("erp", 40 * MIB), ("web", 4 * MIB)] {
        fabric.vm(vm, "alpha", size).await;
        done(&fabric, &["group", "create", vm, "--every", "0s", "--vm", vm]);
        fabric.operator.backed_up(vm, BackupKind::Full).await;
    }

    let method = "RealizePlannedSystem".to_owned();
    let hold = HoldSpec { method, vm: None, host: None, when: When::Before };
    let hold = fabric.lab.hold(hold).await.expect("a hold");
    done(&fabric, &["restore", "--vm", "web", "--name", "web-copy"]);
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("the restore runs");

    // The check of the first backup stays open through two more.
    fabric.lab.guest_write(GuestWrite::at("erp", 0, 0, 20 * MIB, 2)).await.expect("written");
    let mut points = Vec::new();
    for _ in 0..3 {
        let job = fabric.operator.backup("erp", BackupKind::Incremental).await;
        points.push(fabric.operator.done(&job.job_id).await.point_id);
    }
    assert_eq!(fabric.operator.vm("erp").await.expect("known").unassessed_point_id, points[0]);

    fabric.lab.release(hold).await.expect("released");
    eventually("the backups are assessed", async || {
        let open = fabric.operator.vm("erp").await.expect("known").unassessed_point_id;
        if open.is_empty() { Ok(()) } else { Err(open) }
    })
    .await;
}
