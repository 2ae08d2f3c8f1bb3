//! What large VMs need: parallel reads, true progress, and patience with the hypervisor.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use outrider_hyperv::qualify::{Qualification, Verdict};
use outrider_hypervisor::config::JobTimes;
use outrider_lab::{
    CheckpointOnMigration, DiskSource, Fault, FaultKind, GateSpec, GuestWrite, HoldSpec, WaitFor,
    When,
};
use outrider_node::config::Limits;
use outrider_proto::rpc::BackupKind;
use outrider_wmi::lab::{LabFiles, LabWmi};
use outrider_wmi::tape::Tape;

use crate::hyperv::fixture::{DEADLINE, Job, MIB, World, times, work};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incremental_of_scattered_changes_has_eight_reads_in_flight_on_any_host() {
    let disk = DiskSource::Empty { size: 32 * MIB, block_size: 1 << 20 };
    let mut world = World::new(CheckpointOnMigration::Travels, vec![disk]).await;
    world.pool = Limits::default().pool();
    world.back_up("alpha", BackupKind::Full).await;
    for mib in (0..32).step_by(2) {
        let write = GuestWrite::at(&world.name(), 0, mib * MIB, MIB, mib);
        world.lab.guest_write(write).await.expect("the guest writes");
    }

    let gate = GateSpec { vm: world.name(), host: None, budget: 8 * MIB };
    let gate = world.lab.set_gate(gate).await.expect("a gate");
    let job = Job::new(BackupKind::Incremental);
    let attempt = world.attempt(job, "alpha", 1).await;
    let reads = WaitFor::ConcurrentReads { gate, count: 8 };
    world.lab.wait(reads, DEADLINE).await.expect("eight handles have a read each");

    world.lab.release_gate(gate).await.expect("open");
    assert!(attempt.end().await);
    world.judge(job).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_read_to_check_change_tracking_is_part_of_the_total_of_the_progress() {
    let world = World::small().await;
    world.back_up("alpha", BackupKind::Full).await;
    world.write(MIB, 2).await;

    let method = "ConvertToReferencePoint".to_owned();
    let hold = HoldSpec { method, vm: None, host: None, when: When::Before };
    let hold = world.lab.hold(hold).await.expect("a hold");
    let job = Job::new(BackupKind::Incremental);
    let mut attempt = world.attempt(job, "alpha", 1).await;
    world.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it has committed");

    let stats = world.commit(job).stats.expect("statistics");
    assert!(stats.read_bytes > stats.changed_bytes, "{stats:?}");
    let last = attempt.progress.wait_for(|progress| progress.stats.read_bytes >= stats.read_bytes);
    let total_bytes = last.await.expect("the job lives").total_bytes;
    assert_eq!(total_bytes, stats.read_bytes);

    world.lab.release(hold).await.expect("released");
    assert!(attempt.end().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_of_the_hypervisor_may_outlast_its_timeout_only_while_it_advances() {
    let succeeds = async |shows_progress: bool| {
        let disk = DiskSource::Empty { size: MIB, block_size: 1 << 20 };
        let world = World::new(CheckpointOnMigration::Travels, vec![disk]).await;
        let method = "CreateSnapshot".to_owned();
        let slow = FaultKind::SlowJob { method, step_ms: 120, shows_progress };
        world.lab.set_fault(Fault::new(slow)).await.expect("in force");

        let times = JobTimes { hypervisor_job: Duration::from_secs(6), ..times() };
        let job = Job::new(BackupKind::Full);
        world.attempt_with(job, "alpha", 1, work(), times).await.end().await
    };
    assert_eq!(tokio::join!(succeeds(true), succeeds(false)), (true, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_qualification_measures_its_volume_through_the_files_of_the_host() {
    let world = World::small().await;
    let wmi = LabWmi::connect(world.addr, "alpha").await.expect("the host answers");
    let tape = Arc::new(Tape::record(Arc::new(wmi)));
    let files = Arc::new(LabFiles::new(world.addr, "alpha"));
    let folder = world.folder.path().join("Volume1").join("qualification");
    let qualification = Qualification::new(tape, files, times(), folder.clone(), |_| {});
    let outcomes = Box::pin(qualification.with_sample_bytes(8 * MIB).run(None, pending())).await;

    let rates = outcomes.iter().find(|outcome| outcome.id == "volume-rates").expect("listed");
    assert_eq!((rates.verdict, rates.detail.matches("MiB/s").count()), (Verdict::Holds, 4));
    let reads = world.lab.bytes_read(None, Some("alpha")).await.expect("an answer");
    let sample = reads.iter().find(|file| file.path.ends_with("rates.vhdx")).expect("read");
    // One half in order, and half of the other half in chunks. Headers come on top.
    assert!((6 * MIB..8 * MIB).contains(&sample.bytes), "{sample:?}");
    assert!(!folder.exists());
}
