//! Opens the disks of a recovery point.

use std::sync::Arc;

use outrider_disk::{ByteRange, RangeSet, ReadDisk};
use outrider_proto::manifest::{DiskManifest, Manifest};
use outrider_proto::seal::Sealer;
use outrider_repository::ReadBackend;

use crate::chunks::{ChunkCaches, ChunkReader};
use crate::point_disk::PointDisk;

/// A guest's disk as a source of files, independent of where its bytes are stored.
pub struct GuestSource {
    /// The file name of the disk, for display.
    pub name: String,
    /// For a volume of a machine, this is its mount point.
    pub slot: String,
    /// Its bytes.
    pub disk: Arc<dyn ReadDisk>,
    /// Ranges that the backup omitted. They read as zeros, although the guest stored other data
    /// there.
    pub left_out: RangeSet,
}

/// The disks of a manifest as sources of files. See [`disks`].
#[must_use]
pub fn sources(
    backend: Arc<dyn ReadBackend>,
    sealer: Sealer,
    manifest: &Manifest,
    memory: usize,
) -> Vec<GuestSource> {
    let opened = disks(backend, sealer, manifest, memory).into_iter();
    opened.zip(&manifest.disks).map(|(disk, about)| source_of(Arc::new(disk), about)).collect()
}

pub(crate) fn source_of(disk: Arc<dyn ReadDisk>, about: &DiskManifest) -> GuestSource {
    GuestSource {
        name: about.file_name.clone(),
        slot: about.slot.clone(),
        disk,
        left_out: about.excluded.iter().map(|(at, len)| ByteRange::new(*at, *len)).collect(),
    }
}

/// The disks of a manifest, in its order. Reads nothing yet. All disks together cache up to
/// `memory` bytes of chunks.
///
/// # Panics
/// If called outside a tokio runtime, on which the disks later wait for `backend`.
#[must_use]
pub fn disks(
    backend: Arc<dyn ReadBackend>,
    sealer: Sealer,
    manifest: &Manifest,
    memory: usize,
) -> Vec<PointDisk> {
    disks_of(ChunkReader::new(backend, sealer, ChunkCaches::new(memory)), manifest)
}

pub(crate) fn disks_of(chunks: ChunkReader, manifest: &Manifest) -> Vec<PointDisk> {
    let chunks = Arc::new(chunks);
    let disks = manifest.disks.iter().filter_map(|disk| {
        // The last layer is the complete disk at the recovery point. Opening the manifest fails if
        // a disk has no layers.
        let layer = *disk.layers.last()?;
        let name = format!("disk {} of recovery point {}", disk.file_name, manifest.point);
        Some(PointDisk::new(chunks.clone(), disk, layer, manifest.chunk_size, name))
    });
    disks.collect()
}
