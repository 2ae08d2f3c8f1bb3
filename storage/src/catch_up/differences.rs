//! Finds the ids that another replica has and this node lacks by comparing digests of ever smaller
//! ranges. Its cost follows the difference, not the size of the store.

use outrider_proto::digest::IdRange;
use outrider_proto::frame::MAX_RANGES;
use outrider_proto::ids::PgId;
use outrider_proto::layout::Layout;
use outrider_storage_client::transport::ChunkSession;

use super::{CatchUp, CatchUpError};

/// A range with no more ids than this is listed instead of being divided.
const MAX_LISTED_IDS: u64 = 256;
/// Number of parts into which a range is divided.
const SPLIT_FACTOR: u16 = 32;

impl CatchUp {
    /// Fetches all records of these PGs that the other node has and this one lacks.
    pub(super) async fn pull_differences(
        &self,
        session: &dyn ChunkSession,
        layout: &Layout,
        pgs: &[PgId],
    ) -> Result<(), CatchUpError> {
        self.pull_in_disk_order(session, layout, pgs, |_, _| true).await?;
        let whole = |&pg| IdRange::of_pg(pg, layout.pgs.len());
        let mut open: Vec<IdRange> = pgs.iter().filter_map(whole).collect();
        while !open.is_empty() {
            let asked = open.split_off(open.len().saturating_sub(MAX_RANGES));
            let remote = session.digests(asked.clone()).await?;
            let local = self.store.digests(asked.clone()).await?;
            for (range, (remote, local)) in asked.into_iter().zip(remote.iter().zip(&local)) {
                if remote == local || remote.count == 0 {
                    continue;
                }
                // Dividing saves nothing if a large share is missing: all parts would differ.
                let far_behind =
                    remote.count.saturating_sub(local.count) >= remote.count / MAX_LISTED_IDS;
                if remote.count <= MAX_LISTED_IDS || far_behind || range.first == range.last {
                    let (first, last) = range.bounds();
                    let list = |after| session.list_ids(first.max(after), last);
                    self.pull_listed(session, layout, list, |_, _| {}).await?;
                } else {
                    open.extend(range.split(SPLIT_FACTOR));
                }
            }
        }
        Ok(())
    }
}
