//! VMs that run from their recovery point on Hyper-V. Their guests write over real iSCSI sessions.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_disk::ReadDisk;
use outrider_disk::vhdx::{CreateOptions, VhdxWriter};
use outrider_lab::{DiskSource, Fault, FaultKind, GuestWrite, HoldSpec, VmState, WaitFor, When};
use outrider_tests::command::{done, refused};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, files_of_restores, in_place};
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};

use crate::docs::reader::Reader;

const VM: &str = "ledger";

async fn protected(plan: Plan) -> (Fabric, api::RecoveryPoint) {
    let fabric = Fabric::start(plan).await;
    let disks =
        [12 * MIB, 5 * MIB + 1536].map(|size| DiskSource::Empty { size, block_size: 1 << 20 });
    fabric.vm_with(VM, "alpha", disks.into()).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    (fabric, point)
}

/// Stops the agent of `alpha` after its next call of a method.
async fn hold(fabric: &Fabric, method: &str) -> u64 {
    let spec =
        HoldSpec { method: method.into(), vm: None, host: Some("alpha".into()), when: When::After };
    fabric.lab.hold(spec).await.expect("a hold")
}

async fn held(fabric: &Fabric, hold: u64) {
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("the call is made");
}

pub(super) async fn asks_for_a_shutdown(fabric: &Fabric, job: &str) {
    waits_with(fabric, job, "shut the VM down once").await;
}

async fn waits_with(fabric: &Fabric, job: &str, reason: &str) {
    eventually("the job gives the reason", async || {
        let job = fabric.operator.job(job).await.map_err(|e| e.to_string())?;
        job.reason.contains(reason).then_some(()).ok_or(format!("{job:?}"))
    })
    .await;
}

/// Both guests write the same, so the original shows what the copy must hold.
async fn both_write(fabric: &Fabric, seed: u64) {
    for vm in [VM, "now"] {
        fabric
            .lab
            .guest_write(GuestWrite::scattered(vm, 2 * MIB + 700, seed))
            .await
            .expect("written");
    }
}

fn contents(vm: &VmState) -> Vec<blake3::Hash> {
    vm.disks.iter().map(|disk| content(disk.chain.last().expect("a file"))).collect()
}

fn content(file: &std::path::Path) -> blake3::Hash {
    let disk = outrider_disk::open_disk(file).expect("a disk");
    let mut bytes = vec![0; disk.info().size as usize];
    disk.read_at(0, &mut bytes).expect("readable");
    blake3::hash(&bytes)
}

async fn assert_nothing_is_lent(fabric: &Fabric) {
    let calls = fabric.lab.call_log(Some("alpha")).await.expect("known");
    let last =
        |method: &str| calls.iter().rposition(|call| call.method == method && call.code == 0);
    assert!(last("New") < last("Disconnect") && last("Disconnect") < last("Remove"), "{calls:?}");
    let mut files = files_of_restores(fabric);
    files.retain(|file| file.extension().is_some_and(|e| e == "copied" || e == "json"));
    assert!(files.is_empty(), "{files:?}");
}

