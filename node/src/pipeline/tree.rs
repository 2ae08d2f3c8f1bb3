//! Builds the tree from the leaves to the root page. Subtrees without a new leaf are reused from
//! the parent.

use futures::FutureExt;
use futures::future::BoxFuture;
use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;
use outrider_proto::page::FANOUT;
use outrider_proto::record::Record;

use super::stats::JobCounters;
use super::tree_reader::fetch_page;
use super::{LeafKey, Pipeline, PipelineError};

/// Ids per request.
const IDS_PER_REQUEST: usize = 4096;

/// The root of a captured disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TreeRoot {
    /// Level of the root page.
    pub level: u8,
    /// Root page, or the hole.
    pub id: ChunkId,
}

impl Pipeline {
    pub(super) async fn assemble_all(&self) -> Result<Vec<TreeRoot>, PipelineError> {
        self.state().reused.clear();
        let mut roots = Vec::with_capacity(self.disks.len());
        for (disk, job) in self.disks.iter().enumerate() {
            let level = job.plan.root_level();
            let id = self.assemble(disk, level, 0).await?;
            roots.push(TreeRoot { level, id });
        }
        JobCounters::set(&self.stats.reused_pages, self.state().reused.len() as u64);
        Ok(roots)
    }

    fn assemble(
        &self,
        disk: usize,
        level: u8,
        index: u64,
    ) -> BoxFuture<'_, Result<ChunkId, PipelineError>> {
        async move {
            let below = self.disks[disk].plan.leaves_below(level, index);
            let first_new = self.state().leaves[disk].range(below).next().map(|(_, page)| *page);
            let Some(page) = first_new else {
                let found = self.parents[disk].lock().await.page_id(level, index).await;
                let Some(id) = readable(found)? else {
                    self.force(disk, level, index);
                    return Ok(ChunkId::HOLE);
                };
                if !id.is_hole() {
                    self.state().reused.insert(id, (disk, level, index));
                }
                return Ok(id);
            };
            if level == 1 {
                return Ok(page);
            }
            let mut children = Vec::with_capacity(FANOUT);
            let first = index * FANOUT as u64;
            for child in first..first + FANOUT as u64 {
                if self.disks[disk].plan.leaves_below(level - 1, child).is_empty() {
                    break;
                }
                children.push(self.assemble(disk, level - 1, child).await?);
            }
            let Some(record) = self.seal_page(level, &children)? else { return Ok(ChunkId::HOLE) };
            let id = record.id();
            if !self.state().small.contains_key(&id) {
                self.put_small(record).await?;
            }
            Ok(id)
        }
        .boxed()
    }

    /// Checks that storage still has the pages reused from the parent. Storage also answers *no*
    /// for a page with lost records below it. Of such a subtree, only the leaves on the path to the
    /// loss have to be read completely.
    pub(super) async fn ask_for_reused(&self) -> Result<Vec<LeafKey>, PipelineError> {
        let mut ask: Vec<(ChunkId, PagePosition)> =
            self.state().reused.iter().map(|(id, place)| (*id, *place)).collect();
        let mut forced = Vec::new();
        while !ask.is_empty() {
            let part = ask.split_off(ask.len().saturating_sub(IDS_PER_REQUEST));
            let ids: Vec<ChunkId> = part.iter().map(|(id, _)| *id).collect();
            let answers = self.store.have(&ids).await?;
            for ((id, place), _) in
                part.into_iter().zip(answers).filter(|(_, a)| *a != Presence::Yes)
            {
                let (disk, level, index) = place;
                self.state().reused.remove(&id);
                let page = if level > 1 {
                    readable(fetch_page(&*self.store, &self.sealer, id, level).await)?
                } else {
                    None
                };
                let Some(children) = page else {
                    tracing::warn!(page = %id.short(), disk, "a part of the parent point is missing from storage; reading its range from the disk");
                    forced.extend(self.force(disk, level, index));
                    continue;
                };
                let children: Vec<ChunkId> = children.iter().map(|page| page.id).collect();
                // The page itself may have too few replicas.
                if let Some(record) = self.seal_page(level, &children)? {
                    self.put_small(record).await?;
                }
                let first = index * FANOUT as u64;
                let below = (first..).zip(children).filter(|(_, child)| !child.is_hole());
                ask.extend(below.map(|(at, child)| (child, (disk, level - 1, at))));
            }
        }
        Ok(forced)
    }

    /// The record of an inner page; `None` when all below it is zeros.
    fn seal_page(&self, level: u8, children: &[ChunkId]) -> Result<Option<Record>, PipelineError> {
        if children.iter().all(ChunkId::is_hole) {
            return Ok(None);
        }
        Ok(Some(self.sealer.seal_page(level, children.to_vec())?))
    }

    /// Marks the leaves of a subtree as to be read completely.
    fn force(&self, disk: usize, level: u8, index: u64) -> Vec<LeafKey> {
        let leaves = self.disks[disk].plan.leaves_below(level, index);
        let leaves: Vec<LeafKey> = leaves.map(|leaf| (disk, leaf)).collect();
        self.state().forced.extend(leaves.iter().copied());
        leaves
    }
}

/// Disk, level and index of a page.
type PagePosition = (usize, u8, u64);

/// Returns `None` if storage has lost a page of the parent: the data below it is then read from the
/// source.
pub(super) fn readable<T>(found: Result<T, PipelineError>) -> Result<Option<T>, PipelineError> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(PipelineError::Store(error)) if error.lacks_record() => Ok(None),
        Err(error) => Err(error),
    }
}
