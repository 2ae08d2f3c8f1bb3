//! Counts the replicas of a recovery point by asking the storage nodes for each record of its tree.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use outrider_api as api;
use outrider_process::causes::with_causes;
use outrider_proto::error_code;
use outrider_proto::ids::{ChunkId, JobId, LeaseEpoch};
use outrider_proto::record::Record;
use outrider_proto::status::status;
use outrider_proto::tree::{PageError, Substitutes, TreeWalk};
use outrider_storage_client::{
    ClientError, JobAccess, JobStore, JobTicket, Limits, StoreClient, TransportError,
};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::leader::Leader;

/// Maximum number of ids in one request.
const MAX_IDS: usize = 8192;
/// Number of pages that are read at a time.
const MAX_PAGES: usize = 64;
/// How long an operator waits for a node, and for the count. Ids are spread evenly over the nodes, so
/// a part of a large point is a fair sample.
const INTERACTIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long connections may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// Why a tree could not be walked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CountError {
    #[error(transparent)]
    Storage(#[from] ClientError),
    #[error("a page of the recovery point is malformed")]
    Page(#[from] PageError),
}

/// The replicas of a recovery point.
#[derive(Debug, Default)]
pub(crate) struct ReplicaCount {
    /// The number of replicas of the record that has the fewest.
    fewest: Option<u8>,
    /// A record that no reachable node has. The walk ends there.
    pub(crate) missing: Option<ChunkId>,
    records: u64,
    /// Whether the time ran out.
    sampled: bool,
    pub(crate) unreachable: BTreeSet<String>,
}

/// Counts the replicas of a point for an operator who waits for the answer.
pub(crate) async fn now(leader: &Leader, manifest: ChunkId) -> Result<api::ReplicaCount, Status> {
    let count = count_on_layout(leader, manifest, Some(INTERACTIVE_TIMEOUT)).await?;
    Ok(api::ReplicaCount {
        reachable: count.fewest.unwrap_or(0).into(),
        wanted: leader.layout().replicas.into(),
        checked_records: count.records,
        sampled: count.sampled,
        unreachable_nodes: count.unreachable.into_iter().collect(),
    })
}

/// [`count`] on the storage nodes of the leader's layout.
pub(crate) async fn count_on_layout(
    leader: &Leader,
    manifest: ChunkId,
    time_limit: Option<Duration>,
) -> Result<ReplicaCount, Status> {
    let (_layout, seen) = watch::channel(leader.layout());
    let client = StoreClient::over(Arc::clone(&leader.transport), seen, Limits::default());
    let store = client.open_job(JobAccess {
        job: JobId::random(),
        ticket: JobTicket::default(),
        lease_epoch: LeaseEpoch(0),
    });
    let counted = count(&store, manifest, time_limit).await;
    drop(store);
    client.shutdown(CLOSE_TIMEOUT).await;
    counted.map_err(|error| status(&error_code::STORAGE_UNREACHABLE, with_causes(&error)))
}

/// Walks the tree below a manifest; all of it unless there is a `time_limit`. Pages that disks and
/// layers share are checked once.
pub(crate) async fn count(
    store: &JobStore,
    manifest: ChunkId,
    time_limit: Option<Duration>,
) -> Result<ReplicaCount, CountError> {
    let timeout = time_limit.unwrap_or(Limits::default().request);
    let (mut count, mut walk) = (ReplicaCount::default(), TreeWalk::new([manifest]));
    let mut deadline = None;
    while count.missing.is_none()
        && let Some(ids) = walk.next_pages(MAX_PAGES)
    {
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            count.sampled = true;
            break;
        }
        count.add(store, &ids, &[], timeout).await?;
        if count.missing.is_some() {
            break;
        }
        // The wait for unreachable nodes does not count.
        deadline = deadline.or_else(|| time_limit.map(|limit| Instant::now() + limit));
        let records = match store.get(&ids).await {
            Err(ClientError::Missing { id, last, .. }) => {
                count.add_unread(id, last);
                break;
            }
            read => read?,
        };
        let mut chunks = Vec::new();
        for record in &records {
            chunks.extend(walk.visit(record)?);
        }
        for part in chunks.chunks(MAX_IDS) {
            count.add(store, part, &records, timeout).await?;
        }
    }
    Ok(count)
}

impl ReplicaCount {
    /// Records a page that no node has delivered. A node whose read has failed may still hold it.
    fn add_unread(&mut self, id: ChunkId, failure: Option<TransportError>) {
        self.fewest = Some(0);
        self.missing = Some(id);
        if let Some(
            TransportError::Unreachable { node, .. }
            | TransportError::WrongPeer { node, .. }
            | TransportError::Lost { node, .. }
            | TransportError::Refused { node, .. }
            | TransportError::Protocol { node, .. },
        ) = failure
        {
            self.unreachable.insert(node);
        }
    }

    async fn add(
        &mut self,
        store: &JobStore,
        ids: &[ChunkId],
        pages: &[Record],
        timeout: Duration,
    ) -> Result<(), ClientError> {
        let mut copies = store.count_copies(ids, &mut self.unreachable, timeout).await?;
        let substitutes = Substitutes::below(if copies.contains(&0) { pages } else { &[] });
        for (id, count) in ids.iter().zip(&mut copies) {
            if let (0, Some(whole)) = (*count, substitutes.of(id)) {
                let found = store.count_copies(whole, &mut self.unreachable, timeout).await?;
                *count = found.into_iter().min().unwrap_or(0);
            }
            if *count == 0 {
                break;
            }
        }
        self.records += ids.len() as u64;
        self.fewest = self.fewest.into_iter().chain(copies.iter().copied()).min();
        self.missing = self.missing.or(copies.iter().position(|n| *n == 0).map(|at| ids[at]));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_fails_to_deliver_a_page_has_not_answered_that_it_lacks_it() {
        let mut count = ReplicaCount::default();
        count.add_unread(ChunkId([1; 32]), None);
        assert!(count.missing.is_some() && count.unreachable.is_empty());

        let lost = TransportError::Lost { node: "s1".into(), why: "timed out".into() };
        count.add_unread(ChunkId([1; 32]), Some(lost));
        assert!(count.unreachable.contains("s1"));
    }
}
