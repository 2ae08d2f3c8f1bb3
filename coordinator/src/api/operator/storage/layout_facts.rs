//! What a change of the layout depends on, and the targets that it leaves without their node.

use outrider_api as api;
use outrider_state::State;
use outrider_state::storage::StorageState;
use outrider_state::storage::desired_layout::LayoutChange;
use serde_json::json;

use crate::api::facts::Facts;

/// The targets whose only storage node is leaving `storage`, or has left it.
pub(super) fn stranded_targets(state: &State, storage: &StorageState) -> Vec<api::StrandedTarget> {
    let leaves = |node: &str| {
        let desired = storage.desired.of(node);
        desired.leaving || desired.removing || !storage.nodes.contains_key(node)
    };
    let targets = state.offsite.targets.values().map(|target| &target.settings);

    targets
        .filter(|target| !target.node.is_empty() && leaves(&target.node))
        .map(|target| api::StrandedTarget {
            target: target.name.clone(),
            node: target.node.clone(),
        })
        .collect()
}

/// The settings of a node that a form edits.
pub(super) fn state_node(facts: &mut Facts, name: &str, zone: &str, capacity_bytes: u64) {
    let settings = json!({ "zone": zone, "capacity_bytes": capacity_bytes });

    facts.topic(&format!("storage node {name}")).add(name, name, &settings);
}

/// What determines the placement after a change. How far the data has moved does not.
pub(super) fn state_change(
    facts: &mut Facts,
    change: &LayoutChange,
    after: &StorageState,
    stranded_targets: &[api::StrandedTarget],
) {
    // Naming the present number of replicas only accepts a risk, so it is the same rebalance.
    let is_rebalance = matches!(change, LayoutChange::Apply { .. });
    let name = if is_rebalance { "rebalance".to_owned() } else { format!("{change:?}") };
    let topic = facts.topic(&name);

    let (replicas, min_durable) = after.replicas();
    topic.add("layout", "Layout", &json!({ "replicas": replicas, "min_durable": min_durable }));

    for node in after.members().iter().filter_map(|name| after.facts(name)) {
        let settings = json!({ "zone": node.zone, "capacity_bytes": node.capacity_bytes });
        topic.add(&format!("node {}", node.name), &node.name, &settings);
    }
    for api::StrandedTarget { target, node } in stranded_targets {
        topic.add(&format!("target {target}"), target, &json!({ "storage_node": node }));
    }
}
