//! Members of the oldest release that may take part and members of this one work together under
//! load, whichever is upgraded first.
//!
//! `OUTRIDER_EARLIER` is the path of that release's program. `.ci/full upgrades` builds it.

mod agreement;
mod command_line;
mod load;
mod outdated;
mod restores;

use outrider_api::{Alarm, BackupKind, RecoveryPoint};
use outrider_lab::{GateSpec, WaitFor};
use outrider_state::levels::LEVEL;
use outrider_tests::binary::Program;
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};

use self::load::Load;

const VM: &str = "archive";
/// The VM that has a standby.
const SHOP: &str = "shop";

const COORDINATORS: [Member; 3] =
    [Member::Coordinator(0), Member::Coordinator(1), Member::Coordinator(2)];
const OTHER_MEMBERS: [Member; 5] = [
    Member::Storage(0),
    Member::Agent(0),
    Member::Storage(1),
    Member::Agent(1),
    Member::Storage(2),
];

/// A process of the fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Member {
    Coordinator(usize),
    Storage(usize),
    Agent(usize),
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
async fn upgrade_during_backup(fabric: &mut Fabric, member: Member, seed: u64) -> RecoveryPoint {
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

/// Waits until a coordinator's log has the level of this release.
async fn level_is_raised(fabric: &Fabric, place: usize) {
    let command = format!(r#""RaiseLevel":{{"level":{LEVEL}}}"#);
    eventually("the level is raised", async || {
        let files = std::fs::read_dir(fabric.coordinator_dir(place).join("raft"));
        let mut contents = files.expect("a folder").flatten().flat_map(|f| std::fs::read(f.path()));
        let is_raised = contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(&command));
        is_raised.then_some(()).ok_or_else(|| format!("no {command}"))
    })
    .await;
}

/// Waits for the alarm `member-outdated` about this object.
async fn outdated_alarm(fabric: &Fabric, object: &str) -> Alarm {
    eventually(&format!("an alarm names {object}"), async || {
        let alarms = fabric.operator.status().await.map_err(|e| e.to_string())?.alarm_list;
        let found = alarms.iter().find(|a| a.code == "member-outdated" && a.object == object);
        found.cloned().ok_or_else(|| format!("{alarms:?}"))
    })
    .await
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
async fn the_coordinators_are_upgraded_first_under_load() {
    upgrade_under_load(&[&COORDINATORS[..], &OTHER_MEMBERS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn the_coordinators_are_upgraded_last_under_load() {
    upgrade_under_load(&[&OTHER_MEMBERS[..], &COORDINATORS].concat()).await;
}

async fn upgrade_under_load(order: &[Member]) {
    let mut fabric = Fabric::start(plan()).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    let first = fabric.operator.backed_up(VM, BackupKind::Full).await;
    enable_standby(&fabric).await;
    let load = Load::start(&mut fabric).await;

    for (turn, member) in (1..).zip(order) {
        whole(&fabric).await;
        let point = upgrade_during_backup(&mut fabric, *member, turn).await;
        whole(&fabric).await;
        fabric.assert_restores_exactly(&point, "beta").await;

        // After these, the coordinators or the agents are of two releases, or each side of one.
        if matches!(member, Member::Coordinator(1 | 2) | Member::Agent(0) | Member::Storage(2)) {
            fail_over_and_back(&fabric, turn).await;
        }
        if matches!(member, Member::Coordinator(0 | 1)) {
            agreement::assert_leaders_agree(&fabric).await;
        }
    }

    level_is_raised(&fabric, 0).await;
    load.finish(&fabric).await;
    fabric.assert_restores_exactly(&first, "beta").await;
    fabric.assert_clean(VM).await;
    agreement::assert_snapshots_agree(&mut fabric).await;
}

async fn enable_standby(fabric: &Fabric) {
    fabric.vm(SHOP, "alpha", 2 * MIB).await;
    done(fabric, &["group", "create", "gold", "--vm", SHOP]);
    fabric.operator.backed_up(SHOP, BackupKind::Full).await;
    done(fabric, &["standby", "enable", "gold", "--to-host", "beta"]);
}

async fn standby_is_ready(fabric: &Fabric) {
    eventually("the standby is ready", async || {
        let standby = done(fabric, &["standby", "list"])["standbys"][0].take();
        if standby["state"] == "ready" { Ok(()) } else { Err(standby.to_string()) }
    })
    .await;
}

/// The original loses no write.
async fn fail_over_and_back(fabric: &Fabric, seed: u64) {
    standby_is_ready(fabric).await;
    done(fabric, &["standby", "failover", "--vm", SHOP, "--planned"]);

    fabric.write(&running_shop(fabric, "beta").await, MIB / 4, seed).await;
    let on_standby = fabric.operator.backed_up(SHOP, BackupKind::Incremental).await;
    done(fabric, &["standby", "failback", "--vm", SHOP]);

    running_shop(fabric, "alpha").await;
    let on_original = fabric.operator.backed_up(SHOP, BackupKind::Incremental).await;
    let checkpoint_id = on_standby.checkpoint_id;
    fabric.assert_exports_exactly(&RecoveryPoint { checkpoint_id, ..on_original }).await;
}

/// Asserts that only this host runs the VM, and returns its GUID there.
async fn running_shop(fabric: &Fabric, host: &str) -> String {
    let mut vms = fabric.lab.state().await.expect("the lab answers").vms;
    vms.retain(|vm| vm.name.starts_with(SHOP) && vm.enabled_state == 2);
    assert!(vms.len() == 1 && vms[0].host == host, "{vms:?}");
    vms[0].id.to_string()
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
    replace(&mut fabric, Member::Coordinator(0), Program::earlier()).await;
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
    level_is_raised(&fabric, 0).await;

    fabric.coordinators[2].stop().await;
    std::fs::remove_dir_all(fabric.dir().join("coordinator-c3")).expect("removed");
    fabric.coordinators[2].start_as(Program::earlier());
    outdated_alarm(&fabric, "coordinator/3").await;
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