/// With `crashes`, the agent dies while the VM depends on it, and while it exchanges the disks.
pub(crate) async fn a_copy_runs_at_once(plan: Plan, crashes: bool) {
    let (mut fabric, point) = protected(plan).await;
    let started = hold(&fabric, "RequestStateChange").await;
    let request = api::RestoreRequest {
        instant: true,
        highly_available: true,
        ..copy_to(&point, "alpha", "now")
    };
    let job = fabric.operator.restore(request).await.expect("starts").job_id;
    held(&fabric, started).await;
    let vm = fabric.lab.vm("now").await.expect("it exists");
    assert!(vm.enabled_state == 2 && vm.owner.is_none(), "it runs, and cannot move: {vm:?}");
    assert_eq!(vm.start_action, 2, "it must not start by itself with other disks");
    // Nothing is copied yet.
    both_write(&fabric, 11).await;
    if crashes {
        fabric.agent("alpha").kill();
        fabric.agent("alpha").restart();
    }
    fabric.lab.release(started).await.expect("released");
    both_write(&fabric, 12).await;
    asks_for_a_shutdown(&fabric, &job).await;
    both_write(&fabric, 13).await;

    let exchanging = hold(&fabric, "AddResourceSettings").await;
    fabric.lab.stop_vm("now").await.expect("shut down");
    held(&fabric, exchanging).await;
    if crashes {
        fabric.agent("alpha").kill();
        fabric.agent("alpha").restart();
    }
    fabric.lab.release(exchanging).await.expect("released");
    let ended = fabric.operator.ended(&job).await;
    assert!(ended.state.starts_with("completed") && ended.host_clean, "{ended:?}");
    let vm = fabric.lab.vm("now").await.expect("it exists");
    assert!(vm.enabled_state == 2 && vm.owner.is_some(), "it runs, in the cluster: {vm:?}");
    assert_eq!(vm.start_action, 3);
    assert_nothing_is_lent(&fabric).await;

    both_write(&fabric, 14).await;
    fabric.operator.backed_up("now", BackupKind::Full).await;
    let mut both = Vec::new();
    for name in [VM, "now"] {
        fabric.assert_clean(name).await;
        fabric.lab.stop_vm(name).await.expect("shut down");
        both.push(contents(&fabric.lab.vm(name).await.expect("it exists")));
    }
    assert!(both[0].len() == 2 && both[0] == both[1], "{both:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_runs_before_its_disks_are_copied_and_loses_no_write_when_the_agent_dies() {
    a_copy_runs_at_once(Plan::default(), true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_disks_of_an_instantly_recovered_vm_that_an_administrator_removes_are_completed_and_kept()
 {
    let (fabric, point) = protected(Plan::default()).await;
    let started = hold(&fabric, "RequestStateChange").await;
    let request = api::RestoreRequest { instant: true, ..copy_to(&point, "alpha", "now") };
    let job = fabric.operator.restore(request).await.expect("starts").job_id;
    held(&fabric, started).await;
    both_write(&fabric, 11).await;
    fabric.lab.stop_vm("now").await.expect("shut down");
    fabric.lab.delete_vm("now").await.expect("removed");
    fabric.lab.release(started).await.expect("released");
    let ended = fabric.operator.ended(&job).await;
    assert!(ended.state == "failed" && ended.reason.contains("are complete"), "{ended:?}");
    assert_nothing_is_lent(&fabric).await;
    fabric.assert_clean(VM).await;
    fabric.lab.stop_vm(VM).await.expect("shut down");
    let mut kept = files_of_restores(&fabric);
    kept.retain(|file| file.extension().is_some_and(|e| e == "vhdx"));
    kept.retain(|file| file.iter().any(|part| part == "now"));
    kept.sort();
    let kept: Vec<_> = kept.iter().map(|file| content(file)).collect();
    assert_eq!(kept, contents(&fabric.seen(VM).await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_of_the_guide_start_a_vm_and_discard_or_keep_it() {
    let (fabric, point) = protected(Plan::default()).await;
    let reader = Reader(vec![("web", VM.to_owned())]);
    let follow = |heading| reader.follow(&fabric, "guides/instant-recovery.md", heading);
    follow("Start the VM");
    follow("Discard the VM");
    assert!(fabric.lab.vm("web-now").await.is_err());
    follow("Start the VM");
    let listed = fabric.operator.cli(&["--json", "instant", "list"]).json();
    let job = listed["jobs"][0]["job_id"].as_str().expect("a job");
    asks_for_a_shutdown(&fabric, job).await;
    fabric.lab.stop_vm("web-now").await.expect("shut down");
    follow("Keep the VM");
    assert_nothing_is_lent(&fabric).await;
    fabric.assert_disks_are(&fabric.seen("web-now").await, &point).await;
    // It also succeeds for a reader who comes after the end.
    follow("Keep the VM");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discarding_an_instantly_recovered_vm_brings_back_the_one_it_replaced() {
    let (fabric, point) = protected(Plan::default()).await;
    let before = fabric.lab.vm(VM).await.expect("it exists");
    let request = api::RestoreRequest { instant: true, ..in_place(&point) };
    let job = fabric.operator.restore(request).await.expect("starts").job_id;
    asks_for_a_shutdown(&fabric, &job).await;
    fabric.lab.guest_write(GuestWrite::scattered(VM, MIB, 5)).await.expect("written");
    let discarded = fabric.operator.cli(&["instant", "discard", VM]);
    assert_eq!(discarded.code, Some(0), "{discarded:?}");
    let after = fabric.lab.vm(VM).await.expect("it is back");
    assert!(after.enabled_state == 2 && after.owner.is_some(), "{after:?}");
    assert_eq!(after.disks[0].chain[0], before.disks[0].chain[0]);
    assert_nothing_is_lent(&fabric).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instantly_recovered_vm_survives_a_crash_of_its_host_and_is_backed_up_only_with_its_disks()
 {
    let (mut fabric, point) = protected(Plan::default()).await;
    let started = hold(&fabric, "RequestStateChange").await;
    let request = api::RestoreRequest { instant: true, ..copy_to(&point, "alpha", "now") };
    let job = fabric.operator.restore(request).await.expect("starts").job_id;
    held(&fabric, started).await;
    both_write(&fabric, 11).await;
    fabric.assert_clean(VM).await;
    fabric.lab.stop_vm(VM).await.expect("shut down");
    fabric.agent("alpha").kill();
    fabric.lab.crash_host("alpha").await.expect("crashed");
    let _ = fabric.lab.release(started).await;
    fabric.lab.start_host("alpha").await.expect("started");
    fabric.agent("alpha").restart();
    asks_for_a_shutdown(&fabric, &job).await;
    let backup = eventually("the VM is known", async || {
        fabric.operator.try_backup("now", BackupKind::Full).await.map_err(|e| e.to_string())
    })
    .await;
    waits_with(&fabric, &backup.job_id, "being copied from the recovery point").await;
    fabric.operator.cancel(&backup.job_id).await.expect("cancelled");
    fabric.operator.ended(&backup.job_id).await;
    fabric.lab.stop_vm("now").await.expect("shut down");
    let ended = fabric.operator.ended(&job).await;
    assert!(ended.state.starts_with("completed") && ended.host_clean, "{ended:?}");
    fabric.lab.stop_vm("now").await.expect("shut down");
    let [original, copy] = [fabric.lab.vm(VM).await, fabric.lab.vm("now").await];
    assert_eq!(contents(&original.expect("it exists")), contents(&copy.expect("it exists")));
    assert_nothing_is_lent(&fabric).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renamed_vm_is_discarded_and_the_old_one_starts_with_its_disks_on_two_volumes() {
    let fabric = Fabric::start(Plan::default()).await;
    let data_disk = fabric.dir().join("Volume2").join("data.vhdx");
    let created = VhdxWriter::create(&data_disk, &CreateOptions::dynamic(4 * MIB));
    created.and_then(VhdxWriter::close).expect("a new disk");
    let system_disk = DiskSource::Empty { size: 4 * MIB, block_size: 1 << 20 };
    fabric.vm_with(VM, "alpha", vec![system_disk, DiskSource::InPlace(data_disk.clone())]).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;

    let request = api::RestoreRequest { instant: true, ..in_place(&point) };
    let job = fabric.operator.restore(request).await.expect("starts").job_id;
    asks_for_a_shutdown(&fabric, &job).await;
    fabric.lab.rename_vm(VM, "trial").await.expect("renamed");
    let discarded = fabric.operator.cli(&["instant", "discard", &job]);

    assert_eq!(discarded.code, Some(0), "{discarded:?}");
    let old_vm = fabric.lab.vm(VM).await.expect("it is back");
    assert_eq!((old_vm.enabled_state, &old_vm.disks[1].chain[0]), (2, &data_disk));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_discard_fails_while_the_old_vm_does_not_start_and_its_host_keeps_trying() {
    let (fabric, point) = protected(Plan::default()).await;
    let request = api::RestoreRequest { instant: true, ..in_place(&point) };
    let job = fabric.operator.restore(request).await.expect("starts").job_id;
    asks_for_a_shutdown(&fabric, &job).await;
    let refusal = FaultKind::MethodReturns { method: "BringOnline".into(), code: 5 };
    let fault = fabric.lab.set_fault(Fault::new(refusal)).await.expect("in force");

    let discarded = fabric.operator.cli(&["instant", "discard", VM]);
    assert!(discarded.code == Some(1) && discarded.stderr.contains("not undone"), "{discarded:?}");

    fabric.lab.clear_fault(fault).await.expect("cleared");
    assert!(fabric.operator.ended(&job).await.host_clean);
    assert_eq!(fabric.lab.vm(VM).await.expect("it is back").enabled_state, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_swap_of_names_only_the_vm_that_has_the_name_now_is_discarded() {
    let (fabric, point) = protected(Plan::default()).await;
    let mut jobs = Vec::new();
    for name in ["one", "two"] {
        let request = api::RestoreRequest { instant: true, ..copy_to(&point, "alpha", name) };
        let job = fabric.operator.restore(request).await.expect("starts").job_id;
        asks_for_a_shutdown(&fabric, &job).await;
        jobs.push(job);
    }
    let kept_vm = fabric.lab.vm("one").await.expect("it exists").id;

    for (job, old_name, new_name) in [(&jobs[0], "one", "kept"), (&jobs[1], "two", "one")] {
        fabric.lab.rename_vm(old_name, new_name).await.expect("renamed");
        eventually("the job has the new name", async || {
            let job = fabric.operator.job(job).await.map_err(|error| error.to_string())?;
            if job.target_name == new_name { Ok(()) } else { Err(job.target_name) }
        })
        .await;
        refused(&fabric, &["job", "cancel", job], "runs from the recovery point");
    }
    done(&fabric, &["instant", "discard", "one"]);
    assert!(fabric.lab.vm("one").await.is_err());

    // The coordinators do not learn of this name in time.
    fabric.lab.set_fault(Fault::new(FaultKind::DropEvents)).await.expect("in force");
    fabric.lab.rename_vm("kept", "production").await.expect("renamed");
    let discarded = fabric.operator.cli(&["instant", "discard", "kept"]);
    assert_ne!(discarded.code, Some(0), "{discarded:?}");
    assert_eq!(fabric.lab.vm("production").await.expect("it stays").id, kept_vm);
}
