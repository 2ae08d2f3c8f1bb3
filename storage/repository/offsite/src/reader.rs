//! Reads records from packs, with one ranged request for each run of neighbours.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, DomainId, PointId};
use outrider_proto::record::Record;
use outrider_proto::seal::Sealer;
use outrider_repository::{BackendError, ReadBackend};
use parking_lot::RwLock;

use crate::format::pack;
use crate::packs::PackedRecord;
use crate::repository::in_parallel;
use crate::store::{PARALLEL_REQUESTS, Version};
use crate::{OffsiteError, Repository};

/// Reading this many unwanted bytes costs less than another request.
const MAX_GAP_BYTES: u32 = 32 << 10;
/// Longer runs are split, so that they use several connections.
const MAX_RANGE_BYTES: u32 = 4 << 20;

/// The records of some points of a target.
pub struct PackReader {
    repository: Repository,
    keys: RwLock<HashMap<DomainId, Sealer>>,
}

impl Repository {
    /// Loads the indexes of the packs of these points, and of no others. All readers of a
    /// repository share what it has loaded.
    ///
    /// # Errors
    /// [`OffsiteError::NoSuchPoint`], or the target does not answer.
    pub async fn reader(&self, points: &[PointId]) -> Result<Arc<PackReader>, OffsiteError> {
        let reader = Arc::new(PackReader::new(self.clone()));
        if points.is_empty() {
            return Ok(reader);
        }
        let (listed, mut packs) = (self.list_roots().await?, HashSet::new());
        for &id in points {
            let mut is_readable = false;
            for object in listed.iter().filter(|point| point.id == id).flat_map(|it| &it.roots) {
                let Some(root) = self.read_root(object).await? else { continue };
                is_readable = true;
                packs.extend(root.packs);
            }
            if !is_readable {
                return Err(OffsiteError::NoSuchPoint { target: self.target(), point: id });
            }
        }
        self.load_packs(Some(&packs)).await?;
        Ok(reader)
    }
}

#[async_trait]
impl ReadBackend for PackReader {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        let presence =
            |places: &Vec<_>| if places.is_empty() { Presence::No } else { Presence::Yes };
        Ok(self.repository.locate(ids).await?.iter().map(presence).collect())
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        let located = self.repository.locate(ids).await?;
        let first =
            |(id, places): (&ChunkId, &Vec<PackedRecord>)| Some((*id, places.first()?.clone()));
        let runs = runs(ids.iter().zip(&located).filter_map(first).collect());
        let read = in_parallel(PARALLEL_REQUESTS, &runs, |run| {
            self.read_run(run, run[0].1.pack.original())
        });
        let read: HashMap<_, _> =
            read.await?.into_iter().flatten().map(|it| (it.id(), it)).collect();
        let mut records = Vec::with_capacity(ids.len());
        for (id, places) in ids.iter().zip(&located) {
            records.push(match read.get(id) {
                Some(record) => record.clone(),
                None => self.read_anywhere(*id, places).await?,
            });
        }
        Ok(records)
    }
}

impl PackReader {
    pub(crate) fn new(repository: Repository) -> Self {
        Self { repository, keys: RwLock::default() }
    }

    /// From now on, returns only records that given keys authenticate. So a forged pack cannot hide
    /// the genuine record in another one.
    pub fn add_keys(&self, sealer: Sealer) {
        self.keys.write().insert(sealer.domain(), sealer);
    }

    fn is_acceptable(&self, record: &Record) -> bool {
        let keys = self.keys.read();
        keys.is_empty()
            || keys.get(&record.header().domain).is_some_and(|it| it.is_authentic(record))
    }

    /// Tries every version of every pack that has the record.
    async fn read_anywhere(
        &self,
        id: ChunkId,
        places: &[PackedRecord],
    ) -> Result<Record, BackendError> {
        for place in places {
            for version in place.pack.candidates() {
                if let Some(record) = self.read_run(&[(id, place.clone())], version).await?.pop() {
                    return Ok(record);
                }
            }
        }
        Err(BackendError::MissingInCopy { id, location: self.repository.target() })
    }

    /// The intact ones of some neighbouring records.
    async fn read_run(
        &self,
        run: &[(ChunkId, PackedRecord)],
        version: &Version,
    ) -> Result<Vec<Record>, OffsiteError> {
        let (Some((_, first)), Some((_, last))) = (run.first(), run.last()) else {
            return Ok(Vec::new());
        };
        let (start, end) = (first.location.offset, last.location.offset + last.location.len);
        let key = first.pack.key(version);
        let bytes = if start < end {
            self.repository.store.get(&key, start.into()..end.into()).await?
        } else {
            None
        };
        let Some(bytes) = bytes else { return Ok(Vec::new()) };
        let record = |(id, place): &(ChunkId, PackedRecord)| {
            let offset = (place.location.offset - start) as usize;
            pack::record(*id, bytes.slice(offset..offset + place.location.len as usize))
        };
        Ok(run.iter().filter_map(record).filter(|record| self.is_acceptable(record)).collect())
    }
}

/// Groups records that one request can read.
fn runs(mut records: Vec<(ChunkId, PackedRecord)>) -> Vec<Vec<(ChunkId, PackedRecord)>> {
    records.sort_by_key(|(_, place)| place.location);
    records.dedup_by_key(|(id, _)| *id);
    let mut runs: Vec<Vec<(ChunkId, PackedRecord)>> = Vec::new();
    for record in records {
        let next = record.1.location;
        let continues = |run: &&mut Vec<(ChunkId, PackedRecord)>| {
            let (first, last) = (run[0].1.location, run[run.len() - 1].1.location);
            first.pack == next.pack
                && next.offset <= last.offset + last.len + MAX_GAP_BYTES
                && next.offset - first.offset < MAX_RANGE_BYTES
        };
        match runs.last_mut().filter(continues) {
            Some(run) => run.push(record),
            None => runs.push(vec![record]),
        }
    }
    runs
}
