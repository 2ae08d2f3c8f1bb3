//! What follows when storage nodes hold more than the state knows of: the fabric may be lost, or the
//! state old or foreign.
//!
//! A node is admitted only when the state includes all state backups and keys on it. A node without a
//! session gets no layout, no ticket key and no order to remove anything. So such a leader cannot harm
//! what the node holds.

use outrider_api::{Remedy, advice};
use outrider_state::State;

use crate::alarm::{Alarm, AlarmCode};
use crate::context::Context;
use crate::state_backups::Objection;

/// Whether the state has had a layout.
pub fn has_begun(state: &State) -> bool {
    !state.storage.layout.pgs.is_empty() || !state.points.is_empty()
}

/// Whether a storage node shows that the state may be wrong.
pub fn is_contested(cx: &Context<'_>) -> bool {
    objections(cx).any(|(_, objection)| objection.contests())
}

/// Why the state may be wrong, and what to do.
pub fn contesting_objection(cx: &Context<'_>) -> Option<String> {
    let (node, objection) = objections(cx).find(|(_, objection)| objection.contests())?;
    let (what, next) = objection.describe(node);
    Some(format!("{what}: {next}"))
}

/// Why nothing may expire, be removed or be garbage collected now.
pub fn deletion_obstacle(cx: &Context<'_>) -> Option<String> {
    if let Some(objection) = contesting_objection(cx) {
        return Some(objection);
    }
    if !cx.backups.has_surveyed(cx.raft_term) {
        return Some(
            "the leader has not read the state backups on enough storage nodes yet: start those that are down"
                .to_owned(),
        );
    }
    let unconfirmed = "the recovery is not confirmed: run `outrider fabric confirm-recovery`";
    cx.state.is_unconfirmed().then(|| unconfirmed.to_owned())
}

/// Storage nodes that hold data of this fabric although the state has never had a layout. The
/// coordinators have lost the fabric then. New keys or a new layout would prevent its recovery.
pub(crate) fn holders_of_lost_data(cx: &Context<'_>) -> Vec<String> {
    if has_begun(cx.state) {
        return Vec::new();
    }
    objections(cx).map(|(node, _)| node.clone()).collect()
}

/// Adds the alarms about lost and recovered states, and removes those that they explain.
pub(crate) fn add_alarms(alarms: &mut Vec<Alarm>, cx: &Context<'_>) {
    let holders = holders_of_lost_data(cx);
    if !holders.is_empty() {
        // There are enough storage nodes. The layout is missing only because the state is lost.
        alarms.retain(|alarm| alarm.code != AlarmCode::NoLayout);
        alarms.push(Alarm::new(
            AlarmCode::FabricLost,
            "fabric",
            format!(
                "this fabric exists: storage {} holds its data, and the coordinators have lost their state",
                holders.join(", ")
            ),
            "stop the coordinators, and run `outrider coordinator recover --kit FILE --config coordinator.toml` on one of them",
        ));
    }
    for (node, objection) in objections(cx) {
        let object = format!("storage/{node}");
        let offline =
            alarms.iter().position(|a| a.code == AlarmCode::StorageOffline && a.object == object);
        let was_offline = offline.map(|place| alarms.remove(place)).is_some();
        let (what, next) = objection.describe(node);
        match objection {
            // One alarm names all nodes that an empty state knows nothing of.
            _ if !has_begun(cx.state) => {}
            // A takeover usually ends before nodes count as offline.
            Objection::Ahead | Objection::Unreachable(_) if !was_offline => {}
            Objection::Unreachable(_) => {
                alarms.push(Alarm::new(AlarmCode::StorageOffline, object, what, next));
            }
            _ => {
                let what = format!("{what}. Nothing is deleted, and the node is not used");
                alarms.push(Alarm::new(AlarmCode::FabricLost, object, what, next));
            }
        }
    }
    alarms.extend(unconfirmed_alarm(cx.state));
}

fn unconfirmed_alarm(state: &State) -> Option<Alarm> {
    let recovered_ms = state.recovery.as_ref().map(|recovery| recovery.at_ms);
    let target = &state.state_backups.newer_target;
    let what = if state.state_backups.taken_over_ms != recovered_ms {
        "the coordinators were recovered".to_owned()
    } else if target.is_empty() {
        "the storage nodes held a newer or another state than the coordinators, which have taken \
         it over"
            .to_owned()
    } else {
        format!(
            "target {target:?} is newer than the coordinators' state, as after a server was put \
             back to an old image. Its holds, locks and longer retention policies are taken over \
             (after a later key rotation, only once `outrider key install` has run), `outrider \
             target points` lists the recovery points that only it has"
        )
    };
    let what = format!("{what}, and nothing is deleted until an operator has checked the result");
    let next = advice!(
        "compare `outrider point list` with what you expect, then run {}",
        Remedy::ConfirmRecovery
    );
    state.is_unconfirmed().then(|| Alarm::new(AlarmCode::RecoveryUnconfirmed, "fabric", what, next))
}

/// The storage nodes that are not admitted, except those that an operator has removed since.
fn objections<'a>(cx: &Context<'a>) -> impl Iterator<Item = (&'a String, &'a Objection)> {
    let storage = &cx.state.storage;
    cx.backups.objections().iter().filter(|(node, _)| {
        storage.nodes.contains_key(*node) || !storage.desired.removed.contains_key(*node)
    })
}
