//! Restores that the last release has begun survive an upgrade.

use outrider_api::{BackupKind, RecoveryPoint, RestoreRequest};
use outrider_lab::{DiskSource, GuestWrite, HoldSpec, WaitFor, When};
use outrider_tests::binary::Program;
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, files_of_restores, in_place, planned};
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::{COORDINATORS, Member, OTHER_MEMBERS, VM, plan, replace, upgrade_during_backup, whole};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn each_member_is_upgraded_during_a_backup_and_a_restore() {
    let mut fabric = Fabric::start(plan()).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;

    let disk = DiskSource::Empty { size: 64 * MIB, block_size: 1 << 20 };
    fabric.vm_with("ledger", "alpha", vec![disk]).await;
    fabric.lab.guest_write(GuestWrite::at("ledger", 0, 0, 64 * MIB, 1)).await.expect("written");
    let ledger_point = fabric.operator.backed_up("ledger", BackupKind::Full).await;

    for (turn, member) in (1..).zip(shuffled_members()) {
        whole(&fabric).await;
        let name = format!("copy {turn}");
        let job_id = slow_restore(&fabric, &ledger_point, &name).await;

        let new_point = upgrade_during_backup(&mut fabric, member, turn).await;
        let job = fabric.operator.job(&job_id).await.expect("known");
        assert!(!job.state.starts_with("completed"), "it outlasts the upgrade: {job:?}");

        limit_restores(&fabric, "0");
        assert_restored(&fabric, &job_id, &name, &ledger_point).await;
        fabric.assert_restores_exactly(&new_point, "beta").await;
    }
    fabric.assert_clean(VM).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn an_upgraded_agent_finishes_an_overwrite_from_any_step() {
    let steps = [
        "ImportSystemDefinition",
        "TakeOffline",
        "DestroyGroup",
        "DestroySystem",
        "RealizePlannedSystem",
        "AddVirtualMachine",
    ];
    for method in steps {
        for has_new_coordinator in [false, true] {
            println!("after {method}; new coordinator: {has_new_coordinator}");
            let mut fabric = Fabric::start(Plan { earlier: true, ..Plan::default() }).await;
            if has_new_coordinator {
                replace(&mut fabric, Member::Coordinator(0), Program::native()).await;
                fabric.settled().await;
            }
            upgrade_during_overwrite(&mut fabric, method).await;
        }
    }
}

/// All members in a random order, which `OUTRIDER_SEED` chooses.
fn shuffled_members() -> Vec<Member> {
    let mut members = [&COORDINATORS[..], &OTHER_MEMBERS].concat();
    members.shuffle(&mut StdRng::seed_from_u64(outrider_tests::seed()));
    members
}

/// The old agent is killed after its call of this method, as by a service manager's time limit.
async fn upgrade_during_overwrite(fabric: &mut Fabric, method: &str) {
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.write(VM, MIB, 1).await;

    // The trial import also calls DestroySystem, for its planned VM.
    let vm = (method == "DestroySystem").then(|| VM.to_owned());
    let spec = HoldSpec { method: method.into(), vm, host: None, when: When::After };
    let hold = fabric.lab.hold(spec).await.expect("a hold");
    let request = RestoreRequest { power_on: true, ..in_place(&point) };
    let job = fabric.operator.restore(request).await.expect("starts");
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it gets there");

    fabric.agent("alpha").kill();
    // The hold may have ended with the agent's connection.
    let _ = fabric.lab.release(hold).await;
    fabric.agent("alpha").start_as(Program::native());

    assert_restored(fabric, &job.job_id, VM, &point).await;
    let vm = fabric.seen(VM).await;
    assert_eq!((vm.owner.as_deref(), vm.enabled_state), (Some("alpha"), 2), "{vm:?}");
    let files = files_of_restores(fabric);
    assert!(!files.iter().any(|file| file.ends_with("outrider-restore.json")), "{files:?}");
}

/// Starts a restore on `beta` that needs minutes, and returns its job once it has a disk file.
async fn slow_restore(fabric: &Fabric, point: &RecoveryPoint, name: &str) -> String {
    let count_disks = || {
        let files = files_of_restores(fabric);
        files.iter().filter(|file| file.extension().is_some_and(|kind| kind == "vhdx")).count()
    };
    let earlier_disks = count_disks();

    limit_restores(fabric, "256KiB");
    let job = fabric.operator.restore(copy_to(point, "beta", name)).await.expect("starts");
    eventually("the restore writes its disk", async || {
        (count_disks() > earlier_disks).then_some(()).ok_or_else(|| "no new file".to_owned())
    })
    .await;
    job.job_id
}

fn limit_restores(fabric: &Fabric, rate: &str) {
    let command = ["host", "limit", "beta", "--restores", rate];
    let outcome = tokio::task::block_in_place(|| fabric.operator.cli(&command));
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
}

async fn assert_restored(fabric: &Fabric, job_id: &str, name: &str, point: &RecoveryPoint) {
    let job = fabric.operator.ended(job_id).await;
    assert!(job.state.starts_with("completed") && job.error_code.is_empty(), "{job:?}");

    fabric.assert_disks_are(&fabric.seen(name).await, point).await;
    assert_eq!(planned(fabric).await, []);
}
