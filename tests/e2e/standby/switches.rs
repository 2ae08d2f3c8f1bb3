//! A switch of sides is planned, changes only data, and leaves a side running when it fails.

use outrider_api::{BackupKind, RecoveryPoint};
use outrider_lab::{
    DiskSource, Fault, FaultKind, GuestWrite, HoldSpec, HostSetup, LabControl, MigrationKind,
    NicSetup, VmSetup, VmState, WaitFor, When,
};
use outrider_tests::command::{cli, text};
use outrider_tests::fabric::MIB;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, eventually};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{RUNNING, Sites, content, holds, host_is_lost, move_original, reaches, refuses, run};
use crate::rollback::way_back::assert_marks_with_ways_back;

pub(super) const NO_START: u64 = 2;

pub(super) fn empty(mib: u64) -> DiskSource {
    DiskSource::Empty { size: mib * MIB, block_size: 1 << 20 }
}

pub(super) fn failing(method: &str) -> Fault {
    Fault::new(FaultKind::MethodReturns { method: method.into(), code: 32773 })
}

fn definition(vm: &VmState) -> String {
    let VmState { id, name, disks, checkpoints, nics, folders, group, processors, .. } = vm;
    let rest = (vm.start_action, vm.cluster_failures, vm.enabled_state);
    format!("{:#?}", (id, name, disks, checkpoints, nics, folders, group, processors, rest))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_random_vm_comes_back_with_its_definition_and_the_data_of_its_standby() {
    let (sites, seed) = (Sites::start().await, outrider_tests::seed());
    let (fabric, lab, mut random) = (&sites.fabric, &sites.fabric.lab, StdRng::seed_from_u64(seed));
    run(fabric, "standby enable gold --to-host dr1");
    for (round, how) in [(1, ""), (2, "--turn-off")] {
        let nics = (0..random.random_range(0..3)).map(|n| NicSetup {
            static_mac: random.random_bool(0.5).then(|| format!("00155D0A0{round}0{n}")),
            ..NicSetup::on("External")
        });
        let (nics, processors) = (nics.collect(), Some(random.random_range(1..3)));
        let setup = VmSetup { nics, processors, tpm: random.random(), ..VmSetup::default() };
        lab.set_up_vm("web", setup).await.expect("set up");
        for _ in 0..random.random_range(0..2) {
            lab.add_disk("web", empty(random.random_range(1..4))).await.expect("added");
        }
        if round == 2 {
            lab.user_checkpoint("web", "before the upgrade").await.expect("made");
        }
        let before = fabric.seen("web").await;
        run(fabric, &format!("standby failover --vm web --planned {how}"));
        assert_eq!(sites.standby().await.start_action, before.start_action);
        let written = sites.standby_writes(round).await;
        let plan = run(fabric, "standby failback --vm web --dry-run").to_string();
        assert_eq!(plan.matches("in place").count(), before.disks.len(), "{plan}");
        run(fabric, &format!("standby failback --vm web {how}"));
        let after = fabric.seen("web").await;
        assert_eq!(definition(&after), definition(&before));
        assert!(content(&after) == written);
    }
    sites.assert_follows(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_that_fails_leaves_the_old_side_running() {
    let sites = Sites::with_standby("").await;
    let (fabric, first, second) = (&sites.fabric, &sites.fabric.lab, &sites.second.lab);
    let (failover, failback) = ("standby failover --vm web --planned", "standby failback --vm web");
    run(fabric, "group edit gold --keep-guardians=false");
    first.set_up_vm("web", VmSetup { tpm: true, ..VmSetup::default() }).await.expect("set up");
    refuses(fabric, failover, "dr1 cannot open");
    assert_eq!((sites.running().await, fabric.seen("web").await.tpm_starts), ([true, false], 0));
    run(fabric, "group edit gold --keep-guardians");

    second.set_fault(failing("BringOnline")).await.expect("in force");
    refuses(fabric, failover, "the original runs again");
    assert_eq!(sites.running().await, [true, false]);
    second.clear_faults().await.expect("cleared");
    run(fabric, failover);

    // The failback enlarges the original, and the undo leaves zeros there.
    let mut own = content(&fabric.seen("web").await);
    own.resize(20 << 20, 0);
    second.resize_disk("web", 0, 20 * MIB).await.expect("resized");
    second.guest_write(GuestWrite::at("web", 0, 18 * MIB, MIB, 1)).await.expect("written");
    sites.standby_writes(2).await;
    second.add_disk("web", empty(2)).await.expect("added");
    eventually("the plan knows of the disk without a backup", async || {
        let said = cli(fabric, &["standby", "failback", "--vm=web", "--dry-run"]).stdout;
        if said.contains("attach an empty one of 2097152 bytes") { Ok(()) } else { Err(said) }
    })
    .await;
    refuses(fabric, failback, "attach an empty one of 2097152 bytes");
    first.add_disk("web", empty(2)).await.expect("added");
    let added = fabric.seen("web").await.disks.remove(1).chain.remove(0);
    let fill = |byte| {
        let mut disk = outrider_disk::DiskWriter::open(&added).expect("opened");
        disk.write_at(0, &[byte; 512]).expect("written");
        disk.close().expect("closed");
    };
    fill(1);
    refuses(fabric, &format!("{failback} --dry-run"), "has data of its own");
    fill(0);
    first.set_fault(failing("SetKeyProtector").times(1)).await.expect("in force");
    refuses(fabric, failback, "the standby runs again");
    assert_eq!(sites.running().await, [false, true]);
    assert!(content(&fabric.seen("web").await) != own);
    let plan = run(fabric, "standby undo --vm web --dry-run").to_string();
    assert!(plan.contains("the original's data from before the failback"), "{plan}");
    assert!(!plan.contains("to get the original's earlier data"), "{plan}");
    first.start_vm("web").await.expect("started");
    reaches(fabric, "split-brain").await;
    run(fabric, "standby undo --vm web");
    assert!(content(&fabric.seen("web").await) == own);

    run(fabric, failover);
    let written = sites.standby_writes(3).await;
    first.set_fault(failing("BringOnline")).await.expect("in force");
    refuses(fabric, failback, "the standby runs again");
    assert!(sites.running().await == [false, true] && content(&sites.standby().await) == written);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_switch_moves_the_whole_group_or_none_of_it() {
    let sites = Sites::with_standby("").await;
    let (fabric, first, second) = (&sites.fabric, &sites.fabric.lab, &sites.second.lab);
    let failed_over = || run(fabric, "status")["status"]["vms_failed_over"].take();
    fabric.vm("db", "alpha", 4 * MIB).await;
    holds(fabric, "db", &fabric.operator.backed_up("db", BackupKind::Full).await).await;
    run(fabric, "restore --vm db --name copy --wait");
    let again = run(fabric, "restore --vm db --name copy --to-host dr1 --dry-run").to_string();
    assert!(again.contains("Host alpha has a VM named"), "{again}");
    assert_eq!(run(fabric, "standby list")["uncovered"][0]["name"], "copy");
    let reported = run(fabric, "report")["report"]["vms"][0].take();
    assert!(reported["name"] == "db" && reported["proven_unix_ms"].is_u64(), "{reported}");

    let failover = "standby failover --group gold --planned";
    run(fabric, "group edit gold --keep-guardians=false");
    first.set_up_vm("db", VmSetup { tpm: true, ..VmSetup::default() }).await.expect("set up");
    refuses(fabric, failover, "cannot switch with it");
    assert_eq!(sites.running().await, [true, false]);
    run(fabric, "group edit gold --keep-guardians");
    run(fabric, failover);
    assert_eq!(failed_over(), 2);
    assert_eq!(run(fabric, "vm show web")["vm"]["is_failed_over"], true);

    let own = content(&fabric.seen("web").await);
    second.guest_write(GuestWrite::scattered("web", MIB, 2)).await.expect("written");
    second.add_disk("db", empty(2)).await.expect("added");
    refuses(fabric, "standby failback --group gold", "cannot switch with it");
    refuses(fabric, "standby failback --group gold --dry-run", "no VM would switch");
    assert!(failed_over() == 2 && content(&fabric.seen("web").await) == own);
    refuses(fabric, "standby failback --group gold --partial", "web: the failback took");
    assert_eq!(failed_over(), 1);
    let problem = run(fabric, "standby show db")["standby"]["problem"].to_string();
    assert!(problem.contains("has switched without it"), "{problem}");

    let audit = run(fabric, "audit").to_string();
    let outcomes =
        ["restore completed", "failover failed", "failover completed", "failback failed"];
    assert_eq!(outcomes.map(|it| audit.matches(it).count()), [1, 1, 2, 2], "{audit}");
    let reported = run(fabric, "report")["report"]["restores"].to_string();
    assert_eq!(reported.matches("cannot switch with it").count(), 2, "{reported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_has_started_returns_if_the_next_one_of_its_group_cannot_start() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    let failed_over = || run(fabric, "status")["status"]["vms_failed_over"].take();
    fabric.vm("db", "alpha", 4 * MIB).await;
    holds(fabric, "db", &fabric.operator.backed_up("db", BackupKind::Full).await).await;
    run(fabric, "standby edit gold --start-order web,db");

    let failover = "standby failover --group gold --planned";
    let before = content(&fabric.seen("web").await);
    fail_second_start(fabric, &sites.second.lab, failover, "web: the failback took").await;
    assert_eq!(sites.running().await, [true, false]);
    assert_eq!(failed_over(), 0);
    assert!(content(&fabric.seen("web").await) != before, "it keeps what its standby wrote");

    // A planned failover of a group skips a VM that its host has last reported as off.
    for name in ["web", "db"] {
        eventually("the original is reported as running", async || {
            let vm = fabric.operator.vm(name).await.map_err(|error| error.to_string())?;
            if vm.state == "running" { Ok(()) } else { Err(format!("{vm:?}")) }
        })
        .await;
    }
    run(fabric, failover);
    let plan = run(fabric, "standby undo --group gold --dry-run").to_string();
    assert!(!plan.contains("to get the original's earlier data"), "{plan}");

    let failback = "standby failback --group gold";
    fail_second_start(fabric, &fabric.lab, failback, "web: the planned failover took").await;
    assert_eq!(failed_over(), 2);
    assert_eq!(sites.running().await, [false, true]);

    // Both originals have the data of the failback by now.
    let undo = ["standby", "undo", "--group", "gold", "--dry-run"];
    let plan = cli(fabric, &undo).stdout;
    assert_eq!(plan.matches("to get the original's earlier data").count(), 2, "{plan}");

    let (_, advice) = plan.split_once("restore recovery point ").expect("it names one");
    let point = advice.split(' ').next().expect("an id");
    let copy =
        run(fabric, &format!("restore --point {point} --name earlier --dry-run")).to_string();
    assert!(copy.contains("The copy is disconnected"), "{copy}");
}

/// Runs a switch in which `web` starts and writes on the new site, and the next VM does not start.
async fn fail_second_start(fabric: &Fabric, new_site: &LabControl, command: &str, result: &str) {
    let start = HoldSpec { method: "BringOnline".into(), vm: None, host: None, when: When::After };
    let hold = new_site.hold(start).await.expect("a hold");
    let interfere = async {
        new_site.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("web has started");
        new_site.guest_write(GuestWrite::scattered("web", MIB, 2)).await.expect("written");
        new_site.set_fault(failing("BringOnline")).await.expect("in force");
        new_site.release(hold).await.expect("released");
    };

    let runtime = tokio::runtime::Handle::current();
    std::thread::scope(|scope| {
        scope.spawn(|| runtime.block_on(interfere));
        refuses(fabric, command, result);
    });
    new_site.clear_faults().await.expect("cleared");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disaster_starts_what_can_start_and_the_way_back_leads_to_a_new_host() {
    let mut sites = Sites::with_hosts(vec!["alpha".into(), "beta".into()]).await;
    let fabric = &sites.fabric;
    run(fabric, "standby enable gold --to-host dr1");
    sites.assert_follows(1).await;
    fabric.vm("new", "alpha", 4 * MIB).await;
    fabric.vm("template", "alpha", 4 * MIB).await;
    holds(fabric, "template", &fabric.operator.backed_up("template", BackupKind::Full).await).await;
    fabric.lab.stop_vm("template").await.expect("stopped");
    fabric.operator.backed_up("template", BackupKind::Incremental).await;
    eventually("its host knows that it is off", async || {
        let listed = sites.on_its_host("").to_string();
        if listed.contains("\"is_dormant\":true") { Ok(()) } else { Err(listed) }
    })
    .await;
    run(fabric, "standby update --vm template");
    for host in ["alpha", "beta"] {
        sites.fabric.agent(host).kill();
        host_is_lost(&sites.fabric, host).await;
    }
    let (fabric, lab) = (&sites.fabric, &sites.second.lab);
    let ended = cli(fabric, &["--json", "standby", "failover", "--group=gold", "--unplanned"]);
    let skipped = ended.json()["skipped"].as_array().map(Vec::len);
    assert_eq!((ended.code, skipped), (Some(1), Some(2)), "{ended:?}");
    let config = fabric.dir().join("node-dr1.toml");
    refuses(fabric, &format!("node standby --config {} --failover-all", text(&config)), "was off");
    let mut running = lab.state().await.expect("a state").vms;
    running.retain(|it| it.enabled_state == RUNNING);
    assert!(running.len() == 1 && running[0].name == "web", "{running:?}");

    lab.guest_write(GuestWrite::scattered("web", MIB, 2)).await.expect("written");
    sites.fabric.agent("beta").restart();
    let fabric = &sites.fabric;
    let third = fabric.second_cluster("rebuilt", "gamma").await;
    run(fabric, "host remove alpha --force");
    refuses(fabric, "standby failback --vm web", "--to-host");
    run(fabric, "standby failback --group gold --to-host gamma --dry-run");
    run(fabric, "standby failback --group gold --to-host gamma");
    let back = third.lab.vm("web").await.expect("a VM");
    assert_eq!((back.id, back.enabled_state), (fabric.seen("web").await.id, RUNNING));
    assert!(content(&back) == content(&running[0]));
    holds(fabric, "web", &fabric.operator.backed_up("web", BackupKind::Incremental).await).await;
    assert_eq!(fabric.operator.points("web").await.len(), 5);

    move_original(fabric, MigrationKind::Live).await;
    fabric.alarm("split-brain").await;
    eventually("the lost original no longer starts with its host", async || {
        let action = fabric.seen("web").await.start_action;
        if action == NO_START { Ok(()) } else { Err(action.to_string()) }
    })
    .await;
    assert_ne!(third.lab.vm("web").await.expect("a VM").start_action, NO_START);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_tested_together_on_the_named_switch_but_never_on_its_own() {
    let sites = Sites::start().await;
    let (fabric, lab) = (&sites.fabric, &sites.second.lab);
    let switches = Some(vec!["External".into(), "Lab".into()]);
    lab.set_up_host("dr1", HostSetup { switches, ..HostSetup::default() }).await.expect("set up");
    fabric.vm("db", "alpha", 4 * MIB).await;
    let enable = "standby enable gold --to-host dr1 --start-order db,web --test-network";
    run(fabric, &format!("{enable} External"));
    for vm in ["db", "web"] {
        let setup = VmSetup { nics: vec![NicSetup::on("External")], ..VmSetup::default() };
        fabric.lab.set_up_vm(vm, setup).await.expect("set up");
        holds(fabric, vm, &fabric.operator.backed_up(vm, BackupKind::Full).await).await;
    }
    refuses(fabric, "standby test --group gold", "its production network");
    let edited = run(fabric, "standby edit gold --test-network Lab");
    assert_eq!(edited["policies"][0]["policy"]["start_order"][0], "db");
    run(fabric, "standby update --group gold");
    let said = run(fabric, "standby test --group gold").to_string();
    assert!(!said.contains("could not reach"), "{said}");

    // The first VM runs on while the second one waits for its turn.
    let map = fabric.dir().join("map.csv");
    std::fs::write(&map, "vm,order,delay\ndb,1,\nweb,2,1h\n").expect("written");
    refuses(fabric, &format!("standby test --timeout=1s --map {}", text(&map)), "still");
    let tested = eventually("it runs", async || {
        let mut vms = lab.state().await.expect("a state").vms.into_iter();
        vms.find(|it| it.enabled_state == RUNNING).ok_or_else(String::new)
    })
    .await;
    assert_eq!(tested.nics, [(fabric.seen("db").await.nics[0].0.clone(), Some("Lab".into()))]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_stays_before_an_unusual_change_until_that_is_cleared() {
    let sites = Sites::with_standby("").await;
    let (fabric, clean) = (&sites.fabric, sites.assert_follows(2).await);
    let encrypted = encrypt(fabric).await;
    run(fabric, "standby update --vm web");
    refuses(fabric, "standby failover --vm web --planned", "clear-change");
    fabric.assert_disks_are(&sites.standby().await, &clean).await;
    refuses(fabric, "vm clear-change web", "--expected");
    run(fabric, "vm clear-change web --expected");
    holds(fabric, "web", &encrypted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_a_restore_has_discarded_never_reaches_the_standby() {
    let sites = Sites::with_standby("").await;
    let (fabric, clean) = (&sites.fabric, sites.assert_follows(2).await);
    let encrypted = encrypt(fabric).await;
    run(fabric, "restore --vm web --before-change --overwrite --keep-guid --power-on --wait");
    let preview = run(fabric, "vm clear-change web --dry-run");
    assert_marks_with_ways_back(fabric, &preview, &encrypted);
    run(fabric, "vm clear-change web");
    run(fabric, "standby update --vm web");
    assert_eq!(reaches(fabric, "ready").await["point_id"], clean.point_id);
    run(fabric, "restore --vm web --name copy --wait");
    fabric.assert_disks_are(&fabric.seen("copy").await, &clean).await;
    sites.assert_follows(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failback_refuses_an_unusual_change_but_outlives_the_host_of_its_standby() {
    let mut sites = Sites::with_standby("").await;
    let (fabric, lab) = (&sites.fabric, &sites.second.lab);
    run(fabric, "standby failover --vm web --planned");
    let own = content(&fabric.seen("web").await);
    lab.resize_disk("web", 0, 32 * MIB).await.expect("resized");
    let noise = GuestWrite { incompressible: true, ..GuestWrite::at("web", 0, 0, 32 * MIB, 9) };
    lab.guest_write(noise).await.expect("written");
    let written = sites.standby_writes(2).await;
    refuses(fabric, "standby failback --vm web", "clear-change");
    assert!(content(&fabric.seen("web").await) == own);
    run(fabric, "vm clear-change web --expected");

    sites.second.agent.kill();
    host_is_lost(fabric, "dr1").await;
    run(fabric, "host remove dr1 --force");
    reaches(fabric, "interrupted").await;
    let said = run(fabric, "standby failback --vm web").to_string();
    assert!(said.contains("host is lost"), "{said}");
    let back = fabric.seen("web").await;
    assert!(back.enabled_state == RUNNING && content(&back) == written);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_is_lost_before_its_first_backup_costs_the_original_nothing() {
    let mut sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    fabric.lab.guest_write(GuestWrite::at("web", 0, 0, MIB, 7)).await.expect("written");
    fabric.lab.stop_vm("web").await.expect("stopped");
    let own = content(&fabric.seen("web").await);
    run(fabric, "standby failover --vm web --unplanned --force");

    sites.second.agent.kill();
    host_is_lost(fabric, "dr1").await;
    run(fabric, "host remove dr1 --force");
    let status = reaches(fabric, "interrupted").await.to_string();
    assert!(status.contains("standby undo --vm web"), "{status}");
    refuses(fabric, "standby failback --vm web", "keeps the original's newer data");

    run(fabric, "standby undo --vm web");
    let original = fabric.seen("web").await;
    assert!(original.enabled_state == RUNNING && content(&original) == own);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_without_a_failover_does_not_claim_to_have_started_the_vm() {
    let sites = Sites::with_standby("").await;
    let result = run(&sites.fabric, "standby undo --vm web").to_string();
    assert!(result.contains("was running already"), "{result}");
}

pub(super) async fn encrypt(fabric: &Fabric) -> RecoveryPoint {
    fabric.lab.resize_disk("web", 0, 32 * MIB).await.expect("resized");
    let noise = GuestWrite { incompressible: true, ..GuestWrite::at("web", 0, 0, 32 * MIB, 9) };
    fabric.lab.guest_write(noise).await.expect("written");
    let encrypted = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    reaches(fabric, "held").await;
    encrypted
}
