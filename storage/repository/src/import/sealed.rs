//! Takes a recovery point back into the fabric whose keys it has, without opening a record. The
//! coordinators seal its new manifest and root record.

use std::collections::HashMap;

use futures::{StreamExt, stream};
use outrider_proto::ids::ChunkId;
use outrider_proto::model::parse;
use outrider_proto::record::Record;
use outrider_proto::{rpc, tree};
use outrider_storage_client::JobStore;

use super::sender::{CHUNKS_PER_BARRIER, lacking, offer, sync};
use super::{ImportError, confirm};
use crate::backend::{BackendError, ReadBackend, get_one};
use crate::lost::get_below;

/// Number of chunks in one request to the source, and of such requests at a time.
const FETCH_BATCH: usize = 16;
const PARALLEL_FETCHES: usize = 4;

/// Sends what the storage nodes lack below `manifest`. Returns the commit, unless the point is listed
/// already. `store` has the job and the ticket of `access`.
///
/// # Errors
/// [`ImportError`]. If the source lacks a record, all others are sent first.
pub async fn import_sealed(
    source: &dyn ReadBackend,
    manifest: Record,
    store: &JobStore,
    access: rpc::RetrievalAccess,
) -> Result<Option<rpc::CommitImportRequest>, ImportError> {
    let mut sender = SealedSender {
        source,
        store,
        seen: HashMap::new(),
        unsynced: 0,
        failure: None,
        verifies: !access.root.is_empty(),
    };
    let sent = sender.below(&manifest).await;
    // Also after a failure, so that the next attempt finds what this one has sent.
    sent.and(sync(store).await)?;
    sender.failure.map_or(Ok(()), |error| Err(ImportError::Source(error)))?;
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
    /// The pages that were visited, and whether all below them is stored.
    seen: HashMap<ChunkId, bool>,
    /// Chunks since the last barrier.
    unsynced: usize,
    /// A repair is repeated, so it leaves the reading of stored records to the scrub.
    verifies: bool,
    /// Why a record was left out. Another source may have it.
    failure: Option<BackendError>,
}

impl SealedSender<'_> {
    /// Returns whether all is stored. Only then a page is sent, because backups take a stored page
    /// for a stored subtree.
    async fn below(&mut self, parent: &Record) -> Result<bool, ImportError> {
        let (mut chunks, mut pages, mut is_complete) = (Vec::new(), Vec::new(), true);
        for link in tree::children(parent)? {
            match self.seen.get(&link.id) {
                _ if link.level == 0 => chunks.push(link.id),
                Some(is_stored) => is_complete &= is_stored,
                None if pages.contains(&link.id) => {}
                None => pages.push(link.id),
            }
        }
        is_complete &= self.chunks(parent, chunks).await?;
        let mut fetched = self.source.get(&pages).await.unwrap_or_default().into_iter();
        for id in pages {
            let page = match fetched.next() {
                Some(page) => Ok(page),
                None => get_one(self.source, id).await,
            };
            let mut is_stored = false;
            if let Some(page) = self.available(page)?
                && Box::pin(self.below(&page)).await?
            {
                offer(self.store, vec![page]).await?;
                is_stored = true;
            }
            self.seen.insert(id, is_stored);
            is_complete &= is_stored;
        }
        Ok(is_complete)
    }

    async fn chunks(&mut self, page: &Record, ids: Vec<ChunkId>) -> Result<bool, ImportError> {
        let (source, lacking) = (self.source, lacking(self.store, &ids, self.verifies).await?);
        self.unsynced += ids.len();
        let fetches: Vec<_> = lacking.chunks(FETCH_BATCH).map(|batch| source.get(batch)).collect();
        let (mut fetched, mut failed) =
            (stream::iter(fetches).buffered(PARALLEL_FETCHES), Vec::new());
        for batch in lacking.chunks(FETCH_BATCH) {
            match fetched.next().await {
                Some(Ok(records)) => self.put(records).await?,
                Some(Err(error @ BackendError::Unavailable { .. })) => {
                    return Err(ImportError::Source(error));
                }
                _ => failed.extend_from_slice(batch),
            }
        }
        let mut is_complete = true;
        for id in failed {
            match self.available(get_below(source, page, &[id]).await)? {
                Some(records) => self.put(records).await?,
                None => is_complete = false,
            }
        }
        if self.unsynced >= CHUNKS_PER_BARRIER {
            sync(self.store).await?;
            self.unsynced = 0;
        }
        Ok(is_complete)
    }

    async fn put(&self, records: Vec<Record>) -> Result<(), ImportError> {
        for record in records {
            self.store.put(record).await?;
        }
        Ok(())
    }

    fn available<T>(&mut self, read: Result<T, BackendError>) -> Result<Option<T>, ImportError> {
        match read {
            Ok(found) => return Ok(Some(found)),
            Err(error @ BackendError::Unavailable { .. }) => {
                return Err(ImportError::Source(error));
            }
            // A refusal tells the operator more than a loss.
            Err(error) => {
                self.failure = self.failure.take().filter(|it| !it.is_lost()).or(Some(error));
            }
        }
        Ok(None)
    }
}
