//! Patches: a chunk stored as the blocks in which it differs from a whole one, its *base*.
//!
//! A backup may not read stored data, and change tracking is only a hint. So the clear bytes of a base are
//! a *fingerprint* of each block. A fingerprint is bound to the keys, the base's id and the position: a
//! damaged, forged or misplaced one matches nothing, and only makes the patch larger.
//!
//! The blocks are an ordinary data chunk: a bit for each block of the base, lowest first, and then the
//! blocks whose bit is set.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use super::{SealError, Sealer, random_nonce};
use crate::ids::ChunkId;
use crate::page::ChunkRef;
use crate::record::{Kind, Record};

/// The unit of a patch, bytes.
pub const BLOCK_LEN: usize = 4096;
const FINGERPRINT_LEN: usize = 12;
/// Length of the fingerprints of the largest chunk, bytes.
pub const MAX_FINGERPRINTS_LEN: usize = (4 << 20) / BLOCK_LEN * FINGERPRINT_LEN;
/// Fingerprints take at most this part of a record, as a divisor. Smaller records are not worth a patch.
const MAX_OVERHEAD_DIVISOR: usize = 16;
/// A patch holds at most this part of the blocks, as a divisor. With more, the chunk becomes a new base.
const MAX_PATCH_DIVISOR: usize = 2;

impl Sealer {
    /// Seals a data chunk so that it can be a base, if it consists of whole blocks. A patch never does.
    ///
    /// # Errors
    /// As [`Sealer::seal`].
    pub fn seal_base(&self, id: ChunkId, plain: &[u8]) -> Result<Record, SealError> {
        self.seal_compressed(Kind::Data, id, plain, random_nonce()?, |compressed| {
            match fingerprints_len(plain) {
                Some(len) if len <= compressed / MAX_OVERHEAD_DIVISOR => {
                    self.fingerprints(id, plain).flatten().collect()
                }
                _ => Vec::new(),
            }
        })
    }

    /// The blocks that turn `base` into `plain`. `None` if a patch does not pay off.
    #[must_use]
    pub fn diff(&self, base: ChunkId, fingerprints: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        fingerprints_len(plain).filter(|len| *len == fingerprints.len())?;
        let count = plain.len() / BLOCK_LEN;
        let pairs = self.fingerprints(base, plain).zip(fingerprints.as_chunks().0).enumerate();
        let changed = pairs.filter(|(_, (new, old))| new != *old).map(|(block, _)| block);
        let changed: Vec<usize> = changed.take(count / MAX_PATCH_DIVISOR + 1).collect();
        if !(1..=count / MAX_PATCH_DIVISOR).contains(&changed.len()) {
            return None;
        }
        let mut blocks = vec![0; count.div_ceil(8)];
        blocks.reserve_exact(changed.len() * BLOCK_LEN);
        for block in changed {
            blocks[block / 8] |= 1 << (block % 8);
            blocks.extend_from_slice(&plain[block * BLOCK_LEN..][..BLOCK_LEN]);
        }
        Some(blocks)
    }

    /// Takes the [records](ChunkRef::records) of a chunk from the front of `records`, and opens them.
    /// A patched chunk may also be there whole.
    ///
    /// # Errors
    /// As [`Sealer::open`].
    pub fn open_chunk(
        &self,
        chunk: ChunkRef,
        records: &mut &[Record],
    ) -> Result<Vec<u8>, SealError> {
        let mut plain = vec![0; records.first().map_or(0, |base| base.header().plain_len as usize)];
        self.open_chunk_into(chunk, records, &mut plain)?;
        Ok(plain)
    }

    /// Like [`Sealer::open_chunk`], into memory of exactly the chunk's length.
    ///
    /// # Errors
    /// As [`Sealer::open`].
    pub fn open_chunk_into(
        &self,
        chunk: ChunkRef,
        records: &mut &[Record],
        plain: &mut [u8],
    ) -> Result<(), SealError> {
        let is_whole = records.first().is_some_and(|first| first.id() == chunk.id);
        let chunk = if is_whole && chunk.base() != chunk.id { chunk.id.into() } else { chunk };
        let mut next = |id| {
            records
                .split_off_first()
                .filter(|it| it.id() == id)
                .ok_or(SealError::WrongContent { id })
        };
        self.unpack(next(chunk.base())?, plain)?;
        if let Some(patch) = chunk.patch {
            let record = next(patch.blocks)?;
            let mut blocks = vec![0; record.header().plain_len as usize];
            self.unpack(record, &mut blocks)?;
            apply(&blocks, plain).ok_or(SealError::WrongContent { id: patch.blocks })?;
        }
        if self.chunk_id(plain) == chunk.id {
            Ok(())
        } else {
            Err(SealError::WrongContent { id: chunk.id })
        }
    }

    /// The tag of AES-GCM is a keyed hash that, unlike BLAKE3, runs at full speed on so short an input.
    /// It is linear, so only a hash of it is stored.
    fn fingerprints(
        &self,
        base: ChunkId,
        plain: &[u8],
    ) -> impl Iterator<Item = [u8; FINGERPRINT_LEN]> {
        let mut key = blake3::Hasher::new_derive_key("outrider block fingerprints");
        let key = key.update(&self.keys.id_key.0).update(&base.0).finalize();
        let key =
            LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_bytes()).expect("32 bytes"));
        (0_u32..).zip(plain.as_chunks::<BLOCK_LEN>().0).map(move |(position, block)| {
            let (mut nonce, mut copy) = ([0; 12], *block);
            nonce[..4].copy_from_slice(&position.to_le_bytes());
            let tag = key.seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::empty(),
                &mut copy,
            );
            *blake3::hash(tag.expect("a short input").as_ref())
                .as_bytes()
                .first_chunk()
                .expect("32 bytes")
        })
    }
}

fn fingerprints_len(plain: &[u8]) -> Option<usize> {
    plain.len().is_multiple_of(BLOCK_LEN).then_some(plain.len() / BLOCK_LEN * FINGERPRINT_LEN)
}

/// Turns the content of a base into that of the patched chunk. `None` if the patch does not fit.
pub fn apply(patch: &[u8], chunk: &mut [u8]) -> Option<()> {
    let (bits, mut blocks) = patch.split_at_checked((chunk.len() / BLOCK_LEN).div_ceil(8))?;
    for (at, block) in chunk.as_chunks_mut::<BLOCK_LEN>().0.iter_mut().enumerate() {
        if bits[at / 8] & (1 << (at % 8)) != 0 {
            block.copy_from_slice(blocks.split_off(..BLOCK_LEN)?);
        }
    }
    blocks.is_empty().then_some(())
}

#[cfg(test)]
mod tests;
