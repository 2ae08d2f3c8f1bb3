//! Gathers the facts that [`outrider_control::layout::guard`] needs to judge a layout command.

use std::collections::BTreeSet;
use std::time::Duration;

use outrider_control::admission::contesting_objection;
use outrider_control::layout::guard::{
    StorageStatuses, UnsafeLayoutChange, approval, check_copies, check_locks, shortfall,
};
use outrider_proto::error_code;
use outrider_proto::layout::StorageNode;
use outrider_proto::status::status;
use outrider_state::Refusal;
use outrider_state::storage::StorageState;
use outrider_state::storage::desired_layout::LayoutChange;
use tonic::Status;

use crate::api::operator::OperatorService;
use crate::api::refused;
use crate::state_backups::nodes::StorageConnections;

/// How long a removal waits for audits that are under way.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl OperatorService {
    /// Refuses a change that would give up replicas without confirmation, or replicas of locked
    /// points.
    pub(crate) async fn check_layout_change(&self, change: &LayoutChange) -> Result<(), Status> {
        let gives_up_copies = self.read(|state| approval(&state.storage, change).is_some());
        if gives_up_copies {
            self.leader.wait_for_locks().await;
        }
        let (storage, locked) =
            self.read(|state| (state.storage.clone(), state.retention.locks.len()));
        let possible = storage.clone().desire(change.clone());
        let refuse = |why: UnsafeLayoutChange| status(&error_code::LAYOUT_REFUSED, why.to_string());
        // First, because the advice of the other refusals does not work while there are locks.
        if locked > 0 && gives_up_copies {
            let alive = self.alive(&storage).await;
            let statuses = self.leader.storage_statuses();
            check_locks(&storage, &statuses, change, locked, &alive).map_err(refuse)?;
        }
        possible.map_err(|why| refused(&Refusal::Layout(why)))?;
        let LayoutChange::Remove { node, force, lose_data: false } = change else { return Ok(()) };
        let deadline = tokio::time::Instant::now() + AUDIT_TIMEOUT;
        loop {
            if let Some(objection) = self.leader.ask(|_, cx| contesting_objection(cx)) {
                return Err(refuse(UnsafeLayoutChange::Contested {
                    node: node.clone(),
                    objection,
                }));
            }
            let storage = self.read(|state| state.storage.clone());
            let statuses = self.current_statuses(&storage, node).await;
            let checked = check_copies(&storage, &statuses, node, *force);
            let may_change = matches!(checked, Err(UnsafeLayoutChange::Unreported { .. }))
                || !storage.layout.moves.is_empty()
                || shortfall(&storage, &statuses).unconfirmed > 0;
            if checked.is_ok() || !may_change || tokio::time::Instant::now() >= deadline {
                return checked.map_err(refuse);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The statuses of the nodes that answer now. The session of a node that has failed, or restarted
    /// with an empty disk, lasts until a timeout, and with it the audit of its former disk.
    ///
    /// If `removed` is new, any sign that it runs gives it an entry.
    async fn current_statuses(&self, storage: &StorageState, removed: &str) -> StorageStatuses {
        let mut statuses = self.leader.storage_statuses();
        let (is_new, is_attached) =
            (storage.waits_for_layout(removed), statuses.contains_key(removed));
        let is_called = |node: &&StorageNode| {
            statuses.contains_key(&node.name) || is_new && node.name == removed
        };
        let called: Vec<_> = storage.nodes.values().filter(is_called).cloned().collect();
        let nodes = StorageConnections::connect(&*self.leader.transport, &called).await;
        let answers = |node: &StorageNode| {
            let mut opened = nodes.sessions().iter().map(|session| session.opened());
            opened.any(|found| found.node == node.name && found.incarnation == node.incarnation)
        };
        statuses.retain(|name, _| storage.nodes.get(name).is_some_and(answers));
        if is_new && (is_attached || nodes.names().contains(removed)) {
            statuses.entry(removed.to_owned()).or_default();
        }
        nodes.close();
        statuses
    }

    /// The storage nodes that run. One that is not attached may only have missed a change of leader,
    /// so it is called at its own address.
    async fn alive(&self, storage: &StorageState) -> BTreeSet<String> {
        let attached = self.leader.storage_statuses();
        let detached = storage.nodes.values().filter(|node| !attached.contains_key(&node.name));
        let detached: Vec<_> = detached.cloned().collect();
        let nodes = StorageConnections::connect(&*self.leader.transport, &detached).await;
        let mut alive = nodes.names();
        nodes.close();
        alive.extend(self.leader.storage_statuses().into_keys());
        alive
    }
}
