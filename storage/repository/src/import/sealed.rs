//! Takes a recovery point back into the fabric whose keys it has, without opening a record. The
//! coordinators seal its new manifest and root record.

use std::collections::HashSet;

use futures::{StreamExt, TryStreamExt, stream};
use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;
use outrider_proto::model::parse;
use outrider_proto::record::Record;
use outrider_proto::{rpc, tree};
use outrider_storage_client::JobStore;

use super::sender::{CHUNKS_PER_BARRIER, offer, sync};
use super::{ImportError, confirm};
use crate::backend::ReadBackend;

/// Number of chunks in one request to the source, and of such requests at a time.
const FETCH_BATCH: usize = 16;
const PARALLEL_FETCHES: usize = 4;

/// Sends what the storage nodes lack below `manifest`. Returns the commit, unless the point is listed
/// already. `store` has the job and the ticket of `access`.
///
/// # Errors
/// [`ImportError`].
pub async fn import_sealed(
    source: &dyn ReadBackend,
    manifest: Record,
    store: &JobStore,
    access: rpc::RetrievalAccess,
) -> Result<Option<rpc::CommitImportRequest>, ImportError> {
    let mut sender = SealedSender { source, store, seen: HashSet::new(), unsynced: 0 };
    let sent = sender.below(&manifest).await;
    // Also after a failure, so that the next attempt finds what this one has sent.
    sent.and(sync(store).await)?;
    if access.root.is_empty() {
        offer(store, vec![manifest]).await?;
        return sync(store).await.map(|()| None);
    }
    let record = |bytes: Vec<u8>| Record::decode(bytes.into());
    let (manifest, root) = (record(access.manifest)?, record(access.root)?);
    offer(store, vec![manifest.clone()]).await?;
    sync(store).await?;
    let point = parse("RetrievalAccess", "point_id", &access.point_id)?;
    confirm(store, point, &manifest, root).await.map(Some)
}

struct SealedSender<'a> {
    source: &'a dyn ReadBackend,
    store: &'a JobStore,
    /// The pages that were sent with all below them.
    seen: HashSet<ChunkId>,
    /// Chunks since the last barrier.
    unsynced: usize,
}

impl SealedSender<'_> {
    /// A page is sent after its children, because backups take a stored page for a stored subtree.
    async fn below(&mut self, parent: &Record) -> Result<(), ImportError> {
        let (mut chunks, mut pages) = (Vec::new(), Vec::new());
        for link in tree::children(parent)? {
            if link.level == 0 {
                chunks.push(link.id);
            } else if self.seen.insert(link.id) {
                pages.push(link.id);
            }
        }
        self.chunks(chunks).await?;
        if !pages.is_empty() {
            for page in self.source.get(&pages).await.map_err(ImportError::Source)? {
                Box::pin(self.below(&page)).await?;
                offer(self.store, vec![page]).await?;
            }
        }
        Ok(())
    }

    async fn chunks(&mut self, ids: Vec<ChunkId>) -> Result<(), ImportError> {
        let (source, answers) = (self.source, self.store.have(&ids).await?);
        self.unsynced += ids.len();
        let lacking = ids.into_iter().zip(answers).filter(|(_, answer)| *answer != Presence::Yes);
        let lacking: Vec<ChunkId> = lacking.map(|(id, _)| id).collect();
        let fetches: Vec<_> = lacking.chunks(FETCH_BATCH).map(|batch| source.get(batch)).collect();
        let mut fetched = stream::iter(fetches).buffer_unordered(PARALLEL_FETCHES);
        while let Some(records) = fetched.try_next().await.map_err(ImportError::Source)? {
            for record in records {
                self.store.put(record).await?;
            }
        }
        if self.unsynced >= CHUNKS_PER_BARRIER {
            sync(self.store).await?;
            self.unsynced = 0;
        }
        Ok(())
    }
}
