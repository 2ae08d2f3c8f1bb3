//! Adopts leaves that an earlier attempt on the same checkpoint has stored. They are neither read
//! nor sent again, once storage has confirmed all their ids.

use std::collections::{HashMap, HashSet};

use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;
use outrider_proto::page::records_of;
use outrider_proto::tree::open_page;

use super::stats::JobCounters;
use super::tree_reader::fetch_page;
use super::{LeafKey, Pipeline, PipelineError};

/// Leaf pages per request.
const LEAVES_PER_REQUEST: usize = 64;

impl Pipeline {
    pub(super) async fn adopt(&self) -> Result<(), PipelineError> {
        let mut journalled: Vec<(LeafKey, ChunkId)> = {
            let state = self.state();
            let known =
                |key: &LeafKey| self.disks.get(key.0).is_some_and(|d| key.1 < d.plan.leaf_count());
            let open = |key: &LeafKey| {
                !state.leaves[key.0].contains_key(&key.1) && !state.forced.contains(key)
            };
            self.journalled
                .iter()
                .map(|(k, p)| (*k, *p))
                .filter(|(k, _)| known(k) && open(k))
                .collect()
        };
        journalled.sort_unstable_by_key(|(key, _)| *key);
        for part in journalled.chunks(LEAVES_PER_REQUEST) {
            self.lease.check()?;
            self.adopt_part(part).await?;
        }
        Ok(())
    }

    async fn adopt_part(&self, part: &[(LeafKey, ChunkId)]) -> Result<(), PipelineError> {
        let (holes, pages): (Vec<_>, Vec<_>) =
            part.iter().copied().partition(|(_, page)| page.is_hole());
        self.accept(holes);
        let present = self.confirmed(pages.iter().map(|(_, page)| *page).collect()).await?;
        let pages: Vec<(LeafKey, ChunkId)> =
            pages.into_iter().filter(|(_, page)| present.contains(page)).collect();
        if pages.is_empty() {
            return Ok(());
        }
        let ids: Vec<ChunkId> = pages.iter().map(|(_, page)| *page).collect();
        let records = match self.store.get(&ids).await {
            Ok(records) => records,
            // One of the pages is damaged, so these leaves are captured again.
            Err(error) if error.lacks_record() => return Ok(()),
            Err(e) => return Err(e.into()),
        };
        let mut children: HashMap<ChunkId, Vec<ChunkId>> = HashMap::new();
        for (id, record) in ids.iter().zip(&records) {
            children.insert(*id, records_of(&open_page(&self.sealer, record, *id, 1)?));
        }
        let present = self.confirmed(children.values().flatten().copied().collect()).await?;
        let whole = |page: &ChunkId| {
            children.get(page).is_some_and(|c| c.iter().all(|id| present.contains(id)))
        };
        self.accept(pages.into_iter().filter(|(_, page)| whole(page)).collect());
        Ok(())
    }

    pub(super) async fn confirmed(
        &self,
        mut ids: Vec<ChunkId>,
    ) -> Result<HashSet<ChunkId>, PipelineError> {
        ids.sort_unstable();
        ids.dedup();
        if ids.is_empty() {
            return Ok(HashSet::new());
        }
        let answers = self.store.have(&ids).await?;
        Ok(ids
            .into_iter()
            .zip(answers)
            .filter(|(_, a)| *a == Presence::Yes)
            .map(|(id, _)| id)
            .collect())
    }

    fn accept(&self, leaves: Vec<(LeafKey, ChunkId)>) {
        JobCounters::add(&self.stats.adopted_pages, leaves.len() as u64);
        let mut state = self.state();
        for ((disk, leaf), page) in leaves {
            if state.leaves[disk].insert(leaf, page).is_none() {
                let bytes = self.disks[disk].plan.bytes_in_leaf(leaf);
                JobCounters::add(&self.stats.adopted_bytes, bytes as u64);
            }
        }
    }

    /// For a leaf that an earlier attempt has stored and that is captured again: the chunks that
    /// were stored then; empty when unknown.
    pub(super) async fn earlier_children(&self, key: LeafKey) -> Option<HashSet<ChunkId>> {
        let page = *self.journalled.get(&key)?;
        if page.is_hole() {
            return None;
        }
        let children = fetch_page(&*self.store, &self.sealer, page, 1).await;
        Some(children.map(|c| records_of(&c).into_iter().collect()).unwrap_or_default())
    }
}
