//! A host goes down or a VM moves in the middle of a restore: another host continues it where that is safe.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{DiskSource, GuestWrite, HoldSpec, MigrationKind, WaitFor, When};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, files_of_restores, in_place, planned};
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};

const VM: &str = "ledger";

/// A recovery point of a VM on `alpha`, whose second disk has changed since. `alpha` restores its first
/// disk within seconds, and needs minutes for the second.
async fn protected() -> (Fabric, api::RecoveryPoint) {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.restart_agent_with("alpha", "[bandwidth]\nrestore_limit = \"128 KiB\"").await;
    fabric.vm_with(VM, "alpha", vec![disk(MIB / 4), disk(16 * MIB)]).await;
    let write = |seed| fabric.lab.guest_write(GuestWrite::at(VM, 1, 0, 16 * MIB, seed));
    write(1).await.expect("written");
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    write(2).await.expect("written");
    (fabric, point)
}

fn disk(size: u64) -> DiskSource {
    DiskSource::Empty { size, block_size: 1 << 20 }
}

/// The content of a restore's `outrider-restore.json`.
fn progress_file(fabric: &Fabric, job: &api::Job) -> Option<serde_json::Value> {
    let files = files_of_restores(fabric).into_iter();
    let files = files.filter(|file| file.ends_with("outrider-restore.json"));
    let mut all = files.filter_map(|file| -> Option<serde_json::Value> {
        serde_json::from_slice(&std::fs::read(file).ok()?).ok()
    });
    all.find(|progress| progress["job"] == job.job_id)
}

/// Starts a restore on `alpha`, which goes down while it writes the second disk. `beta` completes it.
async fn interrupted(fabric: &mut Fabric, request: api::RestoreRequest) {
    let job = fabric.operator.restore(request).await.expect("starts");
    eventually("the first disk is complete", async || {
        let progress = progress_file(fabric, &job).ok_or("not begun")?;
        progress["disks"].get(0).map(drop).ok_or_else(|| progress.to_string())
    })
    .await;
    fabric.agent("alpha").kill();
    fabric.lab.crash_host("alpha").await.expect("crashed");
    let job = fabric.operator.ended(&job.job_id).await;
    assert!(job.state.starts_with("completed") && job.host_clean, "{job:?}");
    assert_eq!(job.warnings[0], "host alpha went down, so host beta continued the restore");
    let log = fabric.agent("beta").logged();
    assert_eq!(
        log.matches("skipping a disk that an earlier attempt completed").count(),
        1,
        "{log}"
    );
}

