//! Fetches many missing records in the order of another node's hard disk. By id, each would cost a
//! seek there, and another one in each later restore from here.
//!
//! This only saves time. The comparison by id follows, and decides whether anything is missing.

use outrider_proto::digest::IdRange;
use outrider_proto::frame::MAX_RANGES;
use outrider_proto::ids::PgId;
use outrider_proto::layout::Layout;
use outrider_storage_client::transport::ChunkSession;

use super::{CatchUp, CatchUpError};

/// Listing a segment takes about as long as fetching this many records by id.
const LISTING_COST: u64 = 8;

impl CatchUp {
    /// Fetches missing records of the sorted `pgs`, from the newest segment on, for as long as that
    /// pays. After each segment, `proceed` gets the share that is here and the bytes just fetched.
    pub(super) async fn pull_in_disk_order(
        &self,
        session: &dyn ChunkSession,
        layout: &Layout,
        pgs: &[PgId],
        mut proceed: impl FnMut(f64, u64) -> bool,
    ) -> Result<(), CatchUpError> {
        let (mut all, mut missing) = (0, 0);
        for pgs in pgs.chunks(MAX_RANGES) {
            let ranges = pgs.iter().filter_map(|pg| IdRange::of_pg(*pg, layout.pgs.len()));
            let ranges = Vec::from_iter(ranges);
            let remote = session.digests(ranges.clone()).await?;
            for (remote, local) in remote.iter().zip(self.store.digests(ranges).await?) {
                all += remote.count;
                missing += remote.count.saturating_sub(local.count);
            }
        }
        let (mut below, mut wasted) = (u64::MAX, LISTING_COST);
        while missing > wasted
            && let Some((segment, mut ids)) = session.list_segment(below).await?
        {
            below = segment;
            ids.retain(|id| layout.pg_of(id).is_some_and(|pg| pgs.binary_search(&pg).is_ok()));
            let mut bytes = 0;
            let count = self.fetch(session, layout, ids, &mut |_, len| bytes += len).await?;
            wasted += LISTING_COST.saturating_sub(count);
            missing = missing.saturating_sub(count);
            if !proceed(1.0 - missing as f64 / all as f64, bytes) {
                break;
            }
        }
        Ok(())
    }
}
