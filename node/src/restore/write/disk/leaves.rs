//! Cuts the tree of a disk into the parts that are fetched and written.

use std::sync::Arc;

use outrider_disk::{DiskError, RangeSet, ReadDisk};
use outrider_proto::ids::ChunkId;
use outrider_proto::page::ChunkRef;
use outrider_proto::seal::{Sealer, is_zero};
use outrider_proto::tree::open_page;

use super::Pause;
use crate::pipeline::{DiskPlan, PipelineError, TreeReader};
use crate::restore::RestoreReader;
use crate::restore::write::old_disk::ChunkRequest;

/// Leaf pages that are fetched with one request.
const LEAVES_PER_WINDOW: usize = 8;
/// The same for a count of the data. Under a bandwidth limit each request waits for its turn among those
/// for chunks, so a count needs few requests to end long before the restore.
const LEAVES_PER_COUNT: usize = 128;
/// Maximum size of a part that has several chunks, bytes.
const MAX_PART_BYTES: usize = 4 << 20;
/// Maximum number of chunks in a part.
const MAX_PART_CHUNKS: usize = 32;

/// What is fetched with one request, and written in one go.
#[derive(Default)]
pub(super) struct DiskPart {
    /// In ascending order.
    pub(super) chunks: Vec<ChunkRequest>,
    /// Offsets and lengths of holes where the parent has data.
    pub(super) zeros: Vec<(u64, u64)>,
    /// Bytes of data that count as done with this part. They include those that an existing disk has.
    pub(super) progress: u64,
    /// With this part, all leaf pages below this number are written.
    pub(super) leaves_done: u64,
}

/// A disk whose tree is unknown, and follows from its content.
#[derive(Clone)]
pub(crate) struct ExistingDisk {
    /// `None` once it was compared: `allocated` then holds the chunks that differ.
    disk: Option<Arc<dyn ReadDisk>>,
    allocated: Arc<RangeSet>,
}

impl ExistingDisk {
    /// Blocks.
    pub(crate) fn new(disk: Arc<dyn ReadDisk>) -> Result<Self, DiskError> {
        Ok(Self { allocated: disk.allocated()?.into(), disk: Some(disk) })
    }

    pub(crate) fn allocated_beyond(&self, size: u64) -> RangeSet {
        self.allocated.subtract(&RangeSet::single(0, size))
    }

    /// Whether the disk has exactly the content of a tree.
    pub(crate) async fn equals(
        self,
        reader: &RestoreReader,
        size: u64,
        chunk_size: u32,
        root: ChunkId,
    ) -> Result<bool, PipelineError> {
        Ok(self.compared(reader, size, chunk_size, root).await?.allocated.is_empty())
    }

    /// Finds all that differs from a tree and closes the disk, so that it can be written in place.
    pub(crate) async fn compared(
        self,
        reader: &RestoreReader,
        size: u64,
        chunk_size: u32,
        root: ChunkId,
    ) -> Result<Self, PipelineError> {
        let mut leaves = LeafCursor::new(reader, size, chunk_size, root, None).over(Some(self));
        let mut differing = RangeSet::new();
        while let parts @ [_, ..] = &leaves.next_window(reader, 0).await?[..] {
            for part in parts {
                let data = part.chunks.iter().map(|chunk| (chunk.offset, chunk.len as u64));
                data.chain(part.zeros.clone())
                    .for_each(|(start, len)| differing.insert(start, len));
            }
        }
        Ok(Self { disk: None, allocated: differing.into() })
    }

    /// Blocks.
    fn chunk_id(
        &self,
        sealer: &Sealer,
        (offset, len): (u64, usize),
        wanted: ChunkId,
    ) -> Result<ChunkId, DiskError> {
        let disk = match (&self.disk, self.allocated.overlaps(offset, len as u64)) {
            (None, true) => return Ok(ChunkId(wanted.0.map(|byte| !byte))),
            (None, false) => return Ok(wanted),
            (Some(_), false) => return Ok(ChunkId::HOLE),
            (Some(disk), true) => disk,
        };
        let mut bytes = vec![0; len];
        disk.read_at(offset, &mut bytes)?;
        Ok(if is_zero(&bytes) { ChunkId::HOLE } else { sealer.chunk_id(&bytes) })
    }
}

