//! Members of an earlier release and of this one work together while backups run, whichever is
//! upgraded first.
//!
//! `OUTRIDER_EARLIER` is the path of the earlier release's program. `.ci/full upgrades` builds each.

mod restores;

use outrider_lab::{GateSpec, WaitFor};
use outrider_proto::rpc::{Alarm, BackupKind, Point};
use outrider_tests::binary::Program;
use outrider_tests::fabric::MIB;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

const VM: &str = "archive";
/// The level of Raft commands that the last release understands.
const LAST_RELEASED_LEVEL: u32 = 13;

/// A process of the fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Member {
    Coordinator(usize),
    Storage(usize),
    Agent(usize),
}

/// All members in a random order, which `OUTRIDER_UPGRADE_SEED` repeats.
fn shuffled_members() -> Vec<Member> {
    let seed = std::env::var("OUTRIDER_UPGRADE_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(rand::random);

    let mut all: Vec<Member> = (0..3)
        .flat_map(|place| [Member::Coordinator(place), Member::Storage(place)])
        .chain([Member::Agent(0), Member::Agent(1)])
        .collect();
    all.shuffle(&mut StdRng::seed_from_u64(seed));
    println!("OUTRIDER_UPGRADE_SEED={seed}: {all:?}");
    all
}

async fn replace(fabric: &mut Fabric, member: Member, program: Program) {
    let process = match member {
        Member::Coordinator(place) => &mut fabric.coordinators[place],
        Member::Storage(place) => &mut fabric.storage[place],
        Member::Agent(place) => &mut fabric.agents[place],
    };
    process.replace(program).await;
    process.ready().await;
}

/// Returns the recovery point of that backup.
async fn upgrade_during_backup(fabric: &mut Fabric, member: Member, seed: u64) -> Point {
    fabric.write(VM, 6 * MIB, seed).await;
    let gate = GateSpec { vm: VM.to_owned(), host: None, budget: 2 * MIB };
    let gate = fabric.lab.set_gate(gate).await.expect("a gate");
    let job = fabric.operator.backup(VM, BackupKind::Incremental).await;
    fabric.lab.wait(WaitFor::GateBlocked { gate }, DEADLINE).await.expect("the job reads");

    println!("{member:?} is upgraded in the middle of a backup");
    replace(fabric, member, Program::native()).await;

    fabric.lab.release_gate(gate).await.expect("open");
    let job = fabric.operator.done(&job.job_id).await;
    fabric.operator.point(VM, &job.point_id).await
}

/// Waits until the leader sees every member, so that the next one can be upgraded.
async fn whole(fabric: &Fabric) {
    fabric.settled().await;
    eventually("all coordinators follow the leader", async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        let away = status.members.iter().filter(|m| !matches!(&*m.role, "leader" | "follower"));
        if away.count() == 0 && status.members.len() == 3 {
            return Ok(());
        }
        Err(format!("{:?}", status.members))
    })
    .await;
}

/// The highest level to which a command in a coordinator's log raises the fabric.
fn level_in_log(data_dir: &std::path::Path) -> u32 {
    let files = std::fs::read_dir(data_dir.join("raft")).expect("a folder").flatten();
    let bytes: Vec<u8> = files.flat_map(|f| std::fs::read(f.path()).unwrap_or_default()).collect();
    let log = String::from_utf8_lossy(&bytes);
    let commands = log.split(r#""RaiseLevel":{"level":"#).skip(1);
    commands.filter_map(|rest| rest.split_once('}')?.0.parse().ok()).max().unwrap_or(0)
}

fn plan() -> Plan {
    Plan {
        coordinators: 3,
        storage: 3,
        replicas: 3,
        min_durable: 2,
        lease_ms: [6000, 500, 4000],
        earlier: true,
        ..Plan::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn members_are_upgraded_in_any_order_while_backups_run() {
    let mut fabric = Fabric::start(plan()).await;
    fabric.vm(VM, "alpha", 32 * MIB).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    for (turn, member) in (1..).zip(shuffled_members()) {
        whole(&fabric).await;
        let point = upgrade_during_backup(&mut fabric, member, turn).await;
        fabric.assert_restores_exactly(&point, "beta").await;
    }
    whole(&fabric).await;
    fabric.assert_restores_exactly(&first, "beta").await;
    fabric.assert_clean(VM).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn an_upgrade_can_be_taken_back_until_the_last_coordinator_has_it() {
    let mut fabric = Fabric::start(plan()).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    let tried = [Member::Agent(0), Member::Storage(0), Member::Coordinator(0)];
    for member in tried {
        replace(&mut fabric, member, Program::native()).await;
        whole(&fabric).await;
    }
    fabric.write(VM, 4 * MIB, 1).await;
    let between = fabric.operator.backed_up(VM, BackupKind::Incremental).await;

    for member in [Member::Agent(0), Member::Storage(0)] {
        replace(&mut fabric, member, Program::earlier()).await;
        whole(&fabric).await;
    }
    let coordinator = &mut fabric.coordinators[0];
    coordinator.replace(Program::earlier()).await;
    if Program::earlier().is_first_release() {
        // The database has a new format, and the earlier release reports that.
        let refusal = coordinator.try_ready().await.expect_err("it does not know the format");
        assert!(refusal.contains("use the release that wrote it"), "{refusal}");
        // The other coordinators send the state to an empty one.
        std::fs::remove_dir_all(fabric.dir().join("coordinator-c1")).expect("removed");
        fabric.coordinators[0].restart();
    }
    fabric.coordinators[0].ready().await;
    whole(&fabric).await;

    fabric.write(VM, 4 * MIB, 2).await;
    let after = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    for point in [between, after] {
        fabric.assert_restores_exactly(&point, "beta").await;
    }
    fabric.assert_clean(VM).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn an_older_coordinator_does_no_harm_once_new_features_were_used() {
    let mut fabric = Fabric::start(plan()).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    for place in 0..3 {
        replace(&mut fabric, Member::Coordinator(place), Program::native()).await;
        whole(&fabric).await;
    }
    eventually("a command of this release is accepted", async || {
        let hold = ["point", "hold", &point.point_id, "--why", "an upgrade"];
        let held = tokio::task::block_in_place(|| fabric.operator.cli(&hold));
        if held.code == Some(0) { Ok(()) } else { Err(held.stderr) }
    })
    .await;
    eventually("the log has a level that the earlier release lacks", async || {
        let level = level_in_log(&fabric.coordinator_dir(0));
        (level > LAST_RELEASED_LEVEL).then_some(()).ok_or(format!("level {level}"))
    })
    .await;

    fabric.coordinators[2].stop().await;
    std::fs::remove_dir_all(fabric.dir().join("coordinator-c3")).expect("removed");
    fabric.coordinators[2].start_as(Program::earlier());
    eventually("the leader says why the older one takes no part", async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        let named = |a: &Alarm| a.code == "member-outdated" && a.object == "coordinator/3";
        if status.alarm_list.iter().any(named) {
            return Ok(());
        }
        Err(format!("{:?}", status.alarm_list))
    })
    .await;
    fabric.write(VM, 4 * MIB, 1).await;
    let after = fabric.operator.backed_up(VM, BackupKind::Incremental).await;

    // With the current program and an empty folder, it takes part again.
    fabric.coordinators[2].kill();
    std::fs::remove_dir_all(fabric.dir().join("coordinator-c3")).expect("removed");
    fabric.coordinators[2].start_as(Program::native());
    fabric.coordinators[2].ready().await;
    whole(&fabric).await;
    for point in [point, after] {
        fabric.assert_restores_exactly(&point, "beta").await;
    }
}
