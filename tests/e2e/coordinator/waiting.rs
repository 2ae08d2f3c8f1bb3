//! Commands that wait for work outlast the loss of the leader, and take no silence for a result.

use std::fs::File;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};

use outrider_lab::{HoldSpec, WaitFor, When};
use outrider_tests::binary::outrider;
use outrider_tests::fabric::MIB;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};
use tokio::process::{Child, Command};

const WAITING: &str = "waiting: no leading coordinator answers";

async fn start(coordinators: usize) -> Fabric {
    let plan = Plan { coordinators, lease_ms: [120_000, 1000, 100_000], ..Plan::default() };
    let fabric = Fabric::start(plan).await;
    fabric.vm("db", "alpha", MIB).await;
    fabric
}

/// A command that runs beside the test, and ends with it.
struct RunningCommand {
    child: Child,
    log: PathBuf,
}

impl RunningCommand {
    fn printed(&self) -> String {
        std::fs::read_to_string(&self.log).expect("a log")
    }

    fn exited(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child")
    }
}

fn spawn(fabric: &Fabric, name: &str, command: &str) -> RunningCommand {
    let log = fabric.dir().join(format!("command-{name}.log"));
    let child = Command::new(outrider())
        .args(command.split(' '))
        .envs(fabric.operator.environment())
        .stdout(Stdio::null())
        .stderr(File::create(&log).expect("a log"))
        .kill_on_drop(true)
        .spawn()
        .expect("the program starts");
    RunningCommand { child, log }
}

async fn await_text(command: &RunningCommand, text: &str) {
    eventually(&format!("the command prints {text:?}"), async || {
        let printed = command.printed();
        if printed.contains(text) { Ok(()) } else { Err(printed) }
    })
    .await;
}

async fn exit_code(command: &mut RunningCommand) -> Option<i32> {
    eventually("the command ends", async || command.exited().ok_or_else(|| command.printed()))
        .await
        .code()
}

/// Loses all but `survivors` coordinators during a backup, and brings them back.
async fn outlast_outage(coordinators: usize, survivors: usize) {
    let mut fabric = start(coordinators).await;
    let checkpoint =
        HoldSpec { method: "CreateSnapshot".into(), vm: None, host: None, when: When::After };
    let hold = fabric.lab.hold(checkpoint).await.expect("a hold");
    let mut backup = spawn(&fabric, "backup", "backup run --vm db --wait");
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("the job runs");
    await_text(&backup, "db: ").await;

    // The outage lasts until this command ends, which is longer than a single call waits.
    let job_id = fabric.operator.jobs("db").await.remove(0).job_id;
    let mut watch = spawn(&fabric, "watch", &format!("job watch {job_id} --timeout 30s"));
    await_text(&watch, "db: ").await;

    let leader_id = fabric.operator.status().await.map_or(1, |status| status.leader_id);
    let mut lost: Vec<usize> = (0..coordinators).collect();
    lost.rotate_left(leader_id as usize - 1);
    lost.drain(..survivors);
    for place in &lost {
        fabric.coordinators[*place].kill();
    }
    await_text(&backup, WAITING).await;
    assert_eq!(exit_code(&mut watch).await, Some(4));
    await_text(&watch, &format!("the outcome of job {job_id} is unknown")).await;
    await_text(&watch, &format!("`outrider job show {job_id}`")).await;

    for place in &lost {
        fabric.coordinators[*place].restart();
    }
    await_text(&backup, "answers again").await;
    fabric.lab.release(hold).await.expect("released");
    assert_eq!(exit_code(&mut backup).await, Some(0));
    assert_eq!(fabric.operator.points("db").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_outlasts_a_restart_of_the_only_coordinator() {
    outlast_outage(1, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_outlasts_a_leader_without_a_quorum() {
    outlast_outage(3, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_garbage_collection_that_is_waited_for_is_finished_by_the_next_leader() {
    let mut fabric = start(1).await;
    fabric.settled().await;
    let first_run = fabric.operator.cli(&["storage", "gc", "run", "--wait"]);
    assert_eq!(first_run.code, Some(0), "{first_run:?}");

    // A run waits for the backups that began before it.
    let checkpoint =
        HoldSpec { method: "CreateSnapshot".into(), vm: None, host: None, when: When::After };
    let hold = fabric.lab.hold(checkpoint).await.expect("a hold");
    assert_eq!(fabric.operator.cli(&["backup", "run", "--vm", "db"]).code, Some(0));
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("the job runs");
    let mut collection = spawn(&fabric, "gc", "storage gc run --wait");
    await_waiting_run(&fabric).await;

    fabric.coordinators[0].kill();
    await_text(&collection, WAITING).await;
    fabric.coordinators[0].restart();
    await_waiting_run(&fabric).await;
    assert!(collection.exited().is_none(), "no run has finished");

    fabric.lab.release(hold).await.expect("released");
    assert_eq!(exit_code(&mut collection).await, Some(0));
}

async fn await_waiting_run(fabric: &Fabric) {
    eventually("a run waits for the backup", async || {
        let status = fabric.operator.cli(&["storage", "gc", "status"]).stdout;
        if status.contains("waiting for jobs") { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_that_still_waits_for_a_storage_node_passes_no_check() {
    // The other nodes suffice for state backups, whose alarm would come sooner.
    let mut fabric = Fabric::start(Plan { coordinators: 1, storage: 3, ..Plan::default() }).await;
    fabric.settled().await;
    fabric.coordinators[0].kill();
    fabric.storage[0].kill();
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;

    let check = fabric.operator.cli(&["status", "--check"]);
    assert_eq!(check.code, Some(5), "{check:?}");
    assert!(check.stdout.contains("storage-offline"), "{check:?}");
}
