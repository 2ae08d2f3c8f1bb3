//! Opens the disks of a recovery point.

use std::sync::Arc;

use outrider_disk::{ByteRange, RangeSet, ReadDisk};
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::Manifest;
use outrider_proto::record::Record;
use outrider_proto::seal::Sealer;
use outrider_storage_client::{ClientError, JobStore};
use tokio::runtime::Handle;

use crate::chunks::{ChunkReader, RecordSource};
use crate::error::{Cause, ReadError};
use crate::point_disk::PointDisk;

/// A guest's disk as a source of files, independent of where its bytes are stored.
pub struct GuestSource {
    /// The file name of the disk, for display.
    pub name: String,
    /// Its bytes.
    pub disk: Arc<dyn ReadDisk>,
    /// Ranges that the backup omitted. They read as zeros, although the guest stored other data
    /// there.
    pub left_out: RangeSet,
}

/// Opens the disks of a recovery point, in the order of the VM's slots. Reads only the manifest.
/// `store` needs a ticket that allows reading data. All disks together cache up to `memory` bytes
/// of chunks.
///
/// # Errors
/// [`ReadError`].
///
/// # Panics
/// If called outside a tokio runtime.
pub async fn open(
    store: JobStore,
    sealer: Sealer,
    manifest: ChunkId,
    memory: usize,
) -> Result<Vec<GuestSource>, ReadError> {
    let store = Stored { store, runtime: Handle::current() };
    let of_store = |e: ClientError| ReadError::Store(e.into());
    let record = Box::pin(store.store.get(&[manifest])).await.map_err(of_store)?.pop();
    let manifest = Manifest::open(&sealer, &record.ok_or_else(|| of_store(ClientError::Closed))?)?;
    Ok(sources(Arc::new(store), sealer, &manifest, memory))
}

/// Like [`open`], for a manifest that was read already, and chunks from anywhere.
#[must_use]
pub fn sources(
    source: Arc<dyn RecordSource>,
    sealer: Sealer,
    manifest: &Manifest,
    memory: usize,
) -> Vec<GuestSource> {
    let opened = disks(source, sealer, manifest, memory).into_iter();
    let sources = opened.zip(&manifest.disks).map(|(source, disk)| GuestSource {
        name: disk.file_name.clone(),
        disk: Arc::new(source),
        left_out: disk.excluded.iter().map(|(at, len)| ByteRange::new(*at, *len)).collect(),
    });
    sources.collect()
}

/// The disks of a manifest, in its order. Reads nothing yet. All disks together cache up to
/// `memory` bytes of chunks.
#[must_use]
pub fn disks(
    source: Arc<dyn RecordSource>,
    sealer: Sealer,
    manifest: &Manifest,
    memory: usize,
) -> Vec<PointDisk> {
    let chunks = Arc::new(ChunkReader::new(source, sealer, memory));
    let disks = manifest.disks.iter().filter_map(|disk| {
        // The last layer is the complete disk at the recovery point. Opening the manifest fails if
        // a disk has no layers.
        let layer = *disk.layers.last()?;
        let name = format!("disk {} of recovery point {}", disk.file_name, manifest.point);
        Some(PointDisk::new(chunks.clone(), disk, layer, manifest.chunk_size, name))
    });
    disks.collect()
}

/// A job's session with storage, used from threads that may block.
struct Stored {
    store: JobStore,
    runtime: Handle,
}

impl RecordSource for Stored {
    fn records(&self, ids: &[ChunkId]) -> Result<Vec<Record>, Cause> {
        Ok(self.runtime.block_on(self.store.get(ids))?)
    }
}
