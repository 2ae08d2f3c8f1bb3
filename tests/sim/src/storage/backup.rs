//! Reads recovery points of tiny disks, through the product's storage client.
//!
//! A disk is a list of numbers, each the content of one chunk. Its tree has two levels of pages.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::{Manifest, ManifestError};
use outrider_proto::page::records_of;
use outrider_proto::seal::{SealError, Sealer};
use outrider_proto::tree::{self, PageError};
use outrider_storage_client::{ClientError, JobStore};
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};

/// The smallest size that the product allows, bytes.
pub(crate) const CHUNK_SIZE: u32 = 64 << 10;
/// The other chunks of a leaf page are holes.
pub(crate) const CHUNKS_PER_LEAF: usize = 2;

/// Marks a content that shares most of its bytes with others, and does not compress to nothing.
pub(crate) const PATCHABLE: u64 = 1 << 10;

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
    let top = manifest.stream.as_ref().map_or_else(|| &manifest.disks[0].layers[0], |it| &it.tree);
    let mut slots = vec![top.root.into()];
    for level in (1..=top.root_level).rev() {
        let pages = store.get(&records_of(&slots)).await?;
        for (slot, page) in std::mem::take(&mut slots).into_iter().zip(&pages) {
            slots.extend(tree::open_page(sealer, page, slot.id, level)?);
        }
        slots.retain(|slot| !slot.id.is_hole());
    }
    store.read_ahead(&records_of(&slots)).await;
    let mut records = &store.get(&records_of(&slots)).await?[..];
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
    if content & PATCHABLE != 0 {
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
