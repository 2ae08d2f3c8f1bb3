//! Reads recovery points of tiny disks, through the product's storage client.
//!
//! A disk is a list of numbers, each the content of one chunk. Its tree has two levels of pages.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use outrider_proto::ids::{CheckpointId, ChunkId, DiskId, JobId, PointId, VmIncarnation, VmKey};
use outrider_proto::manifest::{DiskManifest, Layer, Manifest, ManifestError};
use outrider_proto::page::{FANOUT, records_of};
use outrider_proto::seal::{SealError, Sealer};
use outrider_proto::tree::{self, PageError};
use outrider_repository::{BackendError, get_chunks};
use outrider_storage_client::{ClientError, JobStore};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// The smallest size that the product allows, bytes.
pub(crate) const CHUNK_SIZE: u32 = 64 << 10;
/// The other chunks of a leaf page are holes.
pub(crate) const CHUNKS_PER_LEAF: usize = 2;

/// Marks a content that shares most of its bytes with others, and does not compress to nothing.
pub(crate) const PATCHABLE: u64 = 1 << 10;
/// The contents whose chunks do not compress.
pub(crate) const INCOMPRESSIBLE: std::ops::Range<u64> = 1 << 62..(1 << 62) + PATCHABLE;

/// Why a recovery point cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A record is missing, or no node answers.
    #[error(transparent)]
    Storage(#[from] ClientError),
    /// A chunk is missing in all its forms.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// The manifest does not open.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// A page does not open.
    #[error(transparent)]
    Page(#[from] PageError),
    /// A chunk does not open.
    #[error(transparent)]
    Chunk(#[from] SealError),
}

/// Restores the disk of a recovery point, or its WAL file of this name.
///
/// # Errors
/// [`ReadError`].
pub async fn read_back(
    store: &JobStore,
    sealer: &Sealer,
    manifest: ChunkId,
    file: &str,
) -> Result<Vec<u64>, ReadError> {
    let manifest = Manifest::open(sealer, &store.get(&[manifest]).await?[0])?;
    let file = manifest.stream.as_ref().and_then(|it| it.file(file).or_else(|| it.file("")));
    let top = file.as_ref().map_or_else(|| &manifest.disks[0].layers[0], |it| &it.tree);
    let mut slots = vec![top.root.into()];
    for level in (1..=top.root_level).rev() {
        let pages = store.get(&records_of(&slots)).await?;
        for (slot, page) in std::mem::take(&mut slots).into_iter().zip(&pages) {
            slots.extend(tree::open_page(sealer, page, slot.id, level)?);
        }
        slots.retain(|slot| !slot.id.is_hole());
    }
    store.read_ahead(&records_of(&slots)).await;
    let mut records = &get_chunks(store, &slots).await?[..];
    let number_of = if manifest.stream.is_some() { digest_of } else { content_of };
    slots.into_iter().map(|chunk| Ok(number_of(&sealer.open_chunk(chunk, &mut records)?))).collect()
}

/// The number of a stream, which fits into one chunk.
pub(crate) fn digest_of(stream: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(stream)
}

/// The bytes of a block: its number, then zeros unless it is [`PATCHABLE`].
pub(crate) fn chunk_of(content: u64) -> Vec<u8> {
    let mut chunk = vec![0; CHUNK_SIZE as usize];
    chunk[..8].copy_from_slice(&content.to_le_bytes());
    if INCOMPRESSIBLE.contains(&content) {
        StdRng::seed_from_u64(content).fill_bytes(&mut chunk[8..]);
    } else if content & PATCHABLE != 0 {
        StdRng::seed_from_u64(0).fill_bytes(&mut chunk[4096..7500]);
        // Every fourth content differs from the others too much for a patch.
        (2..12).for_each(|block| chunk[block * 4096] = content.is_multiple_of(4).into());
        chunk[CHUNK_SIZE as usize - 1] = (content % 3) as u8;
    }
    chunk
}

/// The number of a block. 0, which no guest writes, if these are not the bytes of any.
pub(crate) fn content_of(chunk: &[u8]) -> u64 {
    let content = chunk.first_chunk().copied().map(u64::from_le_bytes);
    content.filter(|content| chunk == chunk_of(*content)).unwrap_or(0)
}

/// The manifest of a point with one disk below a page of level 2.
pub(crate) fn manifest(point: PointId, vm: &VmKey, taken_unix_ms: u64, root: ChunkId) -> Manifest {
    let disk = DiskManifest {
        disk_id: DiskId::from_bytes([1; 16]),
        slot: "SCSI 0:0".to_owned(),
        file_name: "disk.vhdx".to_owned(),
        size: (FANOUT * FANOUT) as u64 * u64::from(CHUNK_SIZE),
        logical_sector: 512,
        physical_sector: 4096,
        block_size: 32 << 20,
        fixed: false,
        layers: vec![Layer { root_level: 2, root }],
        excluded: Vec::new(),
        format: Default::default(),
    };
    Manifest {
        point,
        job: JobId::from_bytes(point.to_bytes()),
        vm: vm.clone(),
        vm_name: vm.guid.to_string(),
        incarnation: VmIncarnation(0),
        checkpoint: CheckpointId::from_bytes(point.to_bytes()),
        taken_unix_ms,
        chunk_size: CHUNK_SIZE,
        consistency: "CRASH".to_owned(),
        reasons: Vec::new(),
        tracking_unproven: false,
        config: Vec::new(),
        disks: vec![disk],
        machine: Default::default(),
        tree: Default::default(),
        omitted: Vec::new(),
        content: Default::default(),
        tracking: Vec::new(),
        excluded_disks: Vec::new(),
        guardian_keys: Vec::new(),
        way_back: None,
        stream: None,
    }
}