fn disk_files(fabric: &Fabric) -> usize {
    let files = files_of_restores(fabric);
    files.iter().filter(|file| file.extension().is_some_and(|e| e == "vhdx")).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_host_finishes_a_copy_but_not_one_whose_vm_may_exist() {
    let (mut fabric, point) = protected().await;
    fabric.vm_with("note", "alpha", vec![disk(MIB / 4)]).await;
    let small = fabric.operator.backed_up("note", BackupKind::Full).await;
    let method = "RealizePlannedSystem".into();
    let spec = HoldSpec { method, vm: None, host: Some("alpha".into()), when: When::After };
    let hold = fabric.lab.hold(spec).await.expect("a hold");
    let waiting = fabric.operator.restore(copy_to(&small, "alpha", "made")).await.expect("starts");
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it is made");

    interrupted(&mut fabric, copy_to(&point, "alpha", "copy")).await;
    let copy = fabric.seen("copy").await;
    assert_eq!((copy.host.as_str(), copy.enabled_state), ("beta", 2), "{copy:?}");
    fabric.assert_disks_are(&copy, &point).await;

    let waiting = fabric.operator.job(&waiting.job_id).await.expect("known");
    assert!(waiting.reason.contains("host alpha down"), "{waiting:?}");
    let _ = fabric.lab.release(hold).await;
    fabric.lab.start_host("alpha").await.expect("started");
    fabric.agent("alpha").restart();
    let job = fabric.operator.ended(&waiting.job_id).await;
    assert!(job.state.starts_with("completed"), "{job:?}");
    let made = fabric.seen("made").await;
    assert_eq!(made.host, "alpha", "{made:?}");
    fabric.assert_disks_are(&made, &small).await;
    assert_eq!((disk_files(&fabric), planned(&fabric).await), (6, vec![]));
}

/// Number of pieces of data in the disk of [`partly_restored`].
const PIECES: u64 = 64;

/// A slow restore on `alpha` that has made a part of its second disk durable.
async fn partly_restored() -> (Fabric, api::RecoveryPoint, api::Job) {
    // Each piece lies in a leaf page of its own, and takes two seconds to restore.
    const PIECE_DISTANCE: u64 = 32 * MIB;
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.restart_agent_with("alpha", "[bandwidth]\nrestore_limit = \"128 KiB\"").await;
    fabric.vm_with(VM, "alpha", vec![disk(MIB / 4), disk(PIECES * PIECE_DISTANCE)]).await;
    for piece in 0..PIECES {
        let write = GuestWrite::at(VM, 1, piece * PIECE_DISTANCE, MIB / 4, piece + 1);
        let write = GuestWrite { incompressible: true, ..write };
        fabric.lab.guest_write(write).await.expect("written");
    }
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    let job = fabric.operator.restore(copy_to(&point, "alpha", "copy")).await.expect("starts");
    eventually("a part of the disk is durable", async || {
        let progress = progress_file(&fabric, &job).ok_or("not begun")?;
        progress["unfinished"]["leaf"].as_u64().map(drop).ok_or_else(|| progress.to_string())
    })
    .await;
    (fabric, point, job)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_restore_also_removes_a_disk_that_it_could_have_continued() {
    let (fabric, _, job) = partly_restored().await;
    assert_eq!(disk_files(&fabric), 4);

    fabric.operator.cancel(&job.job_id).await.expect("cancelled");

    let job = fabric.operator.ended(&job.job_id).await;
    assert!(job.state == "cancelled" && job.host_clean, "{job:?}");
    assert_eq!((disk_files(&fabric), progress_file(&fabric, &job)), (2, None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_continues_inside_its_disk_after_an_orderly_restart_of_the_agent() {
    let (mut fabric, point, job) = partly_restored().await;

    assert!(fabric.agent("alpha").stop().await.success());
    fabric.restart_agent_with("alpha", "").await;

    let job = fabric.operator.done(&job.job_id).await;
    let read_bytes = job.stats.expect("reported").read_bytes;
    assert!((1..PIECES * MIB / 4).contains(&read_bytes), "only the rest is read: {job:?}");
    fabric.assert_disks_are(&fabric.seen("copy").await, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_in_place_follows_its_vm_to_the_host_that_restarts_it() {
    let (mut fabric, point) = protected().await;
    interrupted(&mut fabric, in_place(&point)).await;
    let vm = fabric.seen(VM).await;
    assert_eq!(vm.owner.as_deref(), Some("beta"), "{vm:?}");
    fabric.assert_disks_are(&vm, &point).await;
    assert_eq!(disk_files(&fabric), 2, "the old disks are gone");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_in_place_follows_a_live_migration_and_writes_no_disk_twice() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    // The trial import precedes the disks, and the VM is about to be turned off after them.
    let moves = [("ValidatePlannedSystem", "alpha", "beta"), ("TakeOffline", "beta", "alpha")];
    for (seed, (method, from, to)) in (1..).zip(moves) {
        fabric.write(VM, MIB, seed).await;
        let host = Some(from.to_owned());
        let spec = HoldSpec { method: method.into(), vm: None, host, when: When::Before };
        let hold = fabric.lab.hold(spec).await.expect("a hold");
        let request = api::RestoreRequest { power_on: true, ..in_place(&point) };
        let job = fabric.operator.restore(request).await.expect("starts");
        fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it gets there");
        fabric.lab.migrate(VM, to, MigrationKind::Live).await.expect("migrated");
        fabric.lab.release(hold).await.expect("released");

        let job = fabric.operator.ended(&job.job_id).await;
        assert!(job.state.starts_with("completed") && job.host_clean, "at {method}: {job:?}");
        assert!(!job.warnings.join("").contains("went down"), "{job:?}");
        let vm = fabric.seen(VM).await;
        assert_eq!((vm.owner.as_deref(), vm.enabled_state), (Some(to), 2), "at {method}: {vm:?}");
        fabric.assert_disks_are(&vm, &point).await;
        assert_eq!((disk_files(&fabric), planned(&fabric).await), (1, vec![]), "at {method}");
    }

    let log = fabric.agent("alpha").logged();
    assert!(log.contains("skipping a disk that an earlier attempt completed"), "{log}");
}
