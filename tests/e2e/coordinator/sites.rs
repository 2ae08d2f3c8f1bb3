//! A fabric on two sites loses one of them, and gets it back. The commands are the manual's.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_tests::command::{cli, done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

const MANUAL: &str = include_str!("../../../docs/operations/sites.md");
const VM: &str = "erp";

/// Zone `s1` has coordinators 1 and 2 and host `alpha`; zone `s2` has coordinator 3 and `beta`.
async fn two_sites(min_durable: usize) -> Fabric {
    let plan = Plan { coordinators: 3, storage: 2, replicas: 2, min_durable, ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    for (place, zone) in ["s1", "s1", "s2"].into_iter().enumerate() {
        let file = fabric.dir().join(format!("coordinator-c{}.toml", place + 1));
        let config = std::fs::read_to_string(file).expect("a file");
        fabric.coordinators[place].restart_with(&format!("zone = '{zone}'\n{config}"));
        fabric.coordinators[place].ready().await;
    }
    fabric.settled().await;
    fabric
}

/// Runs the manual's command that begins with these words.
fn follow(fabric: &Fabric, start: &str) {
    let mut commands = MANUAL.lines().filter_map(|line| line.trim().strip_prefix("outrider "));
    let command = commands.find(|command| command.starts_with(start)).expect(start);
    let config = fabric.dir().join("coordinator-c3.toml");
    let words = command.split(' ').map(|word| match word {
        "/etc/outrider/coordinator/coordinator.toml" => text(&config),
        "10.0.1.11:9801" => &fabric.addresses[0],
        "10.0.1.12:9801" => &fabric.addresses[1],
        word => word,
    });
    done(fabric, &words.collect::<Vec<_>>());
}

async fn status_shows(fabric: &Fabric, line: &str) {
    eventually(line, async || {
        let status = cli(fabric, &["status"]).stdout;
        if status.contains(line) { Ok(()) } else { Err(status) }
    })
    .await;
}

async fn next_point(fabric: &Fabric, vm: &str, seed: u64) -> api::RecoveryPoint {
    fabric.write(vm, MIB, seed).await;
    fabric.operator.backed_up(vm, BackupKind::Incremental).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_site_with_the_quorum_is_lost_and_returns() {
    let verdict = "without s1, the quorum is lost, all data survives, and backups stop";
    let mut fabric = two_sites(2).await;
    fabric.vm(VM, "beta", 8 * MIB).await;
    fabric.vm("mail", "alpha", 8 * MIB).await;
    done(&fabric, &["group", "create", "gold", "--vm", VM]);
    let before = next_point(&fabric, "mail", 1).await;
    status_shows(&fabric, verdict).await;

    fabric.storage[0].kill();
    fabric.agent("alpha").kill();
    fabric.coordinators.iter_mut().for_each(outrider_tests::process::Process::kill);
    follow(&fabric, "coordinator force-new");
    fabric.start_coordinator(2).await;
    follow(&fabric, "storage layout apply --min-durable 1");
    follow(&fabric, "backup run");
    let alone = next_point(&fabric, VM, 2).await;
    fabric.assert_restores_exactly(&before, "beta").await;

    // The power returns before the link, so the old quorum leads its site again.
    fabric.coordinators[2].kill();
    fabric.storage[1].kill();
    fabric.agent("beta").kill();
    fabric.coordinators[0].restart();
    fabric.start_coordinator(1).await;
    fabric.start_storage([0]).await;
    fabric.agent("alpha").restart();
    status_shows(&fabric, "storage node s2 is not connected").await;
    fabric.start_coordinator(2).await;
    fabric.start_storage([1]).await;
    fabric.agent("beta").restart();
    status_shows(&fabric, "confirm-recovery").await;
    let beside_the_old = next_point(&fabric, VM, 3).await;

    fabric.lose_coordinator(0);
    fabric.lose_coordinator(1);
    for place in [0, 1] {
        fabric.coordinators[place].restart();
        fabric.coordinators[place].ready().await;
        follow(&fabric, &format!("coordinator add {}", place + 1));
    }
    fabric.settled().await;
    follow(&fabric, "storage layout apply --min-durable 2");
    follow(&fabric, "fabric confirm-recovery");
    status_shows(&fabric, verdict).await;
    let after = next_point(&fabric, "mail", 4).await;

    // The first site has everything again.
    fabric.storage[1].kill();
    fabric.coordinators[2].kill();
    fabric.assert_points_return(&[&before, &alone, &beside_the_old, &after]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_backs_up_to_one_site_although_the_other_took_the_last_point_with_it() {
    let mut fabric = two_sites(1).await;
    fabric.vm(VM, "alpha", 8 * MIB).await;
    status_shows(&fabric, "s2, the quorum survives, the newest backups may be lost").await;
    assert_eq!(done(&fabric, &["status"])["status"]["zones"][1]["backups"], "continue");
    fabric.storage[0].kill();
    let stranded = next_point(&fabric, VM, 1).await;

    fabric.storage[1].kill();
    fabric.coordinators[2].kill();
    fabric.coordinators[0].restart();
    fabric.start_coordinator(1).await;
    fabric.start_storage([0]).await;
    let alone = next_point(&fabric, VM, 2).await;
    fabric.assert_restores_exactly(&alone, "alpha").await;

    fabric.start_storage([1]).await;
    fabric.settled().await;
    fabric.assert_points_return(&[&stranded, &alone]).await;
}
