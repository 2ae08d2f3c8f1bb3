//! Reads records from packs, with one ranged request for each run of neighbours.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, DomainId, PointId};
use outrider_proto::record::Record;
use outrider_proto::seal::Sealer;
use outrider_repository::{BackendError, ReadBackend};
use parking_lot::{Mutex, RwLock};
use tokio::sync::OnceCell;

use crate::bad_sectors::is_bad_sector;
use crate::damage::Defect;
use crate::format::{Digest, pack};
use crate::objects::StoredObject;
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
    /// The packs of the points that it was asked to load.
    loaded: Mutex<BTreeSet<Digest>>,
    /// Packs that the target has failed to read. They are tried last.
    failing: Mutex<HashSet<Digest>>,
    /// Set once all packs were searched for a record: those whose indexes cannot be read.
    unindexed: OnceCell<Vec<Arc<StoredObject>>>,
    /// Whether its records go into new packs, without being authenticated.
    is_for_rewrite: bool,
}

impl Repository {
    /// Loads the indexes of the packs of these points; the others only when these lack a record. All
    /// readers of a repository share what it has loaded.
    ///
    /// # Errors
    /// [`OffsiteError::NoSuchPoint`], or the target does not answer.
    pub async fn reader(&self, points: &[PointId]) -> Result<Arc<PackReader>, OffsiteError> {
        let reader = Arc::new(PackReader::new(self.clone()));
        reader.load(points).await?;
        Ok(reader)
    }

    /// The size of the packs of these points, which is the most that reading them all takes.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer.
    pub async fn packed_bytes(&self, points: &[PointId]) -> Result<u64, OffsiteError> {
        let (roots, mut packs) = (self.roots_of(points).await?, BTreeSet::new());
        let roots: Vec<_> = points.iter().filter_map(|id| roots.get(id)?.last()).collect();
        for part in roots.chunks(PARALLEL_REQUESTS) {
            let read =
                in_parallel(PARALLEL_REQUESTS, part.to_vec(), |it| self.read_root(it)).await?;
            packs.extend(read.into_iter().flatten().flat_map(|root| root.packs));
        }
        let listed = match points {
            [_] => self.find_packs(packs.iter().copied().collect()).await?,
            _ => self.list_packs().await?,
        };
        Ok(packs.iter().filter_map(|it| Some(listed.get(it)?.original().size)).sum())
    }
}

#[async_trait]
impl ReadBackend for PackReader {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        let presence =
            |places: &Vec<_>| if places.is_empty() { Presence::No } else { Presence::Yes };
        Ok(self.locate(ids).await?.iter().map(presence).collect())
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        let located = self.locate(ids).await?;
        let first =
            |(id, places): (&ChunkId, &Vec<PackedRecord>)| Some((*id, places.first()?.clone()));
        let runs = runs(ids.iter().zip(&located).filter_map(first).collect());
        let read = in_parallel(PARALLEL_REQUESTS, &runs, |run| self.try_run(run));
        let read: HashMap<_, _> =
            read.await?.into_iter().flatten().map(|it| (it.id(), it)).collect();
        let mut records = Vec::with_capacity(ids.len());
        for id in ids {
            records.push(match read.get(id) {
                Some(record) => record.clone(),
                None => Box::pin(self.search(*id)).await?,
            });
        }
        Ok(records)
    }
}

impl PackReader {
    fn new(repository: Repository) -> Self {
        let (keys, loaded, failing, unindexed) = Default::default();
        Self { repository, keys, loaded, failing, unindexed, is_for_rewrite: false }
    }

    /// A reader for repairs and repacking, which have loaded all packs.
    pub(crate) fn for_rewrite(repository: Repository) -> Self {
        Self { is_for_rewrite: true, unindexed: Vec::new().into(), ..Self::new(repository) }
    }

