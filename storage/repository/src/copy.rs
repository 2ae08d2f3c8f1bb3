//! Copies the records of a recovery point. What the target has is not fetched again, so an
//! interrupted copy continues, and the next recovery point of a VM adds only what has changed.

use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;
use outrider_proto::record::Record;
use outrider_proto::tree::{PageError, Substitutes, TreeWalk};

use crate::backend::{BackendError, BarrierError, WriteBackend, get_one};
use crate::lost::get_below;
use crate::point::OpenPoint;

/// Number of records that are fetched at once.
const FETCH_BATCH: usize = 64;
/// Number of pages between two barriers.
const PAGE_BATCH: usize = 64;

/// What a copy did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CopyStats {
    /// Size of the sealed records that were copied.
    pub copied_bytes: u64,
    /// Number of records that the target had already.
    pub known_records: u64,
}

/// Why a recovery point is incomplete in the target.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The source or the target failed.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// The target did not make the records durable.
    #[error(transparent)]
    Barrier(#[from] BarrierError),
    /// A page is invalid.
    #[error(transparent)]
    Page(#[from] PageError),
    /// The source returned a record that the point's keys do not authenticate.
    #[error("record {} of the recovery point is corrupt; run `outrider storage verify`, or use another recovery point", id.short())]
    Corrupt {
        /// Id of the record.
        id: ChunkId,
    },
}

/// Copies all records of a point into `target`; they are durable there when this returns. With
/// `check`, it also reads those that the target has already, and replaces the corrupt ones.
///
/// # Errors
/// [`CopyError`].
pub async fn copy_point(
    point: &OpenPoint,
    target: &dyn WriteBackend,
    check: bool,
) -> Result<CopyStats, CopyError> {
    let mut copier = Copier { point, target, check, stats: CopyStats::default() };
    let mut walk = TreeWalk::new([point.manifest_id]);
    while let Some(pages) = walk.next_pages(PAGE_BATCH) {
        copier.copy(&pages, None).await?;
        // Pages are read from the target, so that unchanged ones cost the source nothing.
        target.barrier().await?;
        for page in target.get(&pages).await? {
            copier.copy(&walk.visit(&page)?, Some(&page)).await?;
        }
    }
    target.barrier().await?;
    Ok(copier.stats)
}

struct Copier<'a> {
    point: &'a OpenPoint,
    target: &'a dyn WriteBackend,
    check: bool,
    stats: CopyStats,
}

impl Copier<'_> {
    /// Copies those of the records that the target lacks. Data records come with their page.
    async fn copy(&mut self, ids: &[ChunkId], page: Option<&Record>) -> Result<(), CopyError> {
        let mut missing = Vec::new();
        for (id, presence) in ids.iter().zip(self.target.have(ids).await?) {
            if presence != Presence::Yes || self.check && self.is_corrupt_in_target(*id).await? {
                missing.push(*id);
            }
        }
        self.stats.known_records += (ids.len() - missing.len()) as u64;
        if page.is_some() && missing.len() > 1 {
            self.point.backend().read_ahead(&missing).await;
        }
        for batch in missing.chunks(FETCH_BATCH) {
            let source = self.point.backend();
            let records = match page {
                Some(page) => get_below(&*source, page, batch).await?,
                None => source.get(batch).await?,
            };
            let has = |id: &ChunkId| records.iter().any(|record| record.id() == *id);
            let is_replaced =
                |id| Substitutes::below(page).of(id).is_some_and(|it| it.iter().all(has));
            if let Some(&id) = batch.iter().find(|id| !has(id) && !is_replaced(*id)) {
                return Err(CopyError::Corrupt { id });
            }
            for record in records {
                // Only what decrypts is of use on the day when there is nothing else.
                if self.point.sealer.open(&record).is_err() {
                    return Err(CopyError::Corrupt { id: record.id() });
                }
                self.stats.copied_bytes += record.bytes().len() as u64;
                self.target.put(record).await?;
            }
        }
        Ok(())
    }

    async fn is_corrupt_in_target(&self, id: ChunkId) -> Result<bool, BackendError> {
        match get_one(self.target, id).await {
            Err(error) if error.is_lost() => Ok(true),
            read => read.map(|_| false),
        }
    }
}
