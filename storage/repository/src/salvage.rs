//! Makes a damaged recovery point readable, with holes where its data is lost.
//!
//! It reads the whole point, and builds new pages in memory above each lost record. So the ranges
//! are known before anything is written, and no reader has a mode in which it invents data.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::try_join_all;
use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::Manifest;
use outrider_proto::page::{ChunkRef, FANOUT, Links};
use outrider_proto::record::Record;
use outrider_proto::seal::Sealer;
use outrider_proto::tree::{PageError, open_page};
use serde::Serialize;

use crate::{BackendError, PointError, ReadBackend, get_chunks, get_one};

/// Size of the chunks that are read together, bytes.
const BATCH_BYTES: u64 = 16 << 20;

/// Bytes that read as zeros, because they are lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LostRange {
    /// The name of the disk's file or of the configuration file.
    pub file: String,
    /// The slot of the disk; empty for a configuration file.
    pub slot: String,
    /// Whether this is the state at a checkpoint, and not at the point itself.
    pub of_checkpoint: bool,
    /// On the disk as the guest sees it.
    pub offset_bytes: u64,
    /// Its length.
    pub length_bytes: u64,
}

impl fmt::Display for LostRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, slot, offset_bytes, length_bytes, .. } = self;
        write!(f, "{length_bytes} bytes at offset {offset_bytes} of {file:?}")?;
        if !slot.is_empty() {
            write!(f, " (disk {slot:?})")?;
        }
        f.write_str(if self.of_checkpoint { " at a checkpoint" } else { "" })
    }
}

/// A backend with the additional pages of a salvaged point.
pub struct Salvage {
    backend: Arc<dyn ReadBackend>,
    sealer: Sealer,
    chunk_size: u64,
    pages: HashMap<ChunkId, Record>,
    /// In the order of the files and offsets. Neighbours are merged.
    pub lost: Vec<LostRange>,
}

impl Salvage {
    /// Changes `manifest`, so that its disks and configuration files can be read from the result.
    /// A stream stays as it is: the lengths of its chunks are lost with them.
    ///
    /// # Errors
    /// [`PointError`]. A record that a stopped storage node may have is not lost, but an error.
    pub async fn of(
        backend: Arc<dyn ReadBackend>,
        sealer: Sealer,
        manifest: &mut Manifest,
        with_checkpoints: bool,
    ) -> Result<Self, PointError> {
        let chunk_size = manifest.chunk_size.into();
        let mut own = Self { backend, sealer, chunk_size, pages: HashMap::new(), lost: Vec::new() };
        let whole = |file: &str, slot: &str, of_checkpoint, length_bytes| LostRange {
            file: file.to_owned(),
            slot: slot.to_owned(),
            of_checkpoint,
            offset_bytes: 0,
            length_bytes,
        };
        let former = manifest.tree.former.iter_mut().map(|it| (&mut it.disk, true));
        for (disk, is_former) in
            manifest.disks.iter_mut().map(|it| (it, false)).chain(former).collect::<Vec<_>>()
        {
            for (age, layer) in disk.layers.iter_mut().rev().enumerate() {
                let file = whole(&disk.file_name, &disk.slot, is_former || age > 0, disk.size);
                if with_checkpoints || !file.of_checkpoint {
                    layer.root = own.page(&file, layer.root, layer.root_level, 0).await?;
                }
            }
        }
        for config in &mut manifest.config {
            let file = whole(&config.name, "", false, config.size);
            if let Some(tree) = config.tree(manifest.chunk_size) {
                config.chunks = vec![own.page(&file, tree.root, tree.root_level, 0).await?];
                continue;
            }

            let mut chunks: Vec<ChunkRef> = config.chunks.iter().map(|id| (*id).into()).collect();
            own.chunks(&file, &mut chunks, 0).await?;
            config.chunks = chunks.iter().map(|chunk| chunk.id).collect();
        }
        Ok(own)
    }

    /// Makes a further record readable, such as the changed manifest, and returns its id.
    pub fn add(&mut self, record: Record) -> ChunkId {
        let id = record.id();
        self.pages.insert(id, record);
        id
    }

    /// Returns the page to read in its place. `first` is the number of its first chunk.
    async fn page(
        &mut self,
        file: &LostRange,
        id: ChunkId,
        level: u8,
        first: u64,
    ) -> Result<ChunkId, PointError> {
        if id.is_hole() {
            return Ok(id);
        }
        let span = (FANOUT as u64).saturating_pow(level.into());
        let stored = match get_one(&*self.backend, id).await {
            Err(error) if error.is_lost() => {
                self.note(file, first, span);
                return Ok(ChunkId::HOLE);
            }
            record => open_page(&self.sealer, &record?, id, level)?,
        };
        let mut slots = stored.clone();
        if level == 1 {
            self.chunks(file, &mut slots, first).await?;
        } else {
            for (at, slot) in (0..).zip(&mut slots) {
                let first = first + at * (span / FANOUT as u64);
                slot.id = Box::pin(self.page(file, slot.id, level - 1, first)).await?;
            }
        }
        let links = match level {
            _ if slots == stored => return Ok(id),
            1 => Links::Leaf(slots),
            _ => Links::Page { level, children: slots.iter().map(|slot| slot.id).collect() },
        };
        Ok(self.add(self.sealer.seal_links(&links).map_err(PageError::Seal)?))
    }

    async fn chunks(
        &mut self,
        file: &LostRange,
        chunks: &mut [ChunkRef],
        mut number: u64,
    ) -> Result<(), BackendError> {
        for batch in chunks.chunks_mut((BATCH_BYTES / self.chunk_size).max(1) as usize) {
            let mut lost = vec![false; batch.len()];
            if self.is_lost(batch).await? {
                let reads: Vec<_> = batch.chunks(1).map(|one| self.is_lost(one)).collect();
                lost = try_join_all(reads).await?;
            }
            for (chunk, is_lost) in batch.iter_mut().zip(lost) {
                if is_lost {
                    *chunk = ChunkRef::HOLE;
                    self.note(file, number, 1);
                }
                number += 1;
            }
        }
        Ok(())
    }

    async fn is_lost(&self, chunks: &[ChunkRef]) -> Result<bool, BackendError> {
        match get_chunks(&*self.backend, chunks).await {
            Err(error) if error.is_lost() => Ok(true),
            read => read.map(|_| false),
        }
    }

    fn note(&mut self, file: &LostRange, first: u64, count: u64) {
        let [start, end] = [first, first.saturating_add(count)]
            .map(|chunk| chunk.saturating_mul(self.chunk_size).min(file.length_bytes));
        let range = |start, end: u64| LostRange {
            offset_bytes: start,
            length_bytes: end.saturating_sub(start),
            ..file.clone()
        };
        let before = self.lost.pop_if(|last| *last == range(last.offset_bytes, start));
        self.lost.push(range(before.map_or(start, |it| it.offset_bytes), end));
    }
}

#[async_trait]
impl ReadBackend for Salvage {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        let answers = self.backend.have(ids).await?.into_iter().zip(ids);
        Ok(answers
            .map(|(stored, id)| self.pages.get(id).map_or(stored, |_| Presence::Yes))
            .collect())
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        let stored: Vec<_> =
            ids.iter().filter(|id| !self.pages.contains_key(id)).copied().collect();
        let mut stored = self.backend.get(&stored).await?.into_iter();
        Ok(ids
            .iter()
            .filter_map(|id| self.pages.get(id).cloned().or_else(|| stored.next()))
            .collect())
    }

    async fn read_ahead(&self, ids: &[ChunkId]) {
        self.backend.read_ahead(ids).await;
    }
}
