//! Clusters whose nodes have other names than their agents, and whose provider fails.

use outrider_hypervisor::HostInventory;
use outrider_lab::{Fault, FaultKind, HostSetup, MigrationKind};
use outrider_process::doctor::Verdict;
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::BackupKind;
use outrider_tests::{Fabric, Plan};

use super::fixture::{MIB, World};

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
    fabric.lab.migrate("web", "beta", MigrationKind::Live).await.expect("it moves");
    fabric.operator.placed_on("web", "beta").await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    fabric.lab.crash_host("beta").await.expect("crashed");
    assert_eq!(fabric.alarm("host-down").await.object, "host/beta");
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
    world.back_up("alpha", BackupKind::Full).await;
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
    world.back_up("alpha", BackupKind::Full).await;
}
