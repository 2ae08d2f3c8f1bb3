//! A recovery point that is open for comparisons.
//!
//! The readers of file systems take what they cannot read for damaged or gone. So the disks are
//! watched, and nothing that was found out about a point counts once a read of it has failed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use outrider_disk::{ByteRange, DiskError, DiskInfo, RangeSet, ReadDisk, Source};
use outrider_process::causes::with_causes;
use outrider_proto::manifest::{ExcludedDisk, Manifest};
use outrider_proto::seal::Sealer;
use outrider_repository::ReadBackend;

use crate::chunks::{ChunkCaches, ChunkReader};
use crate::diff::BlockNames;
use crate::point::{GuestSource, disks_of, source_of};
use crate::point_disk::BlockDisk;
use crate::volumes::Volumes;

/// What the points of one VM share, so that what they have in common is fetched once.
#[derive(Clone)]
pub struct PointCache {
    chunks: ChunkCaches,
    names: Arc<BlockNames>,
}

impl PointCache {
    /// Keeps up to `memory` bytes of chunks.
    #[must_use]
    pub fn new(memory: usize) -> Self {
        Self { chunks: ChunkCaches::new(memory), names: Arc::default() }
    }
}

/// A read from storage has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct StorageFailure(pub String);

/// The volumes of a recovery point, and whether storage has delivered all that was read of them.
pub struct OpenedPoint {
    /// Its volumes.
    pub volumes: Volumes,
    pub(crate) excluded_disks: Vec<ExcludedDisk>,
    pub(crate) names: Arc<BlockNames>,
    log: Arc<ReadLog>,
}

#[derive(Default)]
struct ReadLog {
    reads: AtomicU64,
    /// The first one.
    failure: OnceLock<StorageFailure>,
}

impl OpenedPoint {
    /// Reads the partition tables and volume groups. Blocks.
    ///
    /// # Panics
    /// If called outside a tokio runtime, on which the disks wait for `backend`.
    #[must_use]
    pub fn open(
        backend: Arc<dyn ReadBackend>,
        sealer: Sealer,
        manifest: &Manifest,
        cache: &PointCache,
    ) -> Self {
        let disks = disks_of(ChunkReader::new(backend, sealer, cache.chunks.clone()), manifest);
        let sources = disks.into_iter().zip(&manifest.disks);
        let sources = sources.map(|(disk, about)| source_of(Arc::new(BlockDisk::new(disk)), about));
        let point = Self::of_sources(sources.collect());

        Self {
            volumes: point.volumes.with_manifest(manifest),
            excluded_disks: manifest.excluded_disks.clone(),
            names: cache.names.clone(),
            log: point.log,
        }
    }

    /// Opens disks of any kind. Their files are compared by reading them. Blocks.
    #[must_use]
    pub fn of_sources(sources: Vec<GuestSource>) -> Self {
        let log = Arc::new(ReadLog::default());
        let watch = |source: GuestSource| GuestSource {
            disk: Arc::new(WatchedDisk { disk: source.disk, log: log.clone() }),
            ..source
        };

        let volumes = Volumes::open(sources.into_iter().map(watch).collect());
        Self { volumes, excluded_disks: Vec::new(), names: Arc::default(), log }
    }

    /// Whether what seems absent or damaged really is.
    ///
    /// # Errors
    /// The first read that has failed since the point was opened.
    pub fn check(&self) -> Result<(), StorageFailure> {
        self.log.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// The number of reads that have succeeded.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.log.reads.load(Ordering::Relaxed)
    }
}

struct WatchedDisk {
    disk: Arc<dyn ReadDisk>,
    log: Arc<ReadLog>,
}

impl ReadDisk for WatchedDisk {
    fn info(&self) -> &DiskInfo {
        self.disk.info()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let result = self.disk.read_at(offset, buf);
        match &result {
            // A file system that points beyond its disk does so at every attempt.
            Ok(()) | Err(DiskError::OutOfBounds { .. }) => {
                self.log.reads.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => _ = self.log.failure.get_or_init(|| StorageFailure(with_causes(error))),
        }
        result
    }

    fn source(&self, range: ByteRange) -> Option<Source<'_>> {
        self.disk.source(range)
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        self.disk.allocated()
    }
}
