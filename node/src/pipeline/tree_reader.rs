//! Reads a tree in storage, only along the requested paths. With requests in ascending order, each
//! page is fetched once.

use std::sync::Arc;

use outrider_proto::ids::ChunkId;
use outrider_proto::page::ChunkRef;
use outrider_proto::seal::Sealer;
use outrider_proto::tree;
use outrider_repository::{ReadBackend, get_one};

use super::PipelineError;

/// A cursor over a tree in storage.
pub struct TreeReader {
    store: Arc<dyn ReadBackend>,
    sealer: Sealer,
    root: ChunkId,
    root_level: u8,
    /// The most recently used page of each level from 1 up: its index and children.
    path: Vec<Option<(u64, Vec<ChunkRef>)>>,
}

impl TreeReader {
    /// Opens the tree below `root`; a hole is a tree of zeros.
    #[must_use]
    pub fn new(store: Arc<dyn ReadBackend>, sealer: Sealer, root: ChunkId, root_level: u8) -> Self {
        Self { store, sealer, root, root_level, path: vec![None; usize::from(root_level) + 1] }
    }

    /// The id of the page of `level` (1: leaf) at `index` within its level.
    ///
    /// # Errors
    /// [`PipelineError`].
    pub async fn page_id(&mut self, level: u8, index: u64) -> Result<ChunkId, PipelineError> {
        // From the root down to the page above the requested one.
        let mut id = self.root;
        for above in (level + 1..=self.root_level).rev() {
            if id.is_hole() {
                return Ok(id);
            }
            let page = tree::ancestor(level, index, above);
            id = self.child(id, above, page.index, page.slot).await?;
        }
        Ok(id)
    }

    /// The ids of the content of a leaf's chunks; all holes if the page does not exist.
    ///
    /// # Errors
    /// [`PipelineError`].
    pub async fn leaf(&mut self, leaf: u64, len: usize) -> Result<Vec<ChunkId>, PipelineError> {
        Ok(self.chunks(leaf, len).await?.iter().map(|chunk| chunk.id).collect())
    }

    /// Like [`Self::leaf`], with the way in which each chunk is stored.
    pub(super) async fn chunks(
        &mut self,
        leaf: u64,
        len: usize,
    ) -> Result<Vec<ChunkRef>, PipelineError> {
        let id = self.page_id(1, leaf).await?;
        self.leaf_by_id(id, len).await
    }

    /// Like [`Self::chunks`], for a page whose id is known.
    pub(super) async fn leaf_by_id(
        &self,
        id: ChunkId,
        len: usize,
    ) -> Result<Vec<ChunkRef>, PipelineError> {
        if id.is_hole() {
            return Ok(vec![ChunkRef::HOLE; len]);
        }
        let mut children = fetch_page(&*self.store, &self.sealer, id, 1).await?;
        children.resize(len, ChunkRef::HOLE);
        Ok(children)
    }

    async fn child(
        &mut self,
        id: ChunkId,
        level: u8,
        index: u64,
        child: usize,
    ) -> Result<ChunkId, PipelineError> {
        let slot = &mut self.path[usize::from(level)];
        if slot.as_ref().is_none_or(|(i, _)| *i != index) {
            let children = fetch_page(&*self.store, &self.sealer, id, level).await?;
            *slot = Some((index, children));
        }
        let children = slot.as_ref().map(|(_, c)| c.as_slice()).unwrap_or_default();
        Ok(children.get(child).map_or(ChunkId::HOLE, |page| page.id))
    }
}

/// Fetches one page and authenticates it.
pub(super) async fn fetch_page(
    store: &dyn ReadBackend,
    sealer: &Sealer,
    id: ChunkId,
    level: u8,
) -> Result<Vec<ChunkRef>, PipelineError> {
    let record = get_one(store, id).await?;
    Ok(tree::open_page(sealer, &record, id, level)?)
}
