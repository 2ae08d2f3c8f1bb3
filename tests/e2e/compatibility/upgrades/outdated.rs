//! Members of a release that is too old are refused with the step that upgrades them, and their
//! data opens after that step.
//!
//! Here, `OUTRIDER_EARLIER` is the program of the last such release.

use outrider_api::RecoveryPoint;
use outrider_tests::binary::Program;
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually, http};

use super::{
    COORDINATORS, Member, OTHER_MEMBERS, VM, agreement, level_is_raised, outdated_alarm, plan,
    replace, whole,
};

const MACHINE_STEP: &str = "upgrade Outrider on that machine";
const COORDINATOR_STEP: &str = "stop all coordinators, upgrade them together";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn an_agent_and_a_storage_node_are_refused_until_they_are_upgraded() {
    let (mut fabric, point) = outdated_fabric(Plan { earlier: true, ..Plan::default() }).await;
    replace(&mut fabric, Member::Coordinator(0), Program::native()).await;

    for object in ["host/alpha", "host/beta", "storage/s1"] {
        assert_refused(&fabric, object, MACHINE_STEP).await;
    }
    assert_explains(fabric.agent("alpha").observability().await, MACHINE_STEP).await;
    assert_eq!(fabric.operator.points(VM).await[0].point_id, point.point_id);

    for member in [Member::Storage(0), Member::Agent(0), Member::Agent(1)] {
        replace(&mut fabric, member, Program::native()).await;
    }
    assert_goes_on(&fabric, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn a_coordinator_is_refused_and_catches_up_after_its_upgrade() {
    let (mut fabric, point) = outdated_fabric(plan()).await;

    // A single new coordinator does not follow the old ones, which go on without it.
    replace(&mut fabric, Member::Coordinator(0), Program::native()).await;
    assert_explains(fabric.coordinators[0].observability().await, COORDINATOR_STEP).await;

    replace(&mut fabric, Member::Coordinator(1), Program::native()).await;
    assert_refused(&fabric, "coordinator/3", COORDINATOR_STEP).await;

    for member in OTHER_MEMBERS.into_iter().chain([Member::Coordinator(2)]) {
        replace(&mut fabric, member, Program::native()).await;
    }
    whole(&fabric).await;
    assert_goes_on(&fabric, &point).await;
    agreement::assert_snapshots_agree(&mut fabric).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a program of an earlier release; see docs/internals/testing.md"]
async fn three_coordinators_open_their_folders_after_they_are_upgraded_together() {
    let (mut fabric, _) = outdated_fabric(plan()).await;

    // This one gets the last entries of the old release from a leader of the new one.
    fabric.coordinators[2].stop().await;
    fabric.settled().await;
    fabric.write(VM, MIB, 2).await;
    let point = back_up(&fabric);

    for coordinator in &mut fabric.coordinators[..2] {
        coordinator.stop().await;
    }
    for coordinator in &mut fabric.coordinators {
        coordinator.start_as(Program::native());
    }
    for member in OTHER_MEMBERS {
        replace(&mut fabric, member, Program::native()).await;
    }

    whole(&fabric).await;
    for place in 0..COORDINATORS.len() {
        level_is_raised(&fabric, place).await;
    }
    assert_goes_on(&fabric, &point).await;
    agreement::assert_leaders_agree(&fabric).await;
    agreement::assert_snapshots_agree(&mut fabric).await;
}

async fn outdated_fabric(plan: Plan) -> (Fabric, RecoveryPoint) {
    let fabric = Fabric::start(plan).await;
    fabric.vm(VM, "alpha", 8 * MIB).await;
    let point = back_up(&fabric);
    (fabric, point)
}

/// Only the command line of that release understands its answers.
fn back_up(fabric: &Fabric) -> RecoveryPoint {
    let started = done(fabric, &["backup", "run", "--vm", VM, "--wait"]);
    let point_id = started["jobs"][0]["point_id"].as_str().expect("a point");

    let shown = done(fabric, &["point", "show", point_id]);
    let checkpoint_id = shown["point"]["checkpoint_id"].as_str().expect("a checkpoint");
    RecoveryPoint {
        point_id: point_id.to_owned(),
        checkpoint_id: checkpoint_id.to_owned(),
        ..RecoveryPoint::default()
    }
}

async fn assert_refused(fabric: &Fabric, object: &str, step: &str) {
    let alarm = outdated_alarm(fabric, object).await;
    assert!(alarm.what.contains("is refused") && alarm.next.contains(step), "{alarm:?}");
}

/// The process at this address is not ready, and names the step.
async fn assert_explains(address: std::net::SocketAddr, step: &str) {
    eventually("the member names the step", async || match http::ask(address, "/readyz") {
        (status, reason) if status != 200 && reason.contains(step) => Ok(()),
        answer => Err(format!("{answer:?}")),
    })
    .await;
}

/// The alarms end, the old point restores, and the next backup is incremental.
async fn assert_goes_on(fabric: &Fabric, point: &RecoveryPoint) {
    fabric.settled().await;
    eventually("no member is outdated", async || {
        let alarms = fabric.operator.status().await.map_err(|e| e.to_string())?.alarm_list;
        let is_active = alarms.iter().any(|alarm| alarm.code == "member-outdated");
        if is_active { Err(format!("{alarms:?}")) } else { Ok(()) }
    })
    .await;

    fabric.assert_restores_exactly(point, "beta").await;
    fabric.assert_next_incremental_is_exact(VM, 3).await;
}
