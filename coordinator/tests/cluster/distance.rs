//! Tests members that are far from each other, and connections that are lost without being closed.

use std::time::Duration;

use outrider_proto::ids::VmGuid;

use crate::fabric::Fabric;
use crate::fake::{Agent, StorageNode, eventually};

/// A delay of 100 ms one way makes a round trip of 200 ms, three times what a heartbeat interval
/// allows.
#[tokio::test(flavor = "multi_thread")]
async fn members_far_apart_lead_lease_and_fail_over() {
    let mut fabric = Fabric::start_apart(3, Some(Duration::from_millis(100))).await;
    let mut agent = Agent::attach(&fabric, "hv1", 1).await;
    agent.inventory(&[("web", VmGuid::random(), "hv1")]).await;
    fabric.vm_on("web", "hv1").await;
    let old = fabric.leader().await;
    let (term, _) = fabric.standing(old).await;
    let nodes = StorageNode::attach_three(&fabric).await;
    nodes[0].layout().await;
    fabric.back_up("web").await.expect("runs");
    agent.lease().await;
    assert_eq!(fabric.standing(old).await.0, term, "the leader stayed");

    fabric.stop(old).await;
    assert_ne!(old, fabric.leader().await);
    fabric.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_carries_nothing_any_more_is_replaced_without_an_election() {
    let fabric = Fabric::start_apart(3, Some(Duration::ZERO)).await;
    let leader = fabric.leader().await;
    let follower = fabric.others(leader)[0];
    let (term, _) = fabric.standing(leader).await;
    fabric.relay(follower).freeze();
    fabric.create_group("later").await.expect("a quorum has it");
    let (_, last) = fabric.standing(leader).await;
    eventually("the member hears of it again", async || {
        (fabric.standing(follower).await.1 >= last).then_some(())
    })
    .await;
    assert_eq!(fabric.standing(leader).await.0, term, "nobody stood for election");
    fabric.shutdown().await;
}
