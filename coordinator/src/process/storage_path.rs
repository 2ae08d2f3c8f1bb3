//! Tests a coordinator's path to the storage nodes, so that one without it does not stay leader.

use std::sync::Arc;
use std::time::Duration;

use outrider_raft::Member;
use outrider_storage_client::transport::ChunkTransport;

use crate::state_backups::nodes::StorageConnections;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a session open, which QUIC ends when its packets are lost. Runs until it is dropped.
pub(super) async fn watch(member: Member, transport: Arc<dyn ChunkTransport>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let nodes = member.replica().read(|it| Vec::from_iter(it.storage.nodes.values().cloned()));
        if nodes.is_empty() || member.views().len() < 2 {
            continue;
        }
        let connections = StorageConnections::connect(&*transport, &nodes).await;
        while connections.sessions().iter().any(|session| !session.is_closed()) {
            member.note_storage_path(true);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        member.note_storage_path(false);
    }
}
