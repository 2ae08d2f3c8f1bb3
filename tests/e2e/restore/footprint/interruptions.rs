//! A restore in place is cancelled, or fails, at each call that changes something.

use outrider_lab::{DiskSource, Fault, FaultKind, HoldSpec, WaitFor, When};
use outrider_tests::footprint::RestoreAudit;
use outrider_tests::restores::cancel_on;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, eventually};

use super::{
    DISK_BYTES, accept_incomplete_points, create_production_vm, create_shared_files, start_fabric,
};

const VM: &str = "web";
const WBEM_E_ACCESS_DENIED: u32 = 0x8004_1003;

#[derive(Debug, Clone, Copy)]
enum Incident {
    Cancellation,
    Failure,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancellation_at_any_step_leaves_a_usable_vm() {
    interrupt_each_step(Incident::Cancellation, DiskSource::PassThrough, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancellation_at_any_step_leaves_a_usable_vm_under_either_guid() {
    interrupt_each_step(
        Incident::Cancellation,
        DiskSource::VhdSet { size: DISK_BYTES },
        "--new-guid",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failure_at_any_step_leaves_a_usable_vm() {
    interrupt_each_step(Incident::Failure, DiskSource::PassThrough, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failure_at_any_step_leaves_a_usable_vm_under_either_guid() {
    interrupt_each_step(Incident::Failure, DiskSource::VhdSet { size: DISK_BYTES }, "--new-guid")
        .await;
}

/// The steps are those of an undisturbed restore, so a new step is covered without a change here.
async fn interrupt_each_step(incident: Incident, uncaptured_disk: DiskSource, options: &str) {
    let fabric = start_fabric().await;
    create_production_vm(&fabric, VM).await;
    fabric.lab.add_disk(VM, uncaptured_disk).await.expect("added");
    create_shared_files(&fabric).await;
    accept_incomplete_points(&fabric);

    let mut audit = RestoreAudit::new(&fabric);
    audit.back_up(VM).await;
    let command = match incident {
        Incident::Cancellation => format!("--vm {VM} --overwrite --power-on {options}"),
        // A way back that fails leaves the old files, so the next round would begin differently.
        Incident::Failure => format!("--vm {VM} --overwrite --power-on --discard {options}"),
    };

    let planned = audit.plan(&command).await;
    let earlier_calls = mutating_calls(&fabric).await.len();
    let job_ids = audit.start(&planned);
    audit.verify(planned, &job_ids, "").await;
    let steps = mutating_calls(&fabric).await.split_off(earlier_calls);
    assert!(steps.iter().any(|method| method == "DestroySystem"), "{steps:?}");

    for (position, method) in steps.iter().enumerate() {
        // The way back of a VM that has no backup makes other calls, and a folder for checkpoints.
        if matches!(incident, Incident::Cancellation) {
            audit.back_up(VM).await;
        }
        let planned = audit.plan(&command).await;
        let repetitions = steps[..position].iter().filter(|earlier| *earlier == method).count();

        let mut hold = hold_next_call(&fabric, method, incident).await;
        let job_ids = audit.start(&planned);
        let [job_id] = &job_ids[..] else { panic!("one job: {}", planned.dry_run) };
        for _ in 0..repetitions {
            wait_until_held(&fabric, hold).await;
            let next_hold = hold_next_call(&fabric, method, incident).await;
            fabric.lab.release(hold).await.expect("released");
            hold = next_hold;
        }
        wait_until_held(&fabric, hold).await;

        match incident {
            Incident::Cancellation => cancel_on(&fabric.agents[0], &fabric.operator, job_id).await,
            Incident::Failure => {
                let kind =
                    FaultKind::CallFails { method: method.clone(), code: WBEM_E_ACCESS_DENIED };
                fabric.lab.set_fault(Fault::new(kind).times(1)).await.expect("in force");
            }
        }
        fabric.lab.release(hold).await.expect("released");

        fabric.operator.ended(job_id).await;
        wait_for_cleanup(&fabric).await;

        let description = format!("({incident:?} at call {} of {method})", repetitions + 1);
        audit.verify(planned, &job_ids, &description).await;

        // The next round has the same steps only if it begins like the first.
        assert!(!audit.has_violations(), "the VM is not as it was {description}");
        fabric.lab.start_vm(VM).await.expect("started");
    }
}

/// The checkpoint of a cancelled way back goes in a job of its own.
async fn wait_for_cleanup(fabric: &Fabric) {
    eventually("the VM has no checkpoint", async || {
        let vm = fabric.seen(VM).await;
        let mut files = vm.disks.iter().flat_map(|disk| &disk.chain);
        let has_overlay = files.any(|file| file.extension().is_some_and(|it| it == "avhdx"));

        if has_overlay || !vm.checkpoints.is_empty() { Err(format!("{vm:?}")) } else { Ok(()) }
    })
    .await;
}

async fn mutating_calls(fabric: &Fabric) -> Vec<String> {
    let calls = fabric.lab.call_log(None).await.expect("the lab answers");
    let methods = calls.into_iter().map(|call| call.method);
    methods.filter(|method| !method.starts_with("Get")).collect()
}

async fn hold_next_call(fabric: &Fabric, method: &str, incident: Incident) -> u64 {
    let when = match incident {
        Incident::Cancellation => When::After,
        Incident::Failure => When::Before,
    };
    let spec = HoldSpec { method: method.into(), vm: None, host: None, when };
    fabric.lab.hold(spec).await.expect("a hold")
}

async fn wait_until_held(fabric: &Fabric, hold: u64) {
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("the restore gets there");
}
