//! Reads a storage node before it gets a session: see `outrider_control::admission`.

use outrider_control::admission::has_begun;
use outrider_control::state_backups::Objection;
use outrider_process::causes::with_causes;
use outrider_proto::layout::StorageNode;

use super::nodes::StorageConnections;
use super::seal::StateBackupSealer;
use super::{object, unknown_backups};
use crate::leader::Leader;

/// Decides whether a registered storage node gets a session. If not, it attaches again.
///
/// # Errors
/// Why it gets none.
pub(crate) async fn admit(
    leader: &Leader,
    sealer: &StateBackupSealer,
    node: &StorageNode,
    holds_data: bool,
) -> Result<(), Objection> {
    let objection = if !holds_data {
        None
    } else if leader.member().replica().read(has_begun) {
        inspect(leader, sealer, node).await
    } else {
        Some(Objection::Foreign)
    };
    if let Some(objection) = objection {
        return Err(object(leader, &node.name, objection));
    }
    leader.state_backups(|backups, _| backups.withdraw_objection(&node.name));
    Ok(())
}

async fn inspect(
    leader: &Leader,
    sealer: &StateBackupSealer,
    node: &StorageNode,
) -> Option<Objection> {
    let mut nodes =
        StorageConnections::connect(&*leader.transport, std::slice::from_ref(node)).await;
    let holdings = nodes.holdings(sealer).await;
    nodes.close();
    if let Some(error) = nodes.failures.last() {
        return Some(Objection::Unreachable(with_causes(error)));
    }
    if let Some((_, why)) = holdings.sealed_otherwise().next() {
        return Some(Objection::Sealed(why.clone()));
    }
    let is_current = unknown_backups(leader, &holdings).is_empty()
        && leader.member().replica().read(|state| holdings.unknown_keys(state).is_empty());
    (!is_current).then_some(Objection::Ahead)
}
