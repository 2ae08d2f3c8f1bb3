//! One of three coordinators hangs, crawls or is partly cut off, and work goes on.
#![cfg(target_os = "linux")]

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use outrider_harness::sick_disk::{SickDisk, Sickness};
use outrider_process::identity::Identity;
use outrider_process::net::leader::{Delivery, LeaderClient};
use outrider_proto::role::Role;
use outrider_proto::status::{in_doubt, not_leader};
use outrider_settings::policy::PolicyChanges;
use outrider_tests::fabric::{MIB, free_address};
use outrider_tests::process::Process;
use outrider_tests::wait::{DEADLINE, within};
use outrider_tests::{Fabric, Plan, eventually};
use tonic::{Code, Status};

async fn start(coordinators: usize) -> Fabric {
    let plan = Plan { coordinators, lease_ms: [60_000, 1000, 40_000], ..Plan::default() };
    let fabric = Fabric::start(plan).await;
    fabric.vm("db", "alpha", 4 * MIB).await;
    await_recovery(&fabric).await;
    fabric
}

/// Makes the first coordinator of every list the leader.
async fn elect_first(fabric: &Fabric) {
    eventually("the first coordinator leads", async || {
        let outcome = fabric.operator.cli(&["coordinator", "transfer-leader", "1"]);
        if outcome.code == Some(0) { Ok(()) } else { Err(outcome.stderr) }
    })
    .await;
}

async fn controlled_disk(fabric: &mut Fabric, place: usize) -> SickDisk {
    let folder = fabric.dir().join(format!("coordinator-c{}", place + 1));
    let process = &mut fabric.coordinators[place];
    let disk = SickDisk::install(&mut process.spec, &folder).expect("a C compiler");
    process.restart();
    process.ready().await;
    disk
}

/// Restarts a member with other values for some keys. Returns its former configuration.
async fn reconfigure(process: &mut Process, settings: toml::Table) -> String {
    let former = std::fs::read_to_string(process.log().with_extension("toml")).expect("readable");
    let mut config: toml::Table = former.parse().expect("TOML");
    config.extend(settings);
    process.restart_with(&config.to_string());
    process.ready().await;
    former
}

pub(super) fn back_up(fabric: &Fabric) {
    let outcome =
        fabric.operator.cli(&["backup", "run", "--vm", "db", "--wait", "--connect-timeout", "90s"]);
    assert_eq!(outcome.code, Some(0), "{}", outcome.stderr);
}

/// Waits until another coordinator leads, and the first has the only alarm about any of them.
async fn await_alarm(fabric: &Fabric, code: &str, words: &str) {
    eventually("one alarm names the first coordinator", async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        let alarms = status.alarm_list.iter().filter(|it| it.code.starts_with("member-"));
        let found = alarms.map(|it| (&*it.code, &*it.object, it.what.contains(words)));
        let holds = found.eq([(code, "coordinator/1", true)]) && status.leader_id != 1;
        holds.then_some(()).ok_or(format!("{} leads: {:?}", status.leader_id, status.alarms))
    })
    .await;
}

