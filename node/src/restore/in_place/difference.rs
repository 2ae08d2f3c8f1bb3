//! Finds the ranges in which an existing disk differs from a disk of a recovery point.

use std::path::Path;
use std::sync::Arc;

use outrider_disk::{ByteRange, DiskError, MaskedDisk, RangeSet, ReadDisk};
use outrider_hypervisor::{DiskAccess, NewDisk};
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::DiskManifest;

use crate::job::JobError;
use crate::pipeline::PipelineError;
use crate::restore::write::disk::{self, DifferingRanges, ExistingDisk, WriteOptions};
use crate::restore::{RestoreError, RestoreReader, blocking};

/// What is known of a disk's content without reading it.
#[derive(Debug, Clone, Default)]
pub(crate) enum KnownContent {
    /// Everything that is allocated is read.
    #[default]
    Nothing,
    /// Likewise, but the ranges that the backup has left out, such as page files, count as equal.
    ExcludedRanges,
    /// It holds exactly this tree, and is not opened.
    Tree(ChunkId),
    /// It held this tree, and change tracking names the ranges that were written since.
    ChangedSince(ChunkId, RangeSet),
}

/// The result of a comparison. It holds while nothing writes to the disk.
pub(crate) struct DiskDifference<'a> {
    reader: &'a RestoreReader,
    wanted: &'a DiskManifest,
    chunk_size: u32,
    pub(super) differing: DifferingRanges,
    /// `None` for a disk that was not opened.
    pub(crate) layout: Option<DiskLayout>,
}

/// A disk as the comparison has found it.
pub(crate) struct DiskLayout {
    pub(crate) size: u64,
    pub(crate) allocated: RangeSet,
}

impl<'a> DiskDifference<'a> {
    pub(crate) async fn find(
        reader: &'a RestoreReader,
        wanted: &'a DiskManifest,
        chunk_size: u32,
        access: &Arc<dyn DiskAccess>,
        known: KnownContent,
    ) -> Result<Self, JobError> {
        let has_base = matches!(known, KnownContent::Tree(_) | KnownContent::ChangedSince(..));

        match Self::compare(reader, wanted, chunk_size, access, known).await {
            Err(JobError::Restore(RestoreError::Tree(error))) if has_base => {
                tracing::info!(%error, "the known tree is gone; reading the whole disk");
                Self::compare(reader, wanted, chunk_size, access, KnownContent::Nothing).await
            }
            compared => compared,
        }
    }

    /// Like [`Self::find`], but fails if a known tree cannot be read.
    pub(crate) async fn compare(
        reader: &'a RestoreReader,
        wanted: &'a DiskManifest,
        chunk_size: u32,
        access: &Arc<dyn DiskAccess>,
        known: KnownContent,
    ) -> Result<Self, JobError> {
        let (base, opened) = match known {
            KnownContent::Nothing => (None, Some(open(access, RangeSet::new(), None).await?)),
            KnownContent::ExcludedRanges => {
                let ranges = wanted.excluded.iter().map(|&(start, len)| ByteRange::new(start, len));
                (None, Some(open(access, ranges.collect(), None).await?))
            }
            KnownContent::Tree(root) => (Some(root), None),
            KnownContent::ChangedSince(root, changed) => {
                (Some(root), Some(open(access, RangeSet::new(), Some(changed)).await?))
            }
        };
        let (disk, layout) = opened.unzip();

        let root = root_of(wanted)?;
        let differing = DifferingRanges::find(reader, wanted.size, chunk_size, root, base, disk);
        let mut differing = differing.await.map_err(|error| match error {
            PipelineError::Source(unreadable) => JobError::Disk(unreadable),
            error => RestoreError::Tree(error).into(),
        })?;

        // An old partition table at the end of a larger disk would mislead the guest.
        if let Some(DiskLayout { allocated, .. }) = &layout {
            let tail = allocated.subtract(&RangeSet::single(0, wanted.size));
            differing.zeros = differing.zeros.union(&tail);
        }
        Ok(Self { reader, wanted, chunk_size, differing, layout })
    }

    /// The data that has to be fetched.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.differing.data.total_len()
    }

    /// The data that has to become zeros.
    pub(crate) fn zeroed_bytes(&self) -> u64 {
        self.differing.zeros.total_len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.differing.data.is_empty() && self.differing.zeros.is_empty()
    }

    /// Writes the difference to what `create` returns, which is the file at `path`.
    pub(super) async fn write(
        &self,
        path: &Path,
        create: impl FnOnce() -> Result<Box<dyn NewDisk>, DiskError> + Send + 'static,
    ) -> Result<(), RestoreError> {
        // A block that is zeroed in pieces may take more space than its format has announced.
        let zeros = self.differing.zeros.clone();
        let begin = move || {
            let mut output = create()?;
            for range in &zeros {
                output.write_zeroes(range.start, range.len)?;
            }
            Ok((output, 0))
        };

        let data = DifferingRanges { data: self.differing.data.clone(), zeros: RangeSet::new() };
        let options = WriteOptions {
            existing: Some(ExistingDisk::compared(&data)),
            is_borrowed: true,
            ..WriteOptions::default()
        };
        let Self { reader, wanted, chunk_size, .. } = *self;
        disk::write_rest(reader, wanted, None, chunk_size, path, begin, options).await.map(drop)
    }
}

/// The tree of a disk at the recovery point itself.
pub(crate) fn root_of(disk: &DiskManifest) -> Result<ChunkId, RestoreError> {
    match disk.layers.last() {
        Some(layer) => Ok(layer.root),
        None => Err(RestoreError::NoLayers { slot: disk.slot.clone() }),
    }
}

/// The disk reads as zeros in `masked`.
async fn open(
    access: &Arc<dyn DiskAccess>,
    masked: RangeSet,
    changed: Option<RangeSet>,
) -> Result<(ExistingDisk, DiskLayout), JobError> {
    let access = access.clone();

    blocking(move || {
        let mut disk: Arc<dyn ReadDisk> = access.read()?.into();
        if !masked.is_empty() {
            disk = Arc::new(MaskedDisk::new(disk, masked));
        }

        let layout = DiskLayout { size: disk.info().size, allocated: disk.allocated()? };
        Ok((ExistingDisk::with_ranges(disk, layout.allocated.clone(), changed), layout))
    })
    .await?
}
