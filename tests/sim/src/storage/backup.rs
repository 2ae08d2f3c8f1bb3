//! Reads recovery points of tiny disks, through the product's storage client.
//!
//! A disk is a list of numbers, each the content of one chunk. Its tree has two levels of pages.

use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::{Manifest, ManifestError};
use outrider_proto::seal::{SealError, Sealer};
use outrider_proto::tree::{self, PageError};
use outrider_storage_client::{ClientError, JobStore};

/// The smallest size that the product allows, bytes.
pub(crate) const CHUNK_SIZE: u32 = 64 << 10;
/// The other chunks of a leaf page are holes.
pub(crate) const CHUNKS_PER_LEAF: usize = 2;

/// Why a recovery point cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A record is missing, or no node answers.
    #[error(transparent)]
    Storage(#[from] ClientError),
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

/// Restores the disk of a recovery point.
///
/// # Errors
/// [`ReadError`].
pub async fn read_back(
    store: &JobStore,
    sealer: &Sealer,
    manifest: ChunkId,
) -> Result<Vec<u64>, ReadError> {
    let manifest = Manifest::open(sealer, &store.get(&[manifest]).await?[0])?;
    let mut ids = vec![manifest.disks[0].layers[0].root];
    for level in [2, 1] {
        let pages = store.get(&ids).await?;
        for (id, page) in std::mem::take(&mut ids).into_iter().zip(&pages) {
            ids.extend(tree::open_page(sealer, page, id, level)?);
        }
        ids.retain(|id| !id.is_hole());
    }
    store.read_ahead(&ids).await;
    let mut disk = Vec::new();
    for chunk in store.get(&ids).await? {
        disk.push(content_of(&sealer.open(&chunk)?));
    }
    Ok(disk)
}

/// The bytes of a block: its number, then zeros.
pub(crate) fn chunk_of(content: u64) -> Vec<u8> {
    let mut chunk = vec![0; CHUNK_SIZE as usize];
    chunk[..8].copy_from_slice(&content.to_le_bytes());
    chunk
}

/// The number of a block. 0, which no guest writes, if these are not the bytes of any.
pub(crate) fn content_of(chunk: &[u8]) -> u64 {
    let content = chunk.first_chunk().copied().map(u64::from_le_bytes);
    content.filter(|content| chunk == chunk_of(*content)).unwrap_or(0)
}
