//! Sends the trees of a recovery point from a backend to the storage nodes. Each record is decrypted and
//! checked against its id before it is sent.
//!
//! Ids are keyed hashes. Under other keys every chunk gets another id, so the pages are built anew from
//! the leaves up. Patches stay patches, and no record is read twice from the source.

use std::collections::{HashMap, HashSet};

use futures::future::try_join_all;
use outrider_process::runtime::blocking;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, DomainId, PgId};
use outrider_proto::manifest::Manifest;
use outrider_proto::page::{ChunkRef, FANOUT, Links, Patch, records_of};
use outrider_proto::record::{Kind, Record};
use outrider_proto::seal::{SealError, Sealer, patch};
use outrider_proto::tree;
use outrider_storage_client::JobStore;

use super::ImportError;
use super::ids::IdMap;
use crate::backend::{ReadBackend, get_one};
use crate::lost::get_chunks;

/// Number of chunks between two barriers.
pub(super) const CHUNKS_PER_BARRIER: usize = 1024;
/// Size of the chunks that are in memory together, bytes.
const BATCH_BYTES: usize = 32 << 20;
/// A record that grows beyond this was compressed with more effort, and is so again.
const MAX_GROWTH_PERCENT: usize = 103;

type BySourceId<T> = HashMap<ChunkId, T>;

/// For pages of the source whose trees were sent into a domain, with patches or without, their ids there. Points of a VM share
/// most of them. This only saves work: a commit asks for every record again.
pub(super) type SentPages = HashMap<(DomainId, bool, ChunkId), ChunkId>;

