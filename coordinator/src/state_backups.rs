//! Reads and writes state backups and key records on the storage nodes.
//! `outrider_control::state_backups` decides when, and what follows from their content.

pub(crate) mod admission;
pub(crate) mod nodes;
mod reconcile;
pub(crate) mod seal;
pub(crate) mod writer;

use outrider_control::state_backups::Objection;
use outrider_control::state_backups::holdings::Holdings;
use outrider_proto::state_backup::StateBackupName;
use outrider_state::coordinators::state_backups::BackupPosition;

use crate::leader::Leader;

/// The position of the state in its log.
fn position(leader: &Leader) -> BackupPosition {
    let last = leader.member().metrics().borrow().last_applied;
    BackupPosition {
        generation: leader.member().replica().read(|state| state.generation),
        term: last.map_or(0, |id| id.leader_id.term),
        index: last.map_or(0, |id| id.index),
    }
}

/// The backups that the state is not known to include, oldest first.
fn unknown_backups(leader: &Leader, holdings: &Holdings) -> Vec<StateBackupName> {
    let position = position(leader);
    leader.state_backups(|backups, state| backups.unknown_backups(holdings, state, position))
}

/// Records why a node is not admitted, and returns the objection that now applies.
pub(crate) fn object(leader: &Leader, node: &str, objection: Objection) -> Objection {
    let (objection, needs_round) =
        leader.state_backups(|backups, _| backups.object(node, objection));
    if needs_round {
        leader.signals.state_backup.notify_one();
    }
    objection
}