async fn await_recovery(fabric: &Fabric) {
    eventually("all coordinators have caught up", async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        let holds = status.members.iter().all(|it| it.behind == 0 && it.role != "unreachable")
            && !status.alarm_list.iter().any(|it| it.code.starts_with("member-"));
        holds.then_some(()).ok_or(format!("{:?} {:?}", status.members, status.alarms))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_leader_stops_no_command_and_no_member_that_starts() {
    let mut fabric = start(3).await;
    elect_first(&fabric).await;
    fabric.coordinators[0].pause();
    fabric.agent("alpha").restart();
    back_up(&fabric);
    let config = fabric.agent("alpha").log().with_extension("toml");
    let doctor = fabric.operator.cli(&["node", "doctor", "--config", &config.to_string_lossy()]);
    assert!(doctor.stdout.contains("no answer"), "{}{}", doctor.stdout, doctor.stderr);
    await_alarm(&fabric, "member-unreachable", "has not answered").await;
    fabric.coordinators[0].resume();
    await_recovery(&fabric).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_hangs_gives_way_and_catches_up() {
    let mut fabric = start(3).await;
    let disk = controlled_disk(&mut fabric, 0).await;
    elect_first(&fabric).await;
    disk.set(Sickness::HUNG).expect("set");
    await_alarm(&fabric, "member-disk-slow", "data_dir").await;
    back_up(&fabric);
    disk.set(Sickness::default()).expect("set");
    await_recovery(&fabric).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_is_repeated_only_if_it_has_not_taken_effect() {
    let fabric = start(1).await;
    let identity = Identity::load(&fabric.identity(Role::Operator, "op")).expect("an identity");
    let client = LeaderClient::new(fabric.addresses.clone(), Arc::new(identity));
    for (delivery, failure, expected) in [
        (Delivery::AtMostOnce, not_leader(""), Ok(())),
        (Delivery::AtMostOnce, in_doubt(not_leader("")), Err(Code::Aborted)),
        (Delivery::AtMostOnce, Status::unavailable("connection lost"), Err(Code::Aborted)),
        (Delivery::AtLeastOnce, in_doubt(not_leader("")), Ok(())),
    ] {
        let mut first = Some(failure);
        let call = |_| std::future::ready(first.take().map_or(Ok(()), Err));
        assert_eq!(client.call_as(delivery, DEADLINE, call).await.map_err(|e| e.code()), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute; .ci/full runs it"]
async fn a_slow_disk_ends_leadership_only_if_the_others_are_faster() {
    let mut fabric = start(3).await;
    let mut disks = Vec::new();
    for place in 0..3 {
        disks.push(controlled_disk(&mut fabric, place).await);
    }
    elect_first(&fabric).await;
    fabric.settled().await;
    disks.iter().for_each(|disk| disk.set(Sickness::SLOW).expect("set"));
    back_up(&fabric);
    await_recovery(&fabric).await;
    assert!(fabric.coordinators.iter().all(|it| !it.logged().contains("impairment=Disk")));
    // Still ten times as slow as the others on an overloaded machine.
    disks[0].set(Sickness { flush: Duration::from_secs(4), ..Sickness::SLOW }).expect("set");
    disks[1..].iter().for_each(|disk| disk.set(Sickness::default()).expect("set"));
    await_alarm(&fabric, "member-disk-slow", "data_dir").await;
}

/// Three coordinators with controlled disks, of which the first leads.
async fn start_with_disks() -> (Fabric, Vec<SickDisk>) {
    let mut fabric = start(3).await;
    let mut disks = Vec::new();
    for place in 0..3 {
        disks.push(controlled_disk(&mut fabric, place).await);
    }
    await_recovery(&fabric).await;
    elect_first(&fabric).await;
    fabric.settled().await;
    (fabric, disks)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute; .ci/full runs it"]
async fn stalls_that_pass_from_disk_to_disk_cause_no_election() {
    const STALL: Duration = Duration::from_millis(4500);
    let (fabric, disks) = start_with_disks().await;
    fabric.operator.group("all", &["db"], PolicyChanges::default()).await;
    let reigns = || {
        let logs = fabric.coordinators.iter().map(|process| process.logged());
        logs.map(|log| log.matches("this member leads").count()).sum::<usize>()
    };
    let reigns_before = reigns();

    for stalled in [&disks[..1], &disks[1..], &disks[..1], &disks[..]] {
        stalled.iter().for_each(|disk| disk.set(Sickness::HUNG).expect("set"));
        let end_stall = async {
            tokio::time::sleep(STALL).await;
            stalled.iter().for_each(|disk| disk.set(Sickness::default()).expect("set"));
        };
        tokio::join!(fabric.operator.touch_group("all"), end_stall);
        back_up(&fabric);
    }
    assert_eq!(reigns(), reigns_before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute; .ci/full runs it"]
async fn a_leader_is_elected_although_every_vote_takes_seconds_to_flush() {
    let (mut fabric, disks) = start_with_disks().await;
    let crawling = Sickness { flush: Duration::from_secs(3), ..Sickness::default() };
    disks.iter().for_each(|disk| disk.set(crawling).expect("set"));
    fabric.coordinators[0].kill();

    within(3 * DEADLINE, "another coordinator leads", async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        assert_ne!(status.leader_id, 1);
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute; .ci/full runs it"]
async fn a_coordinator_that_its_peers_cannot_call_does_not_keep_leadership() {
    let mut fabric = start(3).await;
    elect_first(&fabric).await;
    let elsewhere = free_address().to_string();
    let settings = toml::toml! { listen = (elsewhere.clone()) advertise = elsewhere };
    let former = reconfigure(&mut fabric.coordinators[0], settings).await;
    await_alarm(&fabric, "member-unreachable", "coordinator 1").await;
    back_up(&fabric);
    fabric.coordinators[0].restart_with(&former);
    await_recovery(&fabric).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute; .ci/full runs it"]
async fn a_leader_that_an_agent_cannot_reach_hands_over() {
    let mut fabric = start(3).await;
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = silent.local_addr().expect("bound").to_string();
    reconfigure(&mut fabric.coordinators[0], toml::toml! { advertise = (address.clone()) }).await;
    // Then no coordinator knows the former address: neither from its state nor from memory.
    elect_first(&fabric).await;
    eventually("all coordinators have the new address", async || {
        let members = fabric.operator.status().await.map_err(|e| e.to_string())?.members;
        let holds = members[0].address == address && members.iter().all(|it| it.behind == 0);
        holds.then_some(()).ok_or(format!("{members:?}"))
    })
    .await;
    for process in &mut fabric.coordinators[1..] {
        process.stop().await;
        process.restart();
        process.ready().await;
    }
    elect_first(&fabric).await;
    fabric.agent("alpha").kill();
    let remembered = fabric.identity(Role::Node, "alpha").join("coordinators.json");
    std::fs::write(remembered, "damaged").expect("written");
    let second = fabric.addresses[1].clone();
    reconfigure(fabric.agent("alpha"), toml::toml! { coordinators = [second] }).await;
    await_alarm(&fabric, "member-unreachable", "path from node/alpha").await;
    back_up(&fabric);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute; .ci/full runs it"]
async fn a_leader_that_reaches_no_storage_node_gives_way() {
    let mut fabric = start(3).await;
    let member = controlled_disk(&mut fabric, 0).await;
    elect_first(&fabric).await;
    member.set(Sickness::NO_UDP).expect("set");
    await_alarm(&fabric, "member-unreachable", "UDP").await;
    back_up(&fabric);
    member.set(Sickness::default()).expect("set");
    await_recovery(&fabric).await;
}
