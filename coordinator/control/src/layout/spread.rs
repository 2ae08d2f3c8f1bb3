//! A single replica on several storage nodes. Every recovery point then needs all of them.

use outrider_proto::risk::{Risk, UnacceptedRisk};
use outrider_state::storage::StorageState;
use outrider_state::storage::desired_layout::LayoutChange;

use crate::alarm::{Alarm, AlarmCode};
use crate::settings::StorageConfig;

/// The number of replicas that is advised where there are enough nodes.
const USUAL_REPLICAS: usize = 3;

/// The danger of the desired layout, and what to do. `None` if it has several replicas, or one
/// node.
pub fn danger(storage: &StorageState) -> Option<Alarm> {
    let nodes = storage.members().len();
    (storage.replicas().0 == 1 && nodes > 1).then(|| {
        Alarm::new(
            AlarmCode::SingleReplica,
            "fabric",
            format!(
                "the only replica is spread over {nodes} storage nodes, so the loss of any of them \
                 loses all backups"
            ),
            format!(
                "run `outrider storage layout apply --replicas {}`, or accept this layout with \
                 `--replicas 1`",
                nodes.min(USUAL_REPLICAS)
            ),
        )
    })
}

/// That danger, unless an operator has chosen it, by a command or for the `first` layout.
pub fn alarm(storage: &StorageState, first: &StorageConfig) -> Option<Alarm> {
    let is_accepted =
        storage.desired.replicas.is_some() || storage.members().len() <= first.nodes.into();
    danger(storage).filter(|_| !is_accepted)
}

/// Refuses a change that spreads the only replica over further nodes, unless it names the number of
/// replicas.
///
/// # Errors
/// The risk is not accepted.
pub fn check(
    before: &StorageState,
    change: &LayoutChange,
    first: &StorageConfig,
    has_replicas: bool,
) -> Result<(), UnacceptedRisk> {
    let mut after = before.clone();
    let grows =
        after.desire(change.clone()).is_ok() && after.members().len() > before.members().len();

    let danger = match change {
        _ if !grows => None,
        // The end of a drain spreads nothing. Adding one node has no option, so a choice from
        // before counts.
        LayoutChange::Drain { node, .. } if before.groups_of(node) > 0 => None,
        LayoutChange::Drain { .. } => alarm(&after, first),
        _ => danger(&after),
    };

    let nodes = after.members().len();
    let harm = format!(
        "this would spread the only replica over {nodes} storage nodes, so that the loss of any of \
         them loses all backups; run `outrider storage layout apply --replicas {}`",
        nodes.min(USUAL_REPLICAS)
    );
    Risk::new(harm, "--replicas 1").unless(has_replicas || danger.is_none())
}

/// What to do with a node that has joined.
pub fn advice_for_new_node(storage: &StorageState) -> String {
    if storage.replicas().0 > 1 {
        return "run `outrider storage layout apply` to rebalance data onto it".to_owned();
    }
    let nodes = storage.nodes.keys();
    let usable = nodes.filter(|name| storage.takes_part(name) || storage.waits_for_layout(name));
    format!(
        "run `outrider storage layout apply --replicas {}` to give it a replica of the data",
        usable.count().min(USUAL_REPLICAS)
    )
}
