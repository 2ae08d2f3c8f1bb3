//! Reads from the storage nodes which WAL files a run has, and which of them are intact.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use outrider_control::{RunContents, RunQuery};
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, JobId, LeaseEpoch, PointId, WriterId};
use outrider_proto::manifest::{Manifest, StreamManifest};
use outrider_proto::tree::TreeWalk;
use outrider_state::State;
use outrider_storage_client::{ClientError, JobAccess, JobStore, JobTicket, Limits, StoreClient};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::leader::Leader;
use crate::recovery::points::RootKeys;

/// The other steps of the round wait meanwhile.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The future is boxed, because it would be a part of each one that carries out actions.
pub(crate) fn read<'a>(
    leader: &'a Leader,
    query: &'a RunQuery,
) -> Pin<Box<dyn Future<Output = RunContents> + Send + 'a>> {
    Box::pin(async move {
        let (mut found, state) =
            (RunContents::default(), leader.member().replica().read(State::clone));
        let Some(ring) = leader.keys() else { return found };
        let writer = WriterId::of(leader.settings().fabric, "reader");
        let keys = &RootKeys::new(ring, state.keys.clone(), writer);
        let (_layout, seen) = watch::channel(leader.layout());
        let client = StoreClient::over(Arc::clone(&leader.transport), seen, Limits::default());
        let (job, ticket) = (JobId::random(), JobTicket::default());
        let session = client.open_job(JobAccess { job, ticket, lease_epoch: LeaseEpoch(0) });
        let (store, state) = (&session, &state);
        let files = |id: PointId| async move {
            let record = match store.get(&[state.points.get(&id)?.manifest]).await {
                Err(ClientError::Missing { last: None, .. }) => return Some(Vec::new()),
                records => records.ok()?.pop()?,
            };
            let manifest =
                Manifest::open(&keys.sealer(record.header().domain).ok()?, &record).ok()?;
            Some(Vec::<StreamManifest>::from_iter(manifest.stream?.files()))
        };
        let reading = async {
            let mut asked = BTreeSet::new();
            for &(old, new) in &query.superseded {
                for id in [old, new] {
                    if asked.insert(id)
                        && let Some(files) = files(id).await
                        && !files.is_empty()
                    {
                        found.files.insert(id, files);
                    }
                }
            }
            for &(id, _) in &query.damaged {
                if let Some(files) = files(id).await
                    && let Some(intact) = intact(store, files).await
                {
                    found.intact.insert(id, intact);
                }
            }
        };
        // The rest is read in a later round.
        let _ = timeout(READ_TIMEOUT, reading).await;
        drop(session);
        client.shutdown(CLOSE_TIMEOUT).await;
        found
    })
}

/// `None` unless storage shows where the damage is.
async fn intact(store: &JobStore, files: Vec<StreamManifest>) -> Option<Vec<u8>> {
    let mut intact = Vec::new();
    for (index, file) in (0..=u8::MAX).zip(&files) {
        intact.extend(is_complete(store, file.tree.root).await?.then_some(index));
    }
    (intact.len() < files.len().max(1)).then_some(intact)
}

async fn is_complete(store: &JobStore, root: ChunkId) -> Option<bool> {
    let mut walk = TreeWalk::new([root]);
    while let Some(ids) = walk.next_pages(1) {
        let page = match store.get(&ids).await {
            Err(ClientError::Missing { last: None, .. }) => return Some(false),
            pages => pages.ok()?.pop()?,
        };
        let answers = store.have(&walk.visit(&page).ok()?).await.ok()?;
        if answers.iter().any(|it| *it != Presence::Yes) {
            return answers.contains(&Presence::No).then_some(false);
        }
    }
    Some(true)
}