pub(super) struct TreeSender<'a> {
    pub(super) source: &'a dyn ReadBackend,
    pub(super) store: &'a JobStore,
    /// The keys in the source.
    pub(super) from: &'a Sealer,
    /// The keys in the fabric.
    pub(super) to: &'a Sealer,
    pub(super) pages: &'a mut SentPages,
    pub(super) ids: IdMap<'a>,
    /// Otherwise each chunk that gets other keys is stored whole.
    pub(super) keeps_patches: bool,
    /// Chunks since the last barrier.
    pub(super) unsynced: usize,
    /// The records among them that were read from the source.
    pub(super) pending: HashSet<ChunkId>,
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
        if let Some(sent) = self.pages.get(&(self.to.domain(), self.keeps_patches, id)) {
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
        self.pages.insert((self.to.domain(), self.keeps_patches, id), new);
        Ok(new)
    }

    /// Sends chunks, and replaces them with what they are in the fabric.
    async fn chunks(&mut self, chunks: &mut [ChunkRef], batch: usize) -> Result<(), ImportError> {
        for part in chunks.chunks_mut(batch) {
            match self.send(part, self.keeps_patches || self.keeps_ids()).await {
                // The source or the fabric may have a patched chunk whole.
                Err(error) if error.is_lost() && self.keeps_patches => {
                    for one in part.chunks_mut(1) {
                        match self.send(one, true).await {
                            Err(error) if error.is_lost() => self.send(one, false).await?,
                            sent => sent?,
                        }
                    }
                }
                sent => sent?,
            }
            self.unsynced += part.iter().filter(|chunk| !chunk.id.is_hole()).count();
            if self.unsynced >= CHUNKS_PER_BARRIER {
                self.sync().await?;
            }
        }
        Ok(())
    }

    async fn send(&mut self, chunks: &mut [ChunkRef], as_stored: bool) -> Result<(), ImportError> {
        let wanted = match as_stored {
            true => records_of(chunks).into_iter().map(ChunkRef::from).collect(),
            false => chunks.to_vec(),
        };
        let (mut new, sent) = self.send_whole(wanted).await?;
        if self.keeps_ids() {
            return Ok(());
        }
        let patched = chunks.iter().filter(|_| as_stored);
        let patched = patched.filter_map(|it| Some(self.patched_id(it.id, it.patch?, &new, &sent)));
        let patched: Vec<_> = patched.collect();
        for (old, id) in try_join_all(patched).await? {
            self.ids.insert(old, id);
            new.insert(old, id);
        }
        for chunk in chunks.iter_mut().filter(|chunk| !chunk.id.is_hole()) {
            let patch = chunk.patch.filter(|_| as_stored);
            let patch = patch.map(|it| Patch { base: new[&it.base], blocks: new[&it.blocks] });
            *chunk = ChunkRef { id: new[&chunk.id], patch };
        }
        Ok(())
    }

    /// Stores each chunk as one record. Returns all new ids, and the records of those chunks that
    /// had to be read; both by their ids in the source.
    async fn send_whole(
        &mut self,
        mut chunks: Vec<ChunkRef>,
    ) -> Result<(BySourceId<ChunkId>, BySourceId<Record>), ImportError> {
        let mut seen = HashSet::from([ChunkId::HOLE]);
        chunks.retain(|chunk| seen.insert(chunk.id));
        let known = |id| Some((id, if self.keeps_ids() { id } else { self.ids.get(id)? }));
        let known: Vec<_> = chunks.iter().filter_map(|chunk| known(chunk.id)).collect();
        let asked: Vec<_> = known.iter().map(|(_, id)| *id).collect();
        // Storage admits to a record only when it is durable.
        if asked.iter().any(|id| self.pending.contains(id)) {
            self.sync().await?;
        }
        // What the cache knows was verified when it was sent.
        let absent = lacking(self.store, &asked, self.keeps_ids()).await?;
        let mut new: BySourceId<_> =
            known.into_iter().filter(|it| !absent.contains(&it.1)).collect();
        chunks.retain(|chunk| !new.contains_key(&chunk.id));
        let reads: Vec<_> = chunks.iter().map(|chunk| self.chunk(*chunk)).collect();
        let records = try_join_all(reads).await?;
        for (chunk, record) in chunks.iter().zip(&records) {
            new.insert(chunk.id, record.id());
            self.pending.insert(record.id());
            if !self.keeps_ids() {
                self.ids.insert(chunk.id, record.id());
            }
        }
        offer(self.store, records.clone()).await?;
        Ok((new, chunks.iter().map(|chunk| chunk.id).zip(records).collect()))
    }

    /// The old and the new id of a patched chunk. Its base usually comes from the fabric.
    async fn patched_id(
        &self,
        id: ChunkId,
        patch: Patch,
        new: &BySourceId<ChunkId>,
        sent: &BySourceId<Record>,
    ) -> Result<(ChunkId, ChunkId), ImportError> {
        if let Some(known) = self.ids.get(id) {
            return Ok((id, known));
        }
        let mut records = Vec::new();
        for old in [patch.base, patch.blocks] {
            if let Some(record) = sent.get(&old) {
                records.push(record.clone());
            } else if let Ok(record) = get_one(self.store, new[&old]).await {
                records.push(record);
            } else {
                let record = self.chunk(old.into()).await?;
                self.store.put(record.clone()).await?;
                records.push(record);
            }
        }
        let (from, to) = (self.from.clone(), self.to.clone());
        let hashed = blocking::spawn(move || -> Result<_, SealError> {
            let mut plain = to.open(&records[0])?;
            patch::apply(&to.open(&records[1])?, &mut plain)
                .filter(|()| from.chunk_id(&plain) == id)
                .ok_or(SealError::WrongContent { id })?;
            Ok((id, to.chunk_id(&plain)))
        });
        hashed.await?.map_err(|source| ImportError::Corrupt { id, source })
    }

    /// Reads and checks a chunk, and returns it as one record under the keys of the fabric.
    async fn chunk(&self, chunk: ChunkRef) -> Result<Record, ImportError> {
        let records = get_chunks(self.source, &[chunk]).await.map_err(ImportError::Source)?;
        let (from, to) = (self.from.clone(), self.to.clone());
        let sealed = blocking::spawn(move || -> Result<Record, SealError> {
            let plain = from.open_chunk(chunk, &mut &records[..])?;
            if records.len() == 1 && from.domain() == to.domain() {
                return Ok(records[0].clone());
            }
            let fast = to.seal_base(to.chunk_id(&plain), &plain)?;
            let before: usize = records.iter().map(|record| record.bytes().len()).sum();
            match fast.bytes().len() * 100 > before * MAX_GROWTH_PERCENT {
                true => to.thorough().seal_base(fast.id(), &plain),
                false => Ok(fast),
            }
        });
        sealed.await?.map_err(|source| ImportError::Corrupt { id: chunk.id, source })
    }

    fn keeps_ids(&self) -> bool {
        self.from.domain() == self.to.domain()
    }

    pub(super) async fn sync(&mut self) -> Result<(), ImportError> {
        self.unsynced = 0;
        self.pending.clear();
        sync(self.store).await
    }
}

/// Sends those of the records that storage lacks.
pub(super) async fn offer(store: &JobStore, records: Vec<Record>) -> Result<(), ImportError> {
    let ids: Vec<ChunkId> = records.iter().map(Record::id).collect();
    let lacking = lacking(store, &ids, true).await?;
    for record in records {
        if lacking.contains(&record.id()) {
            store.put(record).await?;
        }
    }
    Ok(())
}

/// Those of the records that have to be sent. With `verify`, the storage nodes read
/// the ones that they have.
pub(super) async fn lacking(
    store: &JobStore,
    ids: &[ChunkId],
    verify: bool,
) -> Result<Vec<ChunkId>, ImportError> {
    let mut answers = store.have(ids).await?.into_iter();
    let (stored, mut lacking): (Vec<ChunkId>, _) =
        ids.iter().partition(|_| answers.next() == Some(Presence::Yes));
    if verify {
        let corrupt = store.unreadable(&stored).await?;
        lacking.extend(stored.iter().filter(|id| corrupt.contains(*id)));
    }
    Ok(lacking)
}

/// Makes durable what was sent. The receipts are dropped, because the commit gets its own.
pub(super) async fn sync(store: &JobStore) -> Result<(), ImportError> {
    store.barrier().await?;
    let pgs = store.claims().into_iter().flat_map(|claim| claim.pg);
    let pgs: Vec<PgId> = pgs.filter_map(|pg| u16::try_from(pg).ok().map(PgId)).collect();
    store.drop_claims(&pgs);
    Ok(())
}
