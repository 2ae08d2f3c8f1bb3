//! Clusters whose nodes have other names than their agents, and whose provider fails.

use std::sync::Arc;

use outrider_api::BackupKind;
use outrider_hypervisor::config::JobTimes;
use outrider_hypervisor::{HostInventory, InventoryEvent};
use outrider_lab::{CreateVm, Fault, FaultKind, HostSetup, MigrationKind, NicSetup, VmSetup};
use outrider_node::restore::standby::LocalStandbys;
use outrider_process::doctor::Verdict;
use outrider_process::runtime::clock::SystemClock;
use outrider_proto::ids::{JobId, VmGuid};
use outrider_proto::rpc::{self, StandbyPhase};
use outrider_proto::standby::standby_name;
use outrider_tests::command::cli;
use outrider_tests::restores::{copy_to, restored};
use outrider_tests::{Fabric, Plan, eventually};

use super::fixture::{DEADLINE, Job, MIB, World, times, work};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vms_are_followed_between_nodes_with_other_names_than_their_hosts() {
    let mut fabric = Fabric::start(Plan::default()).await;
    for (host, node) in [("alpha", "Beta.corp.example"), ("beta", "Hyperv-Frankfurt-02")] {
        let setup = HostSetup { node_name: Some(node.into()), ..HostSetup::default() };
        fabric.agent(host).kill();
        fabric.lab.set_up_host(host, setup).await.expect("renamed");
        fabric.agent(host).restart();
    }
    fabric.vm("web", "alpha", 4 * MIB).await;
    let nic = NicSetup { static_mac: Some("00155D0A0B0C".into()), ..NicSetup::on("External") };
    fabric.vm("db", "alpha", 4 * MIB).await;
    fabric
        .lab
        .set_up_vm("db", VmSetup { nics: vec![nic], ..VmSetup::default() })
        .await
        .expect("set up");
    let point = fabric.operator.backed_up("db", BackupKind::Full).await;
    fabric.lab.delete_vm("db").await.expect("deleted");
    eventually("the plan warns that the role is lost", async || {
        let plan = cli(&fabric, &["restore", "--vm", "db", "--new-guid", "--dry-run"]);
        let plan = format!("{plan:?}");
        if plan.contains("gets no cluster role") { Ok(()) } else { Err(plan) }
    })
    .await;
    let job = restored(&fabric, copy_to(&point, "beta", "db2")).await;
    assert!(fabric.seen("db2").await.nics[0].1.is_some(), "its original is gone: {job:?}");

    fabric.lab.migrate("web", "beta", MigrationKind::Live).await.expect("it moves");
    fabric.operator.placed_on("web", "beta").await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    fabric.lab.crash_host("beta").await.expect("crashed");
    assert_eq!(fabric.alarm("host-down").await.object, "host/beta");
    fabric.operator.placed_on("web", "alpha").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_is_followed_back_to_a_host_that_never_saw_it_leave() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.placed_on("web", "alpha").await;

    // The agent repeats its read of the cluster, and reads no VM meanwhile.
    let kind = FaultKind::ClusterFails { class: "MSCluster_Resource ".into(), code: 0x8004_1031 };
    let fault = fabric.lab.set_fault(Fault::new(kind).on_host("alpha")).await.expect("in force");
    fabric.lab.migrate("web", "beta", MigrationKind::Live).await.expect("it moves");
    fabric.operator.placed_on("web", "beta").await;
    fabric.lab.crash_host("beta").await.expect("crashed");
    fabric.lab.clear_fault(fault).await.expect("cleared");

    fabric.operator.placed_on("web", "alpha").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_disabled_cluster_service_makes_a_host_stand_alone() {
    let world = World::small().await;
    let host = world.hypervisor("alpha").await;
    for (realm, verdict) in [("cluster", Verdict::Good), ("alpha", Verdict::Differs)] {
        assert_eq!(host.check_realm(realm).await.map(|it| it.verdict), Some(verdict));
    }
    let stopped = |disabled| Fault::new(FaultKind::ClusterServiceStopped { disabled });
    world.lab.set_fault(stopped(false)).await.expect("in force");
    assert!(host.watch().await.is_err());
    host.local_vm(VmGuid(world.vm.id)).await.expect("it needs no cluster");
    world.lab.set_fault(stopped(true)).await.expect("in force");
    host.watch().await.expect("it is watched");
    let inventory = host.inventory().await.expect("an inventory");
    assert_eq!((inventory.vms.len(), inventory.node), (1, None));
    assert!(host.check_classes().await.iter().all(|it| it.verdict == Verdict::Good));
    world.back_up("alpha", rpc::BackupKind::Full).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_the_namespace_of_its_cluster_is_not_stand_alone() {
    let world = World::small().await;
    let impatient = JobTimes { busy_patience: std::time::Duration::ZERO, ..times() };
    let host = world.hypervisor_with("alpha", impatient).await;
    world.lab.set_fault(Fault::new(FaultKind::ClusterProviderUnregistered)).await.expect("set");

    let refusal = host.vm(VmGuid(world.vm.id)).await.expect_err("its role is unknown");
    assert!(refusal.to_string().contains("mofcomp"), "{refusal}");
    assert!(host.watch().await.is_err());

    let findings = host.check_classes().await;
    let mut stops = findings.iter().filter(|finding| finding.verdict == Verdict::Stops);
    assert!(stops.any(|finding| finding.detail.contains("mofcomp")), "{findings:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_attempt_outlasts_any_passing_error_of_the_cluster() {
    let world = World::small().await;
    for (class, code) in [
        ("MSCluster_Resource ", 0x8004_1031),
        ("MSCluster_ResourceGroup", 0x8004_1001),
        ("MSCluster_Node", 0x8004_1002),
        ("MSCluster_Cluster", 5),
    ] {
        let kind = FaultKind::ClusterFails { class: class.into(), code };
        world.lab.set_fault(Fault::new(kind).times(3)).await.expect("in force");
    }
    world.back_up("alpha", rpc::BackupKind::Full).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_realm_in_another_case_is_the_same_and_any_other_is_an_alarm() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    let first = fabric.operator.backed_up("web", BackupKind::Full).await;
    let config = std::fs::read_to_string(fabric.dir().join("node-beta.toml")).expect("a file");
    let with_realm = |realm| config.replace("realm = \"cluster\"", &format!("realm = '{realm}'"));
    fabric.agent("beta").kill();
    fabric.agent("beta").restart_with(&with_realm("CLUSTER"));
    fabric.lab.migrate("web", "beta", MigrationKind::Live).await.expect("it moves");
    fabric.operator.placed_on("web", "beta").await;
    assert_eq!(fabric.operator.backed_up("web", BackupKind::Incremental).await.vm, first.vm);
    fabric.agent("beta").kill();
    fabric.agent("beta").restart_with(&with_realm("other"));
    assert_eq!(fabric.alarm("cluster-split").await.object, "host/beta");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_and_slow_cluster_is_rarely_asked_and_still_followed() {
    let world = World::small().await;
    let (folder, lab) = (world.folder.path(), &world.lab);
    std::fs::create_dir(folder.join("standbys")).expect("a folder");
    for number in 0..200 {
        let new = CreateVm::new(&format!("vm{number}"), "alpha", "Volume1", Vec::new());
        lab.create_vm(new).await.expect("a VM");
    }
    for number in 0..50 {
        let (name, id) = (format!("far{number}"), JobId::random());
        let new = CreateVm::new(&standby_name(&name, id), "alpha", "Volume1", Vec::new());
        let vm = lab.create_vm(CreateVm { clustered: false, start: false, ..new }).await;
        let record = serde_json::json!({
            "vm": name, "name": name, "id": id, "guid": vm.expect("a VM").id, "folder": folder,
            "revision": 1, "phase": "Idle", "switches": [], "stamps": [], "garbage": [],
        });
        let file = folder.join(format!("standbys/{name}.json"));
        std::fs::write(file, record.to_string()).expect("written");
    }
    let queries = async || lab.state().await.expect("a state").hosts[0].cluster_queries;
    let host = world.hypervisor("alpha").await;
    let mut changes = host.watch().await.expect("it is watched");
    let (hypervisor, clock) = (host.clone(), Arc::new(SystemClock::new()));
    let standbys = LocalStandbys { hypervisor, state_dir: folder.into(), clock };
    let reports = standbys.survey().await.expect("a survey");
    let is_checked = |phase, guid: &str| phase == StandbyPhase::Empty && !guid.is_empty();
    assert_eq!(reports.iter().filter(|it| is_checked(it.phase(), &it.guid)).count(), 50);
    assert_eq!(queries().await, 3, "the first inventory");

    let backup =
        world.attempt_on(host, Job::new(rpc::BackupKind::Full), "alpha", 1, work(), times());
    assert!(backup.await.end().await);
    assert_eq!(queries().await, 3 + 7);

    let held = Fault::new(FaultKind::HoldEvents { cluster: true });
    let held = lab.set_fault(held).await.expect("in force");
    lab.set_fault(Fault::new(FaultKind::SlowCluster { ms: 4000 })).await.expect("in force");
    for number in 0..20 {
        lab.migrate(&format!("vm{number}"), "beta", MigrationKind::Live).await.expect("it moves");
    }
    lab.clear_fault(held).await.expect("cleared");
    let mut left = 0;
    while left < 20 {
        let change = tokio::time::timeout(DEADLINE, changes.recv()).await.expect("in time");
        left += u32::from(matches!(change.expect("it lasts"), InventoryEvent::VmRemoved(..)));
    }
    assert!(queries().await < 3 + 7 + 20, "the events share their reads");
}
