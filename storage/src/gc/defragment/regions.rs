//! Walks the disks of a recovery point from start to end, one region at a time.

use outrider_proto::ids::ChunkId;
use outrider_proto::page::Link;
use outrider_proto::tree;

use crate::gc::mark::{MarkError, Marker};

/// Leaf pages in a region. With the default chunk size, that is what a restore announces at once.
const REGION_LEAVES: usize = 8;

/// A cursor over the trees of a manifest. It skips what lies below a lost page.
pub(super) struct RegionWalk<'a> {
    walk: &'a Marker<'a>,
    /// Pages that are read together, with their level (`None`: a manifest); the next ones last.
    pending: Vec<(Option<u8>, Vec<ChunkId>)>,
}

impl<'a> RegionWalk<'a> {
    pub(super) fn new(walk: &'a Marker<'a>, manifest: ChunkId) -> Self {
        Self { walk, pending: vec![(None, vec![manifest])] }
    }

    /// The chunks of the next region that belong on this node, in the order of the disk.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<ChunkId>>, MarkError> {
        let Marker { layout, name, throttle, .. } = *self.walk;
        while let Some((level, mut pages)) = self.pending.pop() {
            throttle.pause().await;
            pages.retain(|id| !id.is_hole());
            let records = self.walk.fetch(&pages).await?.into_iter().flatten();
            let Some(level) = level else {
                let links = records.filter_map(|record| tree::children(&record).ok()).flatten();
                let trees = links.filter(|link| link.level > 0).rev();
                self.pending.extend(trees.map(|Link { level, id }| (Some(level), vec![id])));
                continue;
            };
            let slots = records.filter_map(|record| tree::page_slots(&record, level).ok());
            let slots = slots.flatten();
            if level == 1 {
                let is_here = |id| layout.pg_of(&id).is_some_and(|pg| layout.keeps(name, pg));
                return Ok(Some(
                    slots.flat_map(|chunk| chunk.records()).filter(|id| is_here(*id)).collect(),
                ));
            }
            let slots: Vec<ChunkId> = slots.map(|page| page.id).collect();
            let groups = slots.chunks(if level == 2 { REGION_LEAVES } else { 1 }).rev();
            self.pending.extend(groups.map(|pages| (Some(level - 1), pages.to_vec())));
        }
        Ok(None)
    }
}
