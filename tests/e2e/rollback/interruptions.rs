//! A rollback is disturbed at each call that changes something. The disks then have exactly the old data
//! or that of the recovery point, whichever the job reports, and the VM runs.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{Fault, FaultKind, HoldSpec, MigrationKind, WaitFor, When};
use outrider_tests::restores::cancel_on;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, eventually};

use super::disks::{RUNNING, VM, assert_surroundings, backed_up_vm, spoil, surroundings};

const WBEM_E_ACCESS_DENIED: u32 = 0x8004_1003;

#[derive(Debug, Clone, Copy)]
enum Incident {
    Cancellation,
    Failure,
    /// The cluster gives the VM to its other node.
    Move,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancellation_at_any_step_leaves_the_old_or_the_new_state() {
    Box::pin(disturb_each_step(Incident::Cancellation)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failure_at_any_step_leaves_the_old_or_the_new_state() {
    Box::pin(disturb_each_step(Incident::Failure)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_follows_a_vm_that_moves_at_any_step() {
    Box::pin(disturb_each_step(Incident::Move)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_that_is_started_before_the_commit_keeps_its_data() {
    let (fabric, point) = backed_up_vm().await;
    spoil(&fabric, 2).await;
    let spoilt = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    let before = surroundings(&fabric).await;

    // The backup of the running VM makes the first such call, and that of the halted VM the second.
    let hold_next = async || hold_next_call(&fabric, "DestroyReferencePoint", When::Before).await;
    for earlier_calls in [1, 2] {
        let mut hold = hold_next().await;
        let job = start(&fabric, &point, false).await;
        for _ in 0..earlier_calls {
            wait_until_held(&fabric, hold).await;
            let next_hold = hold_next().await;
            fabric.lab.release(hold).await.expect("released");
            hold = next_hold;
        }

        wait_until_held(&fabric, hold).await;
        fabric.lab.start_vm(VM).await.expect("its disks are whole");
        fabric.lab.release(hold).await.expect("released");

        let job = fabric.operator.ended(&job.job_id).await;
        assert_eq!(job.state, "failed", "{job:?}");
        assert_surroundings(&fabric, &before).await;
        fabric.assert_disks_are(&fabric.seen(VM).await, &spoilt).await;
    }
}

/// The steps are those of an undisturbed run, so a new step is covered without a change here.
async fn disturb_each_step(incident: Incident) {
    let (fabric, point) = backed_up_vm().await;
    let before = surroundings(&fabric).await;

    let earlier_calls = mutating_calls(&fabric).await.len();
    fabric.operator.done(&start(&fabric, &point, true).await.job_id).await;
    let steps = mutating_calls(&fabric).await.split_off(earlier_calls);
    assert!(steps.iter().any(|method| method == "ApplySnapshot"), "{steps:?}");

    let when = match incident {
        Incident::Failure | Incident::Move => When::Before,
        Incident::Cancellation => When::After,
    };
    for (position, method) in steps.iter().enumerate() {
        spoil(&fabric, position as u64 + 2).await;
        let spoilt = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
        let vm = fabric.seen(VM).await;

        let mut hold = hold_next_call(&fabric, method, when).await;
        let job_id = start(&fabric, &point, true).await.job_id;
        for _ in steps[..position].iter().filter(|earlier| *earlier == method) {
            wait_until_held(&fabric, hold).await;
            let next_hold = hold_next_call(&fabric, method, when).await;
            fabric.lab.release(hold).await.expect("released");
            hold = next_hold;
        }
        wait_until_held(&fabric, hold).await;

        match incident {
            Incident::Cancellation => cancel_on(&fabric.agents[0], &fabric.operator, &job_id).await,
            Incident::Failure => {
                let kind =
                    FaultKind::CallFails { method: method.clone(), code: WBEM_E_ACCESS_DENIED };
                fabric.lab.set_fault(Fault::new(kind).times(1)).await.expect("in force");
            }
            Incident::Move => {
                let other_host = fabric.other_host(&vm.host);
                eventually("the VM moves when its merge has ended", async || {
                    let moved = fabric.lab.migrate(VM, &other_host, MigrationKind::Quick).await;
                    moved.map_err(|error| error.to_string())
                })
                .await;
            }
        }
        fabric.lab.release(hold).await.expect("released");

        let job = fabric.operator.ended(&job_id).await;
        eprintln!("{incident:?} at step {position}, {method}: {} ({})", job.state, job.reason);
        let is_rolled_back = job.state.starts_with("completed");
        assert!(is_rolled_back || !matches!(incident, Incident::Move), "{job:?}");
        assert_surroundings(&fabric, &before).await;

        let after = fabric.seen(VM).await;
        fabric.assert_disks_are(&after, if is_rolled_back { &point } else { &spoilt }).await;
        assert!(!is_rolled_back || after.generation_changes > vm.generation_changes);
        if after.enabled_state != RUNNING {
            assert!(!job.error_code.is_empty() && position + 1 == steps.len(), "{job:?}");
            fabric.lab.start_vm(VM).await.expect("it can start");
        }
    }
}

async fn start(fabric: &Fabric, point: &api::RecoveryPoint, quick: bool) -> api::Job {
    let request = api::RollbackRequest {
        point_id: point.point_id.clone(),
        again: true,
        quick,
        power_on: true,
        ..api::RollbackRequest::default()
    };
    eventually("the rollback starts", async || {
        fabric.operator.roll_back(request.clone()).await.map_err(|refusal| refusal.to_string())
    })
    .await
}

async fn mutating_calls(fabric: &Fabric) -> Vec<String> {
    let calls = fabric.lab.call_log(None).await.expect("the lab answers");
    let methods = calls.into_iter().map(|call| call.method);
    methods.filter(|method| !method.starts_with("Get")).collect()
}

pub(super) async fn hold_next_call(fabric: &Fabric, method: &str, when: When) -> u64 {
    let spec = HoldSpec { method: method.into(), vm: None, host: None, when };
    fabric.lab.hold(spec).await.expect("a hold")
}

pub(super) async fn wait_until_held(fabric: &Fabric, hold: u64) {
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("the job gets there");
}
