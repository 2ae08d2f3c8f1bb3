//! The way back after a cluster has changed: a moved VM, a lost node, and new hardware.

use outrider_api::BackupKind;
use outrider_lab::{CreateVm, DiskSource, GuestWrite, MigrationKind, NicSetup, VmSetup};
use outrider_tests::command::cli;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

use super::{RUNNING, Sites, content, holds, host_is_lost, move_original, reaches, refuses, run};
use crate::docs::reader::Reader;

#[tokio::test(flavor = "multi_thread")]
async fn a_failback_follows_its_vm_to_another_node_even_if_the_standbys_own_is_lost() {
    // The cluster with two nodes keeps the standby.
    let hosts = vec!["alpha".into(), "beta".into()];
    let mut fabric = Fabric::start(Plan { hosts, ..Plan::default() }).await;
    let production = fabric.second_cluster("main", "hv1").await;
    let disks = vec![DiskSource::Empty { size: 8 * MIB, block_size: 1 << 20 }];
    production.lab.create_vm(CreateVm::new("web", "hv1", "Volume1", disks)).await.expect("made");
    fabric.operator.placed_on("web", "hv1").await;
    run(&fabric, "group create gold --every 0s --vm web");
    run(&fabric, "standby enable gold --to-host alpha");

    for (seed, loses_node) in [(1, false), (2, true)] {
        let point = fabric.operator.backed_up("web", BackupKind::Incremental).await;
        holds(&fabric, "web", &point).await;
        run(&fabric, "standby failover --vm web --planned");
        move_original(&fabric, MigrationKind::Live).await;
        fabric.operator.placed_on("web", "beta").await;
        fabric.lab.guest_write(GuestWrite::scattered("web", MIB, seed)).await.expect("written");
        let standby = fabric.seen("web").await;

        if loses_node {
            fabric.agent("alpha").kill();
            host_is_lost(&fabric, "alpha").await;
            refuses(&fabric, "standby failback --vm web", "host remove alpha --force");
            run(&fabric, "host remove alpha --force");
        }
        let written_before = content(&production.lab.vm("web").await.expect("the original"));
        run(&fabric, "standby failback --vm web");

        let original = production.lab.vm("web").await.expect("the original");
        assert_eq!(original.enabled_state, RUNNING);
        assert!(content(&original) == content(&standby) && content(&original) != written_before);
        let left = fabric.lab.state().await.expect("a state").vms;
        assert!(left.iter().all(|vm| vm.name != "web"), "{left:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_side_that_is_lost_while_its_agent_is_down_is_missed_when_the_agent_returns() {
    let mut sites = Sites::with_standby("").await;
    run(&sites.fabric, "standby failover --vm web --planned");
    let written = sites.standby_writes(2).await;

    sites.fabric.agent("alpha").kill();
    sites.fabric.lab.delete_vm("web").await.expect("deleted");
    sites.fabric.agent("alpha").restart();
    eventually("the original is missed", async || {
        let plan = cli(&sites.fabric, &["standby", "failback", "--vm=web", "--dry-run"]).stdout;
        if plan.contains("no host reports the original") { Ok(()) } else { Err(plan) }
    })
    .await;
    run(&sites.fabric, "standby failback --vm web --to-host alpha");
    assert!(content(&sites.fabric.seen("web").await) == written);

    reaches(&sites.fabric, "ready").await;
    run(&sites.fabric, "standby failover --vm web --planned");
    sites.second.agent.kill();
    sites.second.lab.stop_vm("web").await.expect("stopped");
    sites.second.lab.delete_vm("web").await.expect("deleted");
    sites.second.agent.restart();
    reaches(&sites.fabric, "interrupted").await;
    sites.fabric.alarm("failover-failed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_keeps_its_mac_address_on_new_hardware_after_the_originals_points_are_gone() {
    let mut sites = Sites::start().await;
    let setup = VmSetup { nics: vec![NicSetup::on("External")], ..VmSetup::default() };
    sites.fabric.lab.set_up_vm("web", setup).await.expect("set up");
    run(&sites.fabric, "standby enable gold --to-host dr1");
    let first = sites.assert_follows(1).await;
    let lost = sites.fabric.seen("web").await;

    sites.fabric.agent("alpha").kill();
    let fabric = &sites.fabric;
    host_is_lost(fabric, "alpha").await;
    let reader = Reader(vec![("hv1", "alpha".into()), ("hv3", "gamma".into())]);
    reader.follow(fabric, "guides/standby.md", "Fail over in a disaster");
    let again = "standby failover --group gold --unplanned --before 1s";
    refuses(fabric, again, "name the VM instead of its group");

    fabric.operator.placed_on("web", "dr1").await;
    fabric.operator.backed_up("web", BackupKind::Incremental).await;
    run(fabric, &format!("point delete {}", first.point_id));
    eventually("only the standby's point is left", async || {
        let listed = run(fabric, "point list").to_string();
        let field = format!("\"point_id\":\"{}\"", first.point_id);
        if listed.contains(&field) { Err(listed) } else { Ok(()) }
    })
    .await;

    let third = fabric.second_cluster("rebuilt", "gamma").await;
    reader.follow(fabric, "guides/standby.md", "Fail back to a new host");
    let rebuilt = third.lab.vm("web").await.expect("a VM");
    assert_ne!(rebuilt.id, lost.id);
    assert_eq!((rebuilt.enabled_state, &rebuilt.nics), (RUNNING, &lost.nics));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_original_that_is_defined_again_with_a_new_guid_counts_as_running() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    run(fabric, "standby failover --vm web --planned");
    // The new VM may join the group by its name, and then has a standby of its own in the list.
    let listed_as = async |wanted: &str| {
        eventually(&format!("the standby is {wanted}"), async || {
            let standbys = run(fabric, "standby list")["standbys"].take();
            let mut rows = standbys.as_array().into_iter().flatten();
            if rows.any(|row| row["state"] == wanted) { Ok(()) } else { Err(standbys.to_string()) }
        })
        .await;
    };

    fabric.lab.delete_vm("web").await.expect("deleted");
    let disks = vec![DiskSource::Empty { size: 4 * MIB, block_size: 1 << 20 }];
    fabric.lab.create_vm(CreateVm::new("web", "alpha", "Volume2", disks)).await.expect("made");
    listed_as("split-brain").await;

    fabric.lab.stop_vm("web").await.expect("stopped");
    listed_as("failed-over").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_in_a_cluster_that_is_being_patched_is_reported_and_keeps_the_automatic_start() {
    // Both sides are in one cluster, so that each has another node to move to.
    let hosts = vec!["alpha".into(), "beta".into(), "gamma".into()];
    let fabric = Fabric::start(Plan { hosts, ..Plan::default() }).await;
    fabric.vm("web", "alpha", 16 * MIB).await;
    let original = fabric.seen("web").await;
    let volume = original.disks[0].chain[0].ancestors().find(|path| path.ends_with("Volume1"));
    let volume = volume.expect("on the first volume").display();
    run(&fabric, "group create gold --every 0s --vm web");
    run(&fabric, &format!("standby enable gold --to-host gamma --volume *={volume}"));
    fabric.operator.backed_up("web", BackupKind::Incremental).await;
    reports_problem(&fabric, "one failure would take both").await;

    let vms = fabric.lab.state().await.expect("a state").vms;
    let idle = vms.into_iter().find(|vm| vm.id != original.id).expect("the standby").name;
    fabric.lab.migrate(&idle, "beta", MigrationKind::Quick).await.expect("moved");
    reports_problem(&fabric, "moved to host beta").await;
    fabric.lab.migrate(&idle, "gamma", MigrationKind::Quick).await.expect("moved back");
    reports_problem(&fabric, "one failure would take both").await;

    run(&fabric, "standby failover --vm web --planned");
    fabric.lab.drain_host("alpha").await.expect("drained");
    fabric.lab.drain_host("gamma").await.expect("drained");
    eventually("both sides have moved", async || {
        let hosts = fabric.operator.hosts().await.map_err(|error| error.to_string())?;
        let has_left = hosts.iter().all(|host| host.name == "beta" || host.vms == 0);
        if has_left { Ok(()) } else { Err(format!("{hosts:?}")) }
    })
    .await;
    run(&fabric, "standby failback --vm web");
    let vms = fabric.lab.state().await.expect("a state").vms;
    let back = vms.iter().find(|vm| vm.id == original.id).expect("the original");
    assert_eq!((back.enabled_state, back.start_action), (RUNNING, original.start_action));

    reports_problem(&fabric, "one failure would take both").await;
    let plan = cli(&fabric, &["standby", "failover", "--vm=web", "--planned", "--dry-run"]).stdout;
    assert!(plan.contains("host gamma is paused in its cluster"), "{plan}");
}

async fn reports_problem(fabric: &Fabric, problem: &str) {
    eventually(problem, async || {
        let standby = run(fabric, "standby show web")["standby"].take();
        let is_shown = standby["state"] == "misplaced"
            && standby["problem"].to_string().contains(problem)
            && standby["progress"].is_null()
            && standby["point_id"] != "";
        if is_shown { Ok(()) } else { Err(standby.to_string()) }
    })
    .await;
}
