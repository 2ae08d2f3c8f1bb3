//! Backups that go on while members are replaced.

use outrider_api::BackupKind;
use outrider_lab::{GuestWrite, LabControl};
use outrider_proto::role::Role;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::Operator;
use outrider_tests::{Fabric, eventually};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

/// A VM on each host.
const VMS: [(&str, &str); 2] = [("busy-alpha", "alpha"), ("busy-beta", "beta")];

pub(super) struct Load {
    /// Each returns the ids of the points that it has made.
    workers: Vec<(&'static str, JoinHandle<Vec<String>>)>,
    stop: DropGuard,
}

impl Load {
    pub(super) async fn start(fabric: &mut Fabric) -> Self {
        let lab_address = fabric.lab_process.ready().await.addresses["lab"];
        let stop = CancellationToken::new();
        let mut workers = Vec::new();

        for (vm, host) in VMS {
            fabric.vm(vm, host, 2 * MIB).await;
            let lab = LabControl::connect(lab_address).await.expect("the lab answers");
            let identity = fabric.identity(Role::Operator, "op");
            let operator = Operator::new(fabric.addresses.clone(), identity);

            // The operator's futures are not `Send`, so each worker has a thread.
            let runtime = tokio::runtime::Handle::current();
            let stop = stop.clone();
            let work = move || runtime.block_on(back_up_repeatedly(vm, lab, operator, stop));
            workers.push((vm, tokio::task::spawn_blocking(work)));
        }
        Self { workers, stop: stop.drop_guard() }
    }

    /// No backup has failed, all points are listed, and the last of each chain restores exactly.
    pub(super) async fn finish(self, fabric: &Fabric) {
        drop(self.stop);
        for (vm, worker) in self.workers {
            let made = worker.await.expect("each backup of the load succeeds");
            println!("{} backups of {vm}", made.len());
            assert!(made.len() > 1, "{made:?}");

            let listed = fabric.operator.points(vm).await;
            for id in &made {
                assert!(listed.iter().any(|point| point.point_id == *id), "point {id} is lost");
            }
            fabric.assert_restores_exactly(listed.last().expect("a point"), "beta").await;
        }
    }
}

async fn back_up_repeatedly(
    vm: &str,
    lab: LabControl,
    operator: Operator,
    stop: CancellationToken,
) -> Vec<String> {
    let mut points = Vec::new();
    for seed in (1..).take_while(|_| !stop.is_cancelled()) {
        lab.guest_write(GuestWrite::scattered(vm, 64 << 10, seed)).await.expect("written");

        // A request may fail while the leader changes. A job that has begun must not.
        let job = eventually("a backup starts", async || {
            operator.try_backup(vm, BackupKind::Incremental).await.map_err(|e| e.to_string())
        })
        .await;
        points.push(operator.done(&job.job_id).await.point_id);
    }
    points
}