/// The leaf pages of a disk that have to be read.
pub(super) struct LeafCursor {
    plan: DiskPlan,
    tree: TreeReader,
    below: TreeReader,
    existing: Option<ExistingDisk>,
    pause: Arc<Pause>,
    next: u64,
    /// The first leaf page that is left out.
    end: u64,
    leaves_per_window: usize,
}

impl LeafCursor {
    pub(super) fn new(
        reader: &RestoreReader,
        size: u64,
        chunk_size: u32,
        root: ChunkId,
        below: Option<ChunkId>,
    ) -> Self {
        // The plan of a full read over the whole disk lists every leaf once; only ranges with chunks
        // are fetched.
        let plan = DiskPlan::full(size, chunk_size, &RangeSet::new());
        let tree = |root| {
            TreeReader::new(reader.store.clone(), reader.sealer.clone(), root, plan.root_level())
        };

        // Without a parent, every chunk that is not a hole differs.
        let below = tree(below.unwrap_or(ChunkId::HOLE));
        let tree = tree(root);
        let end = plan.leaf_count();
        Self {
            plan,
            tree,
            below,
            existing: None,
            pause: Arc::default(),
            next: 0,
            end,
            leaves_per_window: LEAVES_PER_WINDOW,
        }
    }

    /// For a caller that fetches no chunks.
    pub(super) fn counting(self) -> Self {
        Self { leaves_per_window: LEAVES_PER_COUNT, ..self }
    }

    /// Covers only the leaf pages below this number.
    pub(super) fn before(self, leaf: u64) -> Self {
        Self { end: self.end.min(leaf), ..self }
    }

    /// Ends early if that is requested.
    pub(super) fn until(self, pause: Arc<Pause>) -> Self {
        Self { pause, ..self }
    }

    /// Compares with a disk instead of a parent.
    pub(super) fn over(self, existing: Option<ExistingDisk>) -> Self {
        Self { existing, ..self }
    }

    /// The next leaf page that differs from that of the parent, with both ids.
    pub(super) async fn next(
        &mut self,
    ) -> Result<Option<(u64, (ChunkId, ChunkId))>, PipelineError> {
        while self.next < self.end {
            let leaf = self.next;
            let pages = (self.tree.page_id(1, leaf).await?, self.below.page_id(1, leaf).await?);
            self.next += 1;

            let has_data = |disk: &ExistingDisk| {
                disk.allocated.overlaps(self.plan.chunk_range(leaf, 0).0, self.bytes_of(leaf))
            };
            if pages.0 != pages.1 || self.existing.as_ref().is_some_and(has_data) {
                return Ok(Some((leaf, pages)));
            }
        }
        Ok(None)
    }

    /// Length of the part of the disk that a leaf describes.
    pub(super) fn bytes_of(&self, leaf: u64) -> u64 {
        let (start, _) = self.plan.chunk_range(leaf, 0);
        let (last, len) = self.plan.chunk_range(leaf, self.plan.leaf_len(leaf).saturating_sub(1));
        last + len as u64 - start
    }

    /// The sum of [`DiskPart::progress`] over all parts. It reads every leaf page.
    pub(super) async fn total_progress(
        mut self,
        reader: &RestoreReader,
    ) -> Result<u64, PipelineError> {
        let mut total_bytes = 0;
        while let parts @ [_, ..] = &self.next_window(reader, 0).await?[..] {
            total_bytes += parts.iter().map(|part| part.progress).sum::<u64>();
        }
        Ok(total_bytes)
    }

