//! Standby VMs between two simulated Hyper-V clusters. Disks are compared with the clusters' own copies.

mod cluster_changes;
mod excluded_disks;
mod faults;
mod kills;
mod switches;
mod unplanned;
mod way_back;
mod workload;

use outrider_api::{BackupKind, RecoveryPoint};
use outrider_lab::{GuestWrite, HostSetup, MigrationKind, NicSetup, VmSetup, VmState};
use outrider_tests::command::{cli, done, text};
use outrider_tests::fabric::MIB;
use outrider_tests::second_cluster::SecondCluster;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

use crate::docs::reader::Reader;
use crate::monitoring::notifications::{http, message, server};

const RUNNING: u16 = 2;

/// `web` in the group `gold` on `alpha`, and the host `dr1`.
struct Sites {
    second: SecondCluster,
    fabric: Fabric,
}

impl Sites {
    async fn start() -> Self {
        Self::with_hosts(vec!["alpha".into()]).await
    }

    async fn with_hosts(hosts: Vec<String>) -> Self {
        let coordinator_settings =
            "[retention]\ndelete_delay = '0s'\nread_time = '1s'\nconfirm_percent = 100\n[state_backups]\nevery = '3s'\n"
                .to_owned();
        let fabric = Fabric::start(Plan { hosts, coordinator_settings, ..Plan::default() }).await;
        let second = fabric.second_cluster("dr", "dr1").await;
        fabric.vm("web", "alpha", 16 * MIB).await;
        run(&fabric, "group create gold --every 0s --match *");
        Self { second, fabric }
    }

    async fn with_standby(options: &str) -> Self {
        let sites = Self::start().await;
        run(&sites.fabric, &format!("standby enable gold --to-host dr1 {options}"));
        sites.assert_follows(1).await;
        sites
    }

    async fn back_up(&self, seed: u64) -> RecoveryPoint {
        self.fabric.write("web", MIB, seed).await;
        self.fabric.operator.backed_up("web", BackupKind::Incremental).await
    }

    async fn assert_follows(&self, seed: u64) -> RecoveryPoint {
        let point = self.back_up(seed).await;
        holds(&self.fabric, "web", &point).await;
        self.fabric.assert_disks_are(&self.standby().await, &point).await;
        point
    }

    /// The only VM of the second cluster.
    async fn standby(&self) -> VmState {
        let mut vms = self.second.lab.state().await.expect("a state").vms;
        assert_eq!(vms.len(), 1, "{vms:?}");
        vms.remove(0)
    }

    /// For a standby that has taken over. Returns the content of its disk afterwards, once the
    /// coordinators know that it is running again.
    async fn standby_writes(&self, seed: u64) -> Vec<u8> {
        let written = self.standby_writes_and_stops(seed).await;
        self.is_reported_as("off").await;

        self.second.lab.start_vm("web").await.expect("started");
        self.is_reported_as("running").await;
        written
    }

    /// Like [`Self::standby_writes`], but without the coordinators.
    async fn standby_writes_unseen(&self, seed: u64) -> Vec<u8> {
        let written = self.standby_writes_and_stops(seed).await;
        self.second.lab.start_vm(&self.standby().await.name).await.expect("started");
        written
    }

    /// The disk's file is complete only while it is closed.
    async fn standby_writes_and_stops(&self, seed: u64) -> Vec<u8> {
        let standby = self.standby().await;
        let write = GuestWrite::scattered(&standby.name, MIB, seed);
        self.second.lab.guest_write(write).await.expect("written");

        self.second.lab.stop_vm(&standby.name).await.expect("stopped");
        content(&standby)
    }

    async fn is_reported_as(&self, power: &str) {
        eventually(&format!("the standby is reported as {power}"), async || {
            let vm = self.fabric.operator.vm("web").await.map_err(|error| error.to_string())?;
            (vm.state == power && vm.host == "dr1").then_some(()).ok_or(vm.state)
        })
        .await;
    }

    async fn running(&self) -> [bool; 2] {
        let standbys = self.second.lab.state().await.expect("a state").vms;
        [
            self.fabric.seen("web").await.enabled_state == RUNNING,
            standbys.iter().any(|vm| vm.enabled_state == RUNNING),
        ]
    }

    fn on_its_host(&self, arguments: &str) -> Value {
        run(
            &self.fabric,
            &format!(
                "node standby --config {} {arguments}",
                text(&self.fabric.dir().join("node-dr1.toml"))
            ),
        )
    }
}

fn content(vm: &VmState) -> Vec<u8> {
    let disk = outrider_disk::open_disk(vm.disks[0].chain.last().expect("a file")).expect("a disk");
    let mut bytes = vec![0; disk.info().size as usize];
    disk.read_at(0, &mut bytes).expect("read");
    bytes
}