    /// Loads the indexes of the packs of further points.
    ///
    /// # Errors
    /// As [`Repository::reader`].
    pub async fn load(&self, points: &[PointId]) -> Result<(), OffsiteError> {
        let repository = &self.repository;
        let (mut listed, mut packs) = (repository.roots_of(points).await?, BTreeSet::new());
        for &point in points {
            let (mut is_readable, mut refusal) = (false, None);
            for object in &*listed.entry(point).or_default() {
                if let Some(root) = repository.read_root(object).await? {
                    is_readable = true;
                    packs.extend(root.packs);
                } else {
                    // Without its list, all packs are searched.
                    is_readable |= repository.read_header(object).await?.is_some();
                    refusal = refusal.or(repository.refusal(object));
                }
            }
            if !is_readable {
                let absent = OffsiteError::NoSuchPoint { target: repository.target(), point };
                return Err(refusal.unwrap_or(absent));
            }
        }
        let new: Vec<_> = packs.difference(&self.loaded.lock()).copied().collect();
        repository.load_indexes(repository.find_packs(new.clone()).await?).await?;
        self.loaded.lock().extend(new);
        Ok(())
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

    /// The places of each record, in the order in which they are tried.
    async fn locate(&self, ids: &[ChunkId]) -> Result<Vec<Vec<PackedRecord>>, OffsiteError> {
        let mut located = self.repository.locate(ids).await?;
        if located.iter().any(Vec::is_empty) {
            Box::pin(self.load_all_packs()).await?;
            located = self.repository.locate(ids).await?;
        }
        for places in &mut located {
            // A later pack may be forged, and must not replace one that may be intact.
            if self.is_for_rewrite
                && let Some(at) = places.iter().position(|it| self.is_failing(it))
            {
                let later = places.split_off(at + 1);
                places.extend(later.into_iter().filter(|it| self.repository.has_uploaded(it)));
            }
            places.sort_by_cached_key(|place| self.is_failing(place));
        }
        Ok(located)
    }

    fn is_failing(&self, place: &PackedRecord) -> bool {
        self.failing.lock().contains(&place.digest())
            || self.repository.refusal(&place.pack).is_some()
    }

    /// Returns the packs whose indexes cannot be read.
    async fn load_all_packs(&self) -> Result<&[Arc<StoredObject>], OffsiteError> {
        let repository = &self.repository;
        let load = || async {
            let unindexed = repository.unindexed(&repository.load_packs(None).await?).await?;
            for pack in &unindexed {
                if repository.defect(pack) == Some(Defect::Corrupt) {
                    repository.scan_pack(pack.clone()).await?;
                }
            }
            Ok::<_, OffsiteError>(unindexed)
        };
        Ok(self.unindexed.get_or_try_init(load).await?)
    }

    /// Tries every version of every pack that has the record: the point's own, then all others.
    async fn search(&self, id: ChunkId) -> Result<Record, BackendError> {
        let (mut tried, mut failure) = (HashSet::new(), None);
        loop {
            let has_all_packs = self.unindexed.initialized();
            let places = self.locate(&[id]).await?.concat();
            let Some(place) = places.into_iter().find(|place| tried.insert(place.digest())) else {
                let unindexed = self.load_all_packs().await?;
                if !has_all_packs {
                    continue;
                }
                let refusal = || unindexed.iter().find_map(|pack| self.repository.refusal(pack));
                let missing =
                    BackendError::MissingInCopy { id, location: self.repository.target() };
                return Err(failure.or_else(refusal).map_or(missing, BackendError::from));
            };
            for version in place.pack.candidates() {
                match self.read_run(&[(id, place.clone())], version).await.map(|mut it| it.pop()) {
                    Ok(Some(record)) => return Ok(record),
                    Ok(None) => {}
                    // Such a record counts as lost, so that the others can be restored.
                    Err(error) if is_bad_sector(&error) => {}
                    Err(error) => failure = failure.or(Some(error)),
                }
            }
        }
    }

    /// What fails here is searched for record by record, which reports the error.
    async fn try_run(&self, run: &[(ChunkId, PackedRecord)]) -> Result<Vec<Record>, OffsiteError> {
        Ok(self.read_run(run, run[0].1.pack.original()).await.unwrap_or_default())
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
        let (key, range) = (first.pack.key(version), u64::from(start)..u64::from(end));
        let outcome = match self.is_failing(first) {
            _ if range.is_empty() => Ok(None),
            true => self.repository.store.try_get(&key, range).await,
            false => self.repository.store.get(&key, range).await,
        };
        match outcome {
            Ok(_) if version != first.pack.original() => {}
            Ok(_) => _ = self.failing.lock().remove(&first.digest()),
            Err(_) => _ = self.failing.lock().insert(first.digest()),
        }
        let Some(bytes) = outcome? else { return Ok(Vec::new()) };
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
