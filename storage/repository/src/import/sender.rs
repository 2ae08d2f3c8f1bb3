//! Sends the trees of a recovery point from a backend to the storage nodes. Each record is decrypted and
//! checked against its id before it is sent.
//!
//! Ids are keyed hashes. Under other keys every chunk gets another id, so the pages are built anew from
//! the leaves up.

use std::collections::HashMap;

use futures::future::try_join_all;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, DomainId, PgId};
use outrider_proto::manifest::Manifest;
use outrider_proto::page::{ChunkRef, FANOUT, Links, records_of};
use outrider_proto::record::{Kind, Record};
use outrider_proto::seal::{SealError, Sealer};
use outrider_proto::tree;
use outrider_storage_client::JobStore;

use super::ImportError;
use crate::backend::{ReadBackend, get_one};

/// Number of chunks between two barriers.
pub(super) const CHUNKS_PER_BARRIER: usize = 1024;
/// Size of the chunks that are in memory together, bytes.
const BATCH_BYTES: usize = 32 << 20;

/// For pages of the source whose trees were sent into a domain, their ids there. Points of a VM share
/// most of them. This only saves work: a commit asks for every record again.
pub(super) type SentPages = HashMap<(DomainId, ChunkId), ChunkId>;

pub(super) struct TreeSender<'a> {
    pub(super) source: &'a dyn ReadBackend,
    pub(super) store: &'a JobStore,
    /// The keys in the source.
    pub(super) from: &'a Sealer,
    /// The keys in the fabric.
    pub(super) to: &'a Sealer,
    pub(super) pages: &'a mut SentPages,
    /// Chunks since the last barrier.
    pub(super) unsynced: usize,
}

impl TreeSender<'_> {
    /// Sends everything below a manifest, and replaces its links with the ids in the fabric.
    pub(super) async fn trees(&mut self, manifest: &mut Manifest) -> Result<(), ImportError> {
        let batch = (BATCH_BYTES / manifest.chunk_size as usize).min(FANOUT);
        let mut ids = Vec::new();
        for (level, id) in manifest.links_mut() {
            match level {
                0 => ids.push(id),
                _ => *id = self.page(*id, level, batch).await?,
            }
        }
        let mut chunks: Vec<_> = ids.iter().map(|id| ChunkRef::from(**id)).collect();
        self.chunks(&mut chunks, batch).await?;
        ids.into_iter().zip(chunks).for_each(|(old, new)| *old = new.id);
        Ok(())
    }

    async fn page(&mut self, id: ChunkId, level: u8, batch: usize) -> Result<ChunkId, ImportError> {
        if id.is_hole() {
            return Ok(id);
        }
        if let Some(sent) = self.pages.get(&(self.to.domain(), id)) {
            return Ok(*sent);
        }
        let record = get_one(self.source, id).await.map_err(ImportError::Source)?;
        let plain =
            self.from.open(&record).map_err(|source| ImportError::Corrupt { id, source })?;
        let mut slots = tree::page_slots(&record, level)?;
        let clear = if level == 1 {
            self.chunks(&mut slots, batch).await?;
            Links::Leaf(slots).encode()
        } else {
            let mut children = Vec::with_capacity(slots.len());
            for slot in slots {
                children.push(Box::pin(self.page(slot.id, level - 1, batch)).await?);
            }
            Links::Page { level, children }.encode()
        };
        let new = self.to.id_of(Kind::Page, &clear, &plain);
        offer(self.store, vec![self.to.seal(Kind::Page, new, &clear, &plain)?]).await?;
        self.pages.insert((self.to.domain(), id), new);
        Ok(new)
    }

    /// Sends chunks, and replaces them with what they are in the fabric. Under other keys they are whole.
    async fn chunks(&mut self, chunks: &mut [ChunkRef], batch: usize) -> Result<(), ImportError> {
        let mut chunks: Vec<_> = chunks.iter_mut().filter(|chunk| !chunk.id.is_hole()).collect();
        for part in chunks.chunks_mut(batch) {
            if self.from.domain() == self.to.domain() {
                // The ids stay, so what storage has is not even read.
                let ids: Vec<ChunkId> = part.iter().flat_map(|chunk| chunk.records()).collect();
                let answers = self.store.have(&ids).await?;
                let lacking =
                    ids.iter().zip(answers).filter(|(_, answer)| *answer != Presence::Yes);
                for record in try_join_all(lacking.map(|(id, _)| self.chunk((*id).into()))).await? {
                    self.store.put(record).await?;
                }
            } else {
                let records = try_join_all(part.iter().map(|chunk| self.chunk(**chunk))).await?;
                part.iter_mut().zip(&records).for_each(|(old, new)| **old = new.id().into());
                offer(self.store, records).await?;
            }
            self.unsynced += part.len();
            if self.unsynced >= CHUNKS_PER_BARRIER {
                self.sync().await?;
            }
        }
        Ok(())
    }

    /// Reads and checks a chunk, and returns it as one record under the keys of the fabric.
    async fn chunk(&self, chunk: ChunkRef) -> Result<Record, ImportError> {
        let records = self.source.get(&records_of(&[chunk])).await.map_err(ImportError::Source)?;
        let (from, to) = (self.from.clone(), self.to.clone());
        let sealed = tokio::task::spawn_blocking(move || -> Result<Record, SealError> {
            let plain = from.open_chunk(chunk, &mut &records[..])?;
            match &records[..] {
                [whole] if from.domain() == to.domain() => Ok(whole.clone()),
                _ => to.seal_base(to.chunk_id(&plain), &plain),
            }
        });
        sealed.await?.map_err(|source| ImportError::Corrupt { id: chunk.id, source })
    }

    pub(super) async fn sync(&mut self) -> Result<(), ImportError> {
        self.unsynced = 0;
        sync(self.store).await
    }
}

/// Sends those of the records that storage lacks.
pub(super) async fn offer(store: &JobStore, records: Vec<Record>) -> Result<(), ImportError> {
    let ids: Vec<ChunkId> = records.iter().map(Record::id).collect();
    let answers = store.have(&ids).await?;
    for (record, answer) in records.into_iter().zip(answers) {
        if answer != Presence::Yes {
            store.put(record).await?;
        }
    }
    Ok(())
}

/// Makes durable what was sent. The receipts are dropped, because the commit gets its own.
pub(super) async fn sync(store: &JobStore) -> Result<(), ImportError> {
    store.barrier().await?;
    let pgs = store.claims().into_iter().flat_map(|claim| claim.pg);
    let pgs: Vec<PgId> = pgs.filter_map(|pg| u16::try_from(pg).ok().map(PgId)).collect();
    store.drop_claims(&pgs);
    Ok(())
}
