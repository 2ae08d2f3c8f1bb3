//! Creates and opens the fabric's keys.

use std::time::Duration;

use outrider_process::secret::kek::KeyEncryptionKey;
use outrider_state::Change;

use crate::identity::keys;
use crate::identity::keys::{KeyRing, KeysError};
use crate::leader::Leader;

/// Interval between checks whether storage nodes already know this fabric.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Creates the fabric's keys if this member is the first leader, then opens the keys that the
/// fabric agreed on. A member that cannot open them must not lead.
pub(super) async fn hold_keys(
    leader: &Leader,
    fabric: outrider_proto::ids::FabricId,
    kek: &KeyEncryptionKey,
    look: Duration,
) -> Result<(), KeysError> {
    let replica = leader.member().replica();
    let mut applied = replica.changes();
    let mut raft = leader.member().metrics();
    while leader.keys().is_none() {
        applied.mark_unchanged();
        raft.mark_unchanged();
        if let Some(keys) = replica.read(|state| state.keys.clone()) {
            match KeyRing::open(&keys, fabric, kek) {
                Ok(ring) => leader.set_keys(ring),
                Err(error) => {
                    leader.member().stand_back();
                    return Err(error);
                }
            }
            break;
        }
        if leader.ask(|c, cx| c.may_create_keys(look, cx))
            && leader.member().confirm_leadership().await.is_ok()
        {
            let keys = keys::create(fabric, &kek.activate(None).map_err(KeysError::Kek)?)?;
            if let Err(error) = leader.propose(Change::CreateKeys(Box::new(keys))).await {
                tracing::debug!(%error, "another leader makes the keys");
            }
            continue;
        }
        tokio::select! {
            _ = applied.changed() => {}
            // Storage nodes attach without changing the state, so this loop also polls.
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            // Raft has stopped for good, and the process is ending.
            changed = raft.changed() => if changed.is_err() { break },
        }
    }
    // The task is critical only until the keys are open.
    Ok(())
}
