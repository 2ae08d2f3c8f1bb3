//! Which encryption keys a host gets.

use outrider_api as api;
use outrider_proto::ids::VmGuid;
use outrider_proto::rpc;
use outrider_settings::group::GroupSettings;

use crate::fabric::Fabric;
use crate::fake::{Agent, StorageNode, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_host_gets_only_the_keys_of_the_groups_that_it_works_for() {
    let fabric = Fabric::start(1).await;
    let _nodes = StorageNode::attach_three(&fabric).await;
    let (mut hv1, mut hv2) =
        (Agent::attach(&fabric, "hv1", 1).await, Agent::attach(&fabric, "hv2", 1).await);
    hv1.inventory(&[("shop", VmGuid::random(), "hv1")]).await;
    hv2.inventory(&[("payroll", VmGuid::random(), "hv2")]).await;
    fabric.vm_on("shop", "hv1").await;
    fabric.vm_on("payroll", "hv2").await;

    let operator = fabric.operator().await;
    let own = GroupSettings {
        name: Some("staff".into()),
        add_vms: vec!["payroll".into()],
        own_keys: Some(true),
        ..Default::default()
    };
    // A new fabric first has to know that all members understand the change.
    let made = async || operator.call(api::group_calls::create(), &own).await.ok();
    eventually("the group is made", made).await;

    for vm in ["shop", "payroll"] {
        fabric.back_up(vm).await.expect("runs");
    }
    let keys = [hv1.lease().await, hv2.lease().await].map(|lease| lease.keys.expect("keys"));
    assert_ne!(keys[0].domain, keys[1].domain);
    assert_ne!(keys[0].id_key, keys[1].id_key);
    let open = |keys: &rpc::DomainKeys| keys.data_keys.clone();
    assert_ne!(open(&keys[0]), open(&keys[1]));
    fabric.shutdown().await;
}