fn run(fabric: &Fabric, line: &str) -> Value {
    done(fabric, &Vec::from_iter(line.split_whitespace()))
}

fn refuses(fabric: &Fabric, line: &str, why: &str) {
    let outcome = cli(fabric, &Vec::from_iter(line.split_whitespace()));
    assert!(
        outcome.code != Some(0)
            && [&outcome.stdout, &outcome.stderr].iter().any(|it| it.contains(why)),
        "{line}: {outcome:?}"
    );
}

/// Migrates `web` to `beta`. The cluster refuses while a cleanup after a switch still works on the VM.
async fn move_original(fabric: &Fabric, kind: MigrationKind) {
    eventually("the original has moved", async || {
        let migration = fabric.lab.migrate("web", "beta", kind).await;
        migration.map(drop).map_err(|error| error.to_string())
    })
    .await;
}

async fn until(fabric: &Fabric, vm: &str, key: &str, value: &str) -> Value {
    eventually(&format!("the standby has the {key} {value}"), async || {
        let shown = cli(fabric, &["--json", "standby", "show", vm]).json()["standby"].take();
        if shown[key] == value && shown["progress"].is_null() {
            Ok(shown)
        } else {
            Err(shown.to_string())
        }
    })
    .await
}

pub(crate) async fn reaches(fabric: &Fabric, state: &str) -> Value {
    until(fabric, "web", "state", state).await
}

