//! Records which storage nodes hold data, so that a start without it is noticed.

use outrider_state::storage::disks::{DiskEvent, DiskState};
use outrider_state::{Change, State};

use crate::action::Action;
use crate::sessions::{SessionController, StorageSession};

pub(crate) fn record_use(sessions: &SessionController, state: &State) -> Vec<Action> {
    let change = |session: &StorageSession| {
        let (node, status) = (&session.id.name, session.status.as_ref()?);
        // The session of a process that has lost power outlasts the start of the next one.
        let is_current = state.storage.nodes.get(node)?.incarnation.0 == status.incarnation;
        let is_news = match state.storage.disks.get(node) {
            Some(DiskState::InUse) => false,
            Some(DiskState::Missing) => true,
            Some(DiskState::Blank) | None => status.segments > 0,
        };
        (is_current && is_news)
            .then(|| Change::StorageDisk { node: node.clone(), event: DiskEvent::FoundData })
    };
    sessions.storage_nodes().filter_map(change).map(Action::propose).collect()
}