    /// The parts of the next few leaves, none at the end of the disk. Leaves below `from` are skipped.
    pub(super) async fn next_window(
        &mut self,
        reader: &RestoreReader,
        from: u64,
    ) -> Result<Vec<DiskPart>, PipelineError> {
        if self.next < self.end && self.pause.stops_at(self.next.max(from)) {
            return Ok(Vec::new());
        }

        let mut leaves = Vec::new();
        while leaves.len() < self.leaves_per_window
            && let Some((leaf, pages)) = self.next().await?
        {
            if leaf >= from {
                leaves.push((leaf, pages));
            }
        }

        let ids = leaves.iter().flat_map(|&(_, (own, below))| [own, below]);
        let ids: Vec<ChunkId> = ids.filter(|id| !id.is_hole()).collect();
        let mut records =
            if ids.is_empty() { Vec::new() } else { reader.store.get(&ids).await? }.into_iter();
        let mut children = |id: ChunkId| -> Result<_, PipelineError> {
            if id.is_hole() {
                return Ok(Vec::new());
            }
            let record = records.next().ok_or(outrider_repository::BackendError::Missing { id })?;
            Ok(open_page(&reader.sealer, &record, id, 1)?)
        };

        let mut parts = Vec::new();
        for (leaf, (own, below)) in leaves {
            let own = children(own)?;
            let mut below = children(below)?;

            if let Some(disk) = self.existing.clone() {
                let chunks: Vec<_> = (0..self.plan.leaf_len(leaf))
                    .map(|child| {
                        (
                            self.plan.chunk_range(leaf, child),
                            own.get(child).map_or(ChunkId::HOLE, |chunk: &ChunkRef| chunk.id),
                        )
                    })
                    .collect();
                let sealer = reader.sealer.clone();
                let hash = move || {
                    chunks
                        .into_iter()
                        .map(|(chunk, wanted)| {
                            disk.chunk_id(&sealer, chunk, wanted).map(ChunkRef::from)
                        })
                        .collect::<Result<_, _>>()
                };
                below = reader.pool.run(hash).await?.map_err(PipelineError::Source)?;
            }
            parts.extend(self.parts(leaf, &own, &below));
        }
        Ok(parts)
    }

    /// The parts of a leaf with these children, of which there is at least one.
    fn parts(&self, leaf: u64, own: &[ChunkRef], below: &[ChunkRef]) -> Vec<DiskPart> {
        let mut parts = Vec::new();
        let mut part = DiskPart::default();
        for child in 0..self.plan.leaf_len(leaf) {
            let [stored, parent] =
                [own, below].map(|page| *page.get(child).unwrap_or(&ChunkRef::HOLE));
            let id = stored.id;
            let parent = parent.id;
            let (offset, len) = self.plan.chunk_range(leaf, child);

            if id != parent && id.is_hole() {
                part.zeros.push((offset, len as u64));
            } else if id != parent {
                let is_full = |first: &ChunkRequest| {
                    part.chunks.len() >= (MAX_PART_BYTES / first.len).min(MAX_PART_CHUNKS)
                };
                if part.chunks.first().is_some_and(is_full) {
                    parts.push(DiskPart { leaves_done: leaf, ..std::mem::take(&mut part) });
                }
                part.chunks.push(ChunkRequest { stored, offset, len });
            }

            if !id.is_hole() && (id != parent || self.existing.is_some()) {
                part.progress += len as u64;
            }
        }

        parts.push(DiskPart { leaves_done: leaf + 1, ..part });
        parts
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::fakes::{MemoryStore, sealer};
    use crate::pipeline::WorkerPool;

    #[test]
    fn parts_hold_what_differs_from_the_parent_and_only_the_last_one_completes_its_leaf() {
        const CHUNK: u64 = 1 << 20;
        let reader = RestoreReader {
            store: Arc::new(MemoryStore::default()),
            sealer: sealer(),
            pool: WorkerPool::new(1, 1),
            stats: Default::default(),
        };
        let size = (128 + 9) * CHUNK - 512;
        let leaves = LeafCursor::new(&reader, size, CHUNK as u32, ChunkId::HOLE, None);
        let ids =
            |numbers: &[u8]| numbers.iter().map(|n| ChunkId([*n; 32]).into()).collect::<Vec<_>>();
        let parts = leaves.parts(1, &ids(&[1, 2, 0, 0, 3, 4, 5, 6, 7]), &ids(&[1, 9, 9]));
        let places = |part: &DiskPart| -> Vec<u64> {
            part.chunks.iter().map(|chunk| chunk.offset / CHUNK - 128).collect()
        };
        assert_eq!(parts.iter().map(places).collect::<Vec<_>>(), [&[1, 4, 5, 6][..], &[7, 8]]);
        assert_eq!(parts[0].zeros, [(130 * CHUNK, CHUNK)]);
        assert_eq!([parts[0].leaves_done, parts[1].leaves_done], [1, 2]);
        assert_eq!([parts[0].progress, parts[1].progress], [4 * CHUNK, 2 * CHUNK - 512]);
    }
}
