//! Coordinators are added and removed while backups run. A coordinator that cannot write exits.
#![cfg(target_os = "linux")]

use std::io::Read;
use std::process::{Child, Stdio};

use outrider_api::BackupKind;
use outrider_lab::{GateSpec, WaitFor};
use outrider_process::net::leader::known_coordinators;
use outrider_proto::role::Role;
use outrider_proto::time::DAY;
use outrider_tests::binary::Program;
use outrider_tests::config::{ConfigWriter, REALM};
use outrider_tests::fabric::{MIB, free_address};
use outrider_tests::process::Process;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually, http};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

/// Starts an additional coordinator and adds it as an operator does. Its configuration lists all
/// coordinators that ever existed.
async fn add(fabric: &mut Fabric) {
    let place = fabric.addresses.len();
    let name = format!("c{}", place + 1);
    let identity = fabric.identity(Role::Coordinator, &name);
    fabric.ca.issue(Role::Coordinator, &name, DAY).expect("issued").save(&identity).expect("saved");
    fabric.addresses.push(free_address().to_string());
    let ground = ConfigWriter {
        plan: &fabric.plan,
        fabric: fabric.ca.fabric(),
        dir: fabric.dir(),
        coordinators: &fabric.addresses,
        realm: REALM,
    };
    let config = ground.coordinator(place);
    let mut process = Process::start("coordinator", &name, fabric.dir(), &config);
    process.ready().await;
    fabric.coordinators.push(process);
    command(fabric, &["add", &(place + 1).to_string(), &fabric.addresses[place]]);
}

fn command(fabric: &Fabric, args: &[&str]) -> serde_json::Value {
    let args = [&["--json", "coordinator"], args].concat();
    let outcome = fabric.operator.cli(&args);
    let answer = outcome.json();
    assert_eq!(answer["ok"], true, "{args:?}: {answer}");
    answer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_coordinator_grows_to_three_and_a_dead_one_is_replaced_under_a_backup() {
    // Leases that outlast a change of leader.
    let plan = Plan { lease_ms: [60_000, 1000, 40_000], ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm("db", "alpha", 32 * MIB).await;
    let spec = GateSpec { vm: "db".to_owned(), host: None, budget: 8 * MIB };
    let gate = fabric.lab.set_gate(spec).await.expect("a gate");
    let job = fabric.operator.backup("db", BackupKind::Full).await;
    fabric.lab.wait(WaitFor::GateBlocked { gate }, DEADLINE).await.expect("the job reads");

    add(&mut fabric).await;
    add(&mut fabric).await;
    assert_eq!(command(&fabric, &["transfer-leader", "2"])["leader"], 2);
    fabric.coordinators[2].kill();
    command(&fabric, &["remove", "3"]);
    add(&mut fabric).await;
    let list = command(&fabric, &["list"]);
    let list = list["coordinators"].as_array().expect("a list");
    let votes: Vec<u64> =
        list.iter().filter(|c| c["votes"] == true).filter_map(|c| c["id"].as_u64()).collect();
    assert_eq!(votes, [1, 2, 4], "{list:?}");

    fabric.lab.release_gate(gate).await.expect("open");
    let job = fabric.operator.done(&job.job_id).await;
    assert_eq!(job.attempts.len(), 1, "the job went on: {:?}", job.attempts);
    let point = fabric.operator.point("db", &job.point_id).await;
    fabric.assert_restores_exactly(&point, "alpha").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_and_commands_find_the_fabric_when_all_configured_coordinators_are_replaced() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("db", "alpha", 4 * MIB).await;
    add(&mut fabric).await;
    let storage = (0..fabric.storage.len()).map(|place| fabric.storage_dir(place));
    for folder in storage.chain([fabric.identity(Role::Node, "alpha")]) {
        eventually("a running member learns of the new coordinator", async || {
            let known = known_coordinators(&fabric.addresses[..1], &folder).await;
            if known == fabric.addresses { Ok(()) } else { Err(format!("{folder:?}: {known:?}")) }
        })
        .await;
    }
    command(&fabric, &["remove", "1"]);
    fabric.coordinators[0].kill();
    fabric.storage.iter_mut().for_each(Process::restart);
    fabric.agent("alpha").restart();
    super::impaired::back_up(&fabric);
}

/// A process that is killed when the test ends.
struct Limited(Child);

impl Drop for Limited {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_that_cannot_write_reports_why_and_exits() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.coordinators[0].kill();
    let ready = fabric.dir().join("limited.ready");
    // A limit on file sizes makes writes fail like a full disk, if the signal for it is ignored.
    let shell = ["sh", "-c", "trap '' XFSZ; exec \"$0\" \"$@\""].map(Into::into).to_vec();
    let mut command = Program::native().behind(shell).command();
    command.arg("coordinator").arg("--config").arg(fabric.dir().join("coordinator-c1.toml"));
    command.arg("--ready-file").arg(&ready).arg("--until-stdin-closes");
    command.stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut process = Limited(command.spawn().expect("it starts"));
    let mut said = process.0.stderr.take().expect("piped");
    let said = std::thread::spawn(move || {
        let mut text = String::new();
        said.read_to_string(&mut text).map(|_| text)
    });
    eventually("it leads", async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        if ready.exists() && !status.stale { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;

    let pid = Pid::from_raw(process.0.id().cast_signed());
    let limit = Rlimit { current: Some(1), maximum: Some(1) };
    prlimit(pid, Resource::Fsize, limit).expect("a child process");
    let made = ["group", "create", "late", "--match", "*", "--connect-timeout", "2s"];
    assert_ne!(
        fabric.operator.cli(&made).code,
        Some(0),
        "nothing is confirmed that is not on disk"
    );
    let ended = eventually("the process ends", async || {
        process.0.try_wait().expect("a child process").ok_or_else(|| "it still runs".to_owned())
    })
    .await;
    let said = said.join().expect("read").expect("text");
    assert_eq!(ended.code(), Some(1), "{said}");
    assert!(said.contains("cannot go on writing to"), "{said}");
    assert!(!fabric.dir().join("coordinator-c1/reserve").exists(), "the reserve was given up");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_coordinator_is_not_ready_before_it_has_heard_from_a_quorum_or_a_leader() {
    let plan = Plan { coordinators: 3, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.coordinators.iter_mut().for_each(Process::kill);
    // Each has a vote on disk that names the former leader; one of them is that leader.
    for process in &mut fabric.coordinators {
        process.restart();
        let (status, why) = http::ask(process.observability().await, "/readyz");
        assert_eq!(status, 503, "{}: {why}", process.name());
        process.kill();
    }
    fabric.coordinators[..2].iter_mut().for_each(Process::restart);
    for process in &mut fabric.coordinators[..2] {
        let address = process.observability().await;
        eventually("two of three are ready", async || match http::ask(address, "/readyz") {
            (200, _) => Ok(()),
            (_, why) => Err(why),
        })
        .await;
    }
}