pub(crate) async fn holds(fabric: &Fabric, vm: &str, point: &RecoveryPoint) {
    until(fabric, vm, "point_id", &point.point_id).await;
    until(fabric, vm, "state", "ready").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_the_guide_move_a_vm_to_another_cluster_and_back_without_loss() {
    let sites = Sites::start().await;
    let fabric = &sites.fabric;
    for (lab, host, switch) in
        [(&fabric.lab, "alpha", "Production"), (&sites.second.lab, "dr1", "DR")]
    {
        lab.set_up_host(
            host,
            HostSetup { switches: Some(vec![switch.into()]), ..HostSetup::default() },
        )
        .await
        .expect("set up");
    }
    fabric
        .lab
        .set_up_vm("web", VmSetup { nics: vec![NicSetup::on("Production")], ..VmSetup::default() })
        .await
        .expect("set up");
    let (before, follow) = (fabric.seen("web").await, |heading| {
        Reader(Vec::new()).follow(fabric, "guides/standby.md", heading);
    });
    follow("Set up");
    sites.back_up(1).await;
    eventually("its scheduled test has passed", async || {
        let shown = reaches(fabric, "ready").await;
        if shown["last_test"]["failure"] == "" { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
    let point = sites.assert_follows(2).await;
    assert_eq!(run(fabric, "vm list")["vms"].as_array().map(Vec::len), Some(1));
    follow("Test");
    let reported = run(fabric, "report").to_string();
    assert!(reported.contains("\"is_standby\":true"), "{reported}");
    fabric.assert_disks_are(&sites.standby().await, &point).await;
    assert_eq!(sites.standby().await.nics[0].1, None);
    refuses(fabric, "standby failover --vm web --unplanned", "is running on host alpha");
    refuses(fabric, "standby failback --vm web", "is not failed over");

    fabric.write("web", MIB, 3).await;
    let repeated = format!("standby failover --planned --dry-run{}", " --vm web".repeat(300));
    let plans = run(fabric, &repeated)["plans"].take();
    assert!(plans[1].is_null() && plans[0].to_string().contains("\"downtime\""), "{plans}");
    follow("Fail over for maintenance");
    let active = sites.standby().await;
    assert!(content(&active) == content(&fabric.seen("web").await));
    assert_eq!(
        (sites.running().await, &active.nics[0]),
        ([false, true], &(before.nics[0].0.clone(), Some("DR".into())))
    );
    refuses(
        fabric,
        "restore --vm web --overwrite --to-host alpha --force",
        "has taken the original's place",
    );
    run(fabric, "backup run --vm web --wait");
    assert_eq!(fabric.operator.points("web").await.len(), 5);
    assert!(fabric.operator.points("web (original)").await.is_empty());

    // A group with VMs on both sites has mappings for both directions.
    let both = "standby enable gold --to-host dr1 --switch Production=DR --switch DR=Production";
    refuses(fabric, both, "would lose its --start-order, --test-every");
    run(fabric, &format!("{both} --replace"));
    let written = sites.standby_writes(4).await;
    follow("Fail back");
    assert!(run(fabric, "report").to_string().contains("\"is_failback\":true"));
    let back = fabric.seen("web").await;
    assert!(content(&back) == written);
    let jobs = fabric.operator.jobs("").await.into_iter().filter(|job| job.kind == "standby");
    let sent: u64 = jobs.filter_map(|job| job.stats).map(|it| it.changed_bytes).sum();
    assert!((MIB..15 * MIB).contains(&sent), "only what differs is written, not {sent} bytes");
    assert_eq!(
        (sites.running().await, back.id, &back.nics, back.start_action),
        ([true, false], before.id, &before.nics, before.start_action)
    );
    sites.assert_follows(5).await;
    assert_eq!(fabric.operator.points("web").await.len(), 8);

    run(fabric, "standby failover --vm web --planned");
    follow("Undo a failover");
    run(fabric, "standby failover --vm web --planned");
    follow("Make a failover permanent");
    reaches(fabric, "permanent").await;
    assert_eq!(
        (sites.running().await, sites.on_its_host("")["standbys"].to_string()),
        ([false, true], "[]".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_fails_over_alone_and_both_branches_are_kept_apart() {
    let mut sites = Sites::with_standby("").await;
    let first = sites.fabric.operator.points("web").await.remove(0);
    let (webhook, calls) = server(http);
    run(
        &sites.fabric,
        &format!("notification add-webhook chat --url http://{webhook}/ --restores"),
    );
    sites.second.agent.kill();
    let config = std::fs::read_to_string(sites.fabric.dir().join("node-dr1.toml")).expect("read");
    let config: outrider_node::Config = toml::from_str(&config).expect("a configuration");
    // The agent may not have needed that folder yet.
    std::fs::create_dir_all(&config.scratch_dir).expect("created");
    std::fs::remove_dir_all(&config.scratch_dir).expect("cleared");
    let missed = sites.back_up(2).await;
    reaches(&sites.fabric, "unreachable").await;
    let config = sites.fabric.dir().join("node-dr1.toml");
    let alone = format!("node standby --config {} --failover web", text(&config));
    refuses(&sites.fabric, &alone, "is running on host alpha");
    assert_eq!(sites.on_its_host("--failover web --force")["standbys"][0]["state"], "failed-over");
    let written = sites.standby_writes_unseen(3).await;
    sites.second.agent.restart();

    let fabric = &sites.fabric;
    fabric.alarm("split-brain").await;
    message(&calls, "started on host dr1 itself").await;
    assert!(run(fabric, "audit").to_string().contains("as reported by its host"));
    let ids = async |vm| {
        Vec::from_iter(fabric.operator.points(vm).await.into_iter().map(|it| it.point_id))
    };
    assert_eq!(
        [ids("web").await, ids("web (original)").await],
        [[first.point_id], [missed.point_id.clone()]]
    );
    run(fabric, "standby undo --vm web");
    assert_eq!((sites.running().await, ids("web").await.len()), ([true, false], 2));
    holds(fabric, "web", &missed).await;
    fabric.assert_disks_are(&sites.standby().await, &missed).await;
    done(
        fabric,
        &["restore", "--vm", "web (standby)", "--to-host", "alpha", "--name", "kept", "--wait"],
    );
    assert!(content(&fabric.seen("kept").await) == written);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_fails_over_to_earlier_points_in_the_order_of_its_map() {
    let mut sites = Sites::with_standby("").await;
    let earlier = sites.assert_follows(2).await;
    sites.fabric.vm("db", "alpha", 4 * MIB).await;
    holds(&sites.fabric, "db", &sites.fabric.operator.backed_up("db", BackupKind::Full).await)
        .await;
    let before = jiff::Timestamp::now();
    holds(&sites.fabric, "web", &sites.back_up(3).await).await;
    sites.fabric.agent("alpha").kill();
    let (fabric, map) = (&sites.fabric, sites.fabric.dir().join("map.csv"));
    let (webhook, calls) = server(http);
    run(fabric, &format!("notification add-webhook chat --url http://{webhook}/ --restores"));
    host_is_lost(fabric, "alpha").await;
    std::fs::write(&map, "vm,order,delay\ndb,2,1s\nweb,1,\n").expect("written");
    let ended = run(
        fabric,
        &format!(
            "standby failover --unplanned --map {} --before {before} --boot-timeout 1m",
            text(&map)
        ),
    );
    let [db, web] = [0, 1]
        .map(|n| ended["standbys"][n]["last_operation"]["ended_unix_ms"].as_u64().expect("a time"));
    assert!(db >= web + 1000, "{ended}");
    fabric.assert_disks_are(&sites.second.lab.vm("web").await.expect("a VM"), &earlier).await;
    reaches(fabric, "failed-over").await;
    message(&calls, "The failover of").await;
    refuses(fabric, "standby failback --group gold", "alpha is not connected");
}

pub(crate) async fn host_is_lost(fabric: &Fabric, name: &str) {
    eventually("the host is unreachable", async || {
        let hosts = fabric.operator.hosts().await.map_err(|error| error.to_string())?;
        if hosts.iter().any(|it| it.name == name && it.state != "up") {
            Ok(())
        } else {
            Err(format!("{hosts:?}"))
        }
    })
    .await;
}
