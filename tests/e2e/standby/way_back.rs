//! A failback, an undo or a restore that does not go as planned loses no data, and hides nothing.

use std::fs::File;

use outrider_disk::DiskWriter;
use outrider_lab::{GuestWrite, HoldSpec, VmState, WaitFor, When};
use outrider_tests::command::text;
use outrider_tests::fabric::MIB;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, eventually, operator};

use super::switches::{NO_START, empty, failing};
use super::{Sites, content, holds, reaches, refuses, run};

async fn point_ids(fabric: &Fabric, vm: &str) -> Vec<String> {
    fabric.operator.points(vm).await.into_iter().map(|point| point.point_id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_whose_original_does_not_start_restarts_the_standby_with_its_history() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    let shared = point_ids(fabric, "web").await.remove(0);
    let stranded = sites.assert_follows(2).await;
    run(fabric, "standby failover --vm web --planned");
    run(fabric, &format!("standby failover --vm web --unplanned --point {shared}"));
    let own_points = point_ids(fabric, "web (original)").await;
    assert!(own_points.contains(&stranded.point_id));
    let written = sites.standby_writes(3).await;

    fabric.lab.set_fault(failing("BringOnline")).await.expect("in force");
    refuses(fabric, "standby undo --vm web", "the standby runs again");
    assert!(sites.running().await == [false, true] && content(&sites.standby().await) == written);
    let shown = reaches(fabric, "failed-over").await;
    let last = shown["point_id"].as_str().expect("a point").to_owned();
    assert_eq!(point_ids(fabric, "web").await, [shared, last.clone()]);
    assert_eq!(point_ids(fabric, "web (original)").await, own_points);

    fabric.lab.clear_faults().await.expect("cleared");
    run(fabric, "standby undo --vm web");
    assert!(!point_ids(fabric, "web").await.contains(&last));
    holds(fabric, "web", &fabric.operator.points("web").await.pop().expect("a point")).await;
    fabric.assert_disks_are(&sites.standby().await, &stranded).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_failback_reads_the_original_again_and_a_failed_one_leaves_it_fenced() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    let failback = "standby failback --vm web";
    assert_ne!(fabric.seen("web").await.start_action, NO_START);
    run(fabric, "standby failover --vm web --planned");
    let written = sites.standby_writes(2).await;

    fabric.lab.start_vm("web").await.expect("started");
    reaches(fabric, "split-brain").await;
    refuses(fabric, failback, "the original is running, too");
    let failback = "standby failback --vm web --accept-loss";
    fabric.lab.set_fault(failing("InitiateShutdown")).await.expect("in force");
    refuses(fabric, failback, "while shutting the original down");
    assert_eq!(fabric.seen("web").await.start_action, NO_START);
    fabric.lab.clear_faults().await.expect("cleared");

    sites.second.lab.set_fault(failing("InitiateShutdown")).await.expect("in force");
    refuses(fabric, failback, "while shutting the standby down");
    sites.second.lab.clear_faults().await.expect("cleared");

    damage_silently(&fabric.seen("web").await);
    run(fabric, failback);
    assert!(content(&fabric.seen("web").await) == written);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_failover_leaves_the_original_running_if_the_standbys_storage_has_damaged_it() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    let failover = "standby failover --vm web --planned";

    // Its survey must not see the file before the modification time is set back.
    let standby = sites.standby().await;
    sites.second.agent.pause();
    damage_silently(&standby);
    sites.second.agent.resume();

    refuses(fabric, failover, "its disks differ from recovery point");
    assert_eq!(sites.running().await, [true, false]);
    reaches(fabric, "changed").await;

    run(fabric, "standby resync --vm web");
    run(fabric, failover);
    sites.second.lab.stop_vm("web").await.expect("stopped");
    assert!(content(&sites.standby().await) == content(&fabric.seen("web").await));
}

/// Overwrites a sector in use, and changes neither the file's length nor its modification time.
fn damage_silently(vm: &VmState) {
    let path = &vm.disks[0].chain[0];
    let before = path.metadata().expect("it exists");
    let used_sector = content(vm).iter().position(|byte| *byte != 0).expect("data") / 512;

    let mut disk = DiskWriter::open(path).expect("opened");
    disk.write_at(used_sector as u64 * 512, &[7; 512]).expect("written");
    disk.close().expect("closed");

    let file = File::options().write(true).open(path).expect("opened");
    file.set_modified(before.modified().expect("a time")).expect("set");
    assert_eq!(file.metadata().expect("it exists").len(), before.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_over_vm_is_not_left_off_by_a_host_that_has_lost_its_record() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    run(fabric, "standby failover --vm web --planned");
    let config = std::fs::read_to_string(fabric.dir().join("node-dr1.toml")).expect("read");
    let config: outrider_node::Config = toml::from_str(&config).expect("a configuration");
    let records = config.standby_state_dir().join("standbys");
    std::fs::rename(&records, records.with_extension("lost")).expect("moved");

    refuses(fabric, "standby failback --vm web --dry-run", "has no record");
    refuses(fabric, "standby failback --vm web", "while checking the standby");
    refuses(fabric, "standby undo --vm web", "the standby runs again");
    assert_eq!(sites.running().await, [false, true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_not_ready_with_data_that_a_restore_has_discarded() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    let earlier = point_ids(fabric, "web").await.remove(0);
    sites.assert_follows(2).await;

    for (seed, option) in [(3, ""), (4, "--new-guid --again")] {
        run(fabric, &format!("restore --point {earlier} --overwrite --wait {option}"));
        assert!(reaches(fabric, "lagging").await["problem"].to_string().contains("discarded"));
        eventually("the plan passes over that data", async || {
            let arguments = ["standby", "failover", "--vm=web", "--unplanned", "--dry-run"];
            let plan = outrider_tests::command::cli(fabric, &arguments).stdout;
            if plan.contains("has discarded") && plan.contains(&earlier) {
                Ok(())
            } else {
                Err(plan)
            }
        })
        .await;

        its_host_lists(&sites, "lagging").await;
        let config = fabric.dir().join("node-dr1.toml");
        let alone = format!("node standby --config {} --failover web", text(&config));
        refuses(fabric, &alone, "has discarded: add --force");

        fabric.lab.start_vm("web").await.expect("started");
        sites.assert_follows(seed).await;
        its_host_lists(&sites, "ready").await;
    }
}

async fn its_host_lists(sites: &Sites, state: &str) {
    eventually(&format!("its host lists it as {state}"), async || {
        let listed = sites.on_its_host("")["standbys"][0].take();
        if listed["state"] == state { Ok(()) } else { Err(listed.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_failback_spares_a_disk_that_was_attached_in_between() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    let failback = "standby failback --vm web";
    run(fabric, "standby failover --vm web --planned");
    let written = sites.standby_writes(2).await;
    sites.second.lab.set_fault(failing("InitiateShutdown")).await.expect("in force");
    refuses(fabric, failback, "while shutting the standby down");
    sites.second.lab.clear_faults().await.expect("cleared");

    for lab in [&fabric.lab, &sites.second.lab] {
        lab.add_disk("web", empty(2)).await.expect("added");
    }
    let added_file = fabric.seen("web").await.disks.remove(1).chain.remove(0);
    let fill = |byte| {
        let mut disk = DiskWriter::open(&added_file).expect("opened");
        disk.write_at(0, &[byte; 512]).expect("written");
        disk.close().expect("closed");
    };
    fill(1);
    eventually("the plan knows of both disks", async || {
        let arguments = ["standby", "failback", "--vm=web", "--dry-run"];
        let plan = outrider_tests::command::cli(fabric, &arguments).stdout;
        if plan.contains("has data of its own") { Ok(()) } else { Err(plan) }
    })
    .await;
    refuses(fabric, failback, "has data of its own");

    fill(0);
    run(fabric, failback);
    assert!(content(&fabric.seen("web").await) == written);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failback_fails_if_the_standby_has_run_again_unseen_by_the_coordinators() {
    let mut sites = Sites::with_standby("").await;
    run(&sites.fabric, "standby failover --vm web --planned");

    for (seed, starts_by_hand) in [(2, false), (3, true)] {
        let environment =
            sites.fabric.operator.environment().map(|(name, value)| (name, value.to_owned()));
        let lab = &sites.second.lab;
        let hold_after = |method: &str| {
            lab.hold(HoldSpec { method: method.into(), vm: None, host: None, when: When::After })
        };

        // The coordinator goes away when the standby's last backup is committed.
        let shutdown = hold_after("InitiateShutdown").await.expect("a hold");
        let failback = std::thread::spawn(move || {
            let environment =
                environment.each_ref().map(|(name, value)| (*name, value.as_os_str()));
            operator::run(&["standby", "failback", "--vm", "web"], &environment)
        });
        lab.wait(WaitFor::MethodHeld { hold: shutdown }, DEADLINE).await.expect("it shuts down");
        let commit = hold_after("ConvertToReferencePoint").await.expect("a hold");
        lab.release(shutdown).await.expect("released");
        lab.wait(WaitFor::MethodHeld { hold: commit }, DEADLINE).await.expect("it is backed up");
        sites.fabric.coordinators[0].kill();
        lab.release(commit).await.expect("released");

        if starts_by_hand {
            lab.start_vm("web").await.expect("started");
        } else {
            sites.on_its_host("--failover web --force");
        }
        lab.guest_write(GuestWrite::scattered("web", MIB, seed)).await.expect("written");
        await_recorded_restart(&sites).await;
        lab.stop_vm("web").await.expect("stopped");
        sites.fabric.coordinators[0].restart();

        failback.join().expect("the command ends");
        let shown = reaches(&sites.fabric, "failed-over").await.to_string();
        assert!(shown.contains("has run again after its last backup"), "{shown}");
        assert_eq!(sites.running().await, [false, true]);
    }

    let written = sites.standby_writes(4).await;
    run(&sites.fabric, "standby failback --vm web");
    assert!(content(&sites.fabric.seen("web").await) == written);
}

async fn await_recorded_restart(sites: &Sites) {
    let config = std::fs::read_to_string(sites.fabric.dir().join("node-dr1.toml")).expect("read");
    let config: outrider_node::Config = toml::from_str(&config).expect("a configuration");
    let file = config.state_dir().join(format!("shutdowns/{}.json", sites.standby().await.id));

    eventually("the agent has noticed the start", async || {
        let record = std::fs::read_to_string(&file).map_err(|error| error.to_string())?;
        if record.contains("Restarted") { Ok(()) } else { Err(record) }
    })
    .await;
}
