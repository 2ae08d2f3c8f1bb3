//! Sealing and opening: identity, compression and encryption of records.
//!
//! - id: BLAKE3 keyed with the domain's id key, over kind and plaintext (for pages: over kind and the clear bytes and the plaintext).
//! - key: per record, BLAKE3 keyed with the data key of the epoch over a label and the id. Random 96-bit nonces are safe
//!   under it: a record is sealed again only when two hosts meet the same chunk at the same time.
//! - AEAD: AES-256-GCM over the compressed bytes; the header up to the nonce and the clear bytes are associated data.

pub mod patch;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use zeroize::{Zeroize, ZeroizeOnDrop};

use crate::ids::{ChunkId, DomainId, KeyEpoch, WriterId};
use crate::page::Links;
use crate::record::{
    AAD_LEN, CIPHER_AES_256_GCM, Codec, HEADER_LEN, Header, Kind, MAX_PAYLOAD, Record, TAG_LEN,
};

/// zstd level for chunks. Compression is the slowest stage, and higher levels gain little space for
/// the time they cost.
pub const ZSTD_LEVEL: i32 = 1;
/// zstd level for chunks that would otherwise wait for the network. At 256 KiB, level 3 is slower
/// and no smaller.
const THOROUGH_LEVEL: i32 = 2;
/// Minimum length for sampling. Shorter data is always compressed, because a sample would be too
/// small to be reliable.
const SAMPLE_FROM: usize = 16 << 10;

/// A 32-byte key that is wiped when dropped and cannot be printed.
#[derive(Clone, Zeroize, ZeroizeOnDrop)]
pub struct Key32(pub [u8; 32]);

impl std::fmt::Debug for Key32 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key32(..)")
    }
}

/// The keys of a dedup domain: one permanent id key, and one data key per epoch.
#[derive(Debug, Clone)]
pub struct DomainKeys {
    /// The domain.
    pub domain: DomainId,
    /// Key for computing ids.
    pub id_key: Key32,
    /// Keys for sealing content, by epoch. Records of old epochs stay readable.
    pub data_keys: BTreeMap<KeyEpoch, Key32>,
    /// Epoch that seals new records.
    pub current: KeyEpoch,
}

/// Why a record could not be sealed or opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// There is no data key for the record's epoch.
    #[error(
        "record {id:?} was sealed under key epoch {epoch}, which is missing here; after a key rotation, use the newest recovery kit"
    )]
    NoKey {
        /// Id of the record.
        id: ChunkId,
        /// Epoch of the record.
        epoch: KeyEpoch,
    },
    /// The record belongs to another domain.
    #[error("record {id:?} belongs to dedup domain {found}, not to {expected}")]
    Domain {
        /// Id of the record.
        id: ChunkId,
        /// Domain in its header.
        found: DomainId,
        /// Domain of the keys.
        expected: DomainId,
    },
    /// The tag does not match: the key is wrong or the bytes were changed.
    #[error(
        "record {id:?} does not open with the domain's key: wrong key, or its bytes were changed"
    )]
    Forged {
        /// Id of the record.
        id: ChunkId,
    },
    /// The record can be decrypted, but its content does not match its id.
    #[error("record {id:?} holds other bytes than its id names")]
    WrongContent {
        /// Id of the record.
        id: ChunkId,
    },
    /// The record can be decrypted, but does not decompress to the length in its header.
    #[error("record {id:?} does not decompress to the {plain_len} bytes its header names")]
    Codec {
        /// Id of the record.
        id: ChunkId,
        /// Length in the header.
        plain_len: u32,
    },
    /// The content is too long for a record.
    #[error("{len} bytes are too long for one record (largest {MAX_PAYLOAD})")]
    TooLong {
        /// Length of the content, bytes.
        len: usize,
    },
    /// The operating system returned no random bytes.
    #[error("the operating system gave no random bytes")]
    NoRandom,
}

/// Seals and opens the records of one domain for one writer. Cheap to clone; safe to share between threads.
#[derive(Debug, Clone)]
pub struct Sealer {
    keys: Arc<DomainKeys>,
    writer: WriterId,
    level: i32,
}

thread_local! {
    /// Compressed bytes on their way into or out of a record. They stay in the processor's cache.
    static COMPRESSED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    static COMPRESSOR: RefCell<Option<zstd::bulk::Compressor<'static>>> = const { RefCell::new(None) };
    static DECOMPRESSOR: RefCell<Option<zstd::bulk::Decompressor<'static>>> = const { RefCell::new(None) };
}

impl Sealer {
    /// Creates a sealer that uses `keys` and marks records as written by `writer`.
    #[must_use]
    pub fn new(keys: Arc<DomainKeys>, writer: WriterId) -> Self {
        Self { keys, writer, level: ZSTD_LEVEL }
    }

    /// A sealer that takes more time to make smaller records.
    #[must_use]
    pub fn thorough(&self) -> Self {
        Self { level: THOROUGH_LEVEL, ..self.clone() }
    }

    /// The domain.
    #[must_use]
    pub fn domain(&self) -> DomainId {
        self.keys.domain
    }

    /// Id of a data chunk with this plaintext.
    #[must_use]
    pub fn chunk_id(&self, plain: &[u8]) -> ChunkId {
        self.id_of(Kind::Data, &[], plain)
    }

    /// Id of a record of `kind` with these clear and plain bytes.
    #[must_use]
    pub fn id_of(&self, kind: Kind, clear: &[u8], plain: &[u8]) -> ChunkId {
        if kind == Kind::Data {
            return ChunkId(*blake3::keyed_hash(&self.keys.id_key.0, plain).as_bytes());
        }
        let mut hasher = blake3::Hasher::new_keyed(&self.keys.id_key.0);
        hasher.update(b"outrider record id\0");
        hasher.update(&[kind as u8]);
        hasher.update(&(clear.len() as u64).to_le_bytes());
        hasher.update(clear);
        hasher.update(plain);
        ChunkId(*hasher.finalize().as_bytes())
    }

    /// Compresses `plain` if that saves enough space, and seals it under `id`, which must be
    /// [`Sealer::id_of`] the same bytes.
    ///
    /// # Errors
    /// [`SealError::NoKey`], [`SealError::TooLong`], [`SealError::NoRandom`].
    pub fn seal(
        &self,
        kind: Kind,
        id: ChunkId,
        clear: &[u8],
        plain: &[u8],
    ) -> Result<Record, SealError> {
        self.seal_with_nonce(kind, id, clear, plain, random_nonce()?)
    }

    /// Seals a page of `level`.
    ///
    /// # Errors
    /// As [`Sealer::seal`].
    pub fn seal_page(&self, level: u8, children: Vec<ChunkId>) -> Result<Record, SealError> {
        self.seal_links(&Links::Page { level, children })
    }

    /// Seals a page with these links.
    ///
    /// # Errors
    /// As [`Sealer::seal`].
    pub fn seal_links(&self, links: &Links) -> Result<Record, SealError> {
        let clear = links.encode();
        self.seal(Kind::Page, self.id_of(Kind::Page, &clear, &[]), &clear, &[])
    }

    /// Separate from [`Sealer::seal`] only so that golden records can be reproduced.
    pub(crate) fn seal_with_nonce(
        &self,
        kind: Kind,
        id: ChunkId,
        clear: &[u8],
        plain: &[u8],
        nonce: [u8; 12],
    ) -> Result<Record, SealError> {
        self.seal_compressed(kind, id, plain, nonce, |_| clear.to_vec())
    }

    /// `clear_for` gives the clear bytes for the length of the compressed content.
    fn seal_compressed(
        &self,
        kind: Kind,
        id: ChunkId,
        plain: &[u8],
        nonce: [u8; 12],
        clear_for: impl FnOnce(usize) -> Vec<u8>,
    ) -> Result<Record, SealError> {
        let fits = |clear: usize| clear + plain.len().max(64) + TAG_LEN <= MAX_PAYLOAD;
        let assemble = |buffer: &mut [u8]| {
            let (codec, body) = match compress_at(self.level, plain, buffer) {
                Some(len) => (Codec::Zstd, &buffer[..len]),
                None => (Codec::Stored, plain),
            };
            let clear = clear_for(body.len());
            // Budgets count the length of a record, so it must not occupy more memory than that.
            (codec, [&[0; HEADER_LEN], &clear[..], body, &[0; TAG_LEN]].concat(), clear)
        };
        let assembled = fits(0).then(|| with_scratch(plain.len(), assemble));
        let (codec, mut out, clear) = assembled
            .filter(|(.., clear)| fits(clear.len()))
            .ok_or(SealError::TooLong { len: plain.len() })?;
        let start = HEADER_LEN + clear.len();
        let body_len = out.len() - start - TAG_LEN;
        let mut header = Header {
            kind,
            cipher: CIPHER_AES_256_GCM,
            codec,
            key_epoch: self.keys.current,
            plain_len: length(plain.len())?,
            clear_len: length(clear.len())?,
            payload_len: length(clear.len() + body_len + TAG_LEN)?,
            id,
            domain: self.keys.domain,
            writer: self.writer,
            nonce,
            payload_hash: [0; 32],
        };
        let aad = associated(&header.encode()[..AAD_LEN], &clear);
        let key = self.record_key(id, self.keys.current)?;
        let tag = key
            .seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(&aad),
                &mut out[start..start + body_len],
            )
            .map_err(|_| SealError::TooLong { len: plain.len() })?;
        out[start + body_len..].copy_from_slice(tag.as_ref());
        header.payload_hash = *blake3::hash(&out[HEADER_LEN..]).as_bytes();
        out[..HEADER_LEN].copy_from_slice(&header.encode());
        Record::decode_unverified(Bytes::from(out))
            .map_err(|_| SealError::TooLong { len: plain.len() })
    }

    /// Opens a record: authenticates and decompresses it, and checks that its content matches its
    /// id.
    ///
    /// # Errors
    /// [`SealError`]. Retrying with the same replica does not help, but another replica may have a
    /// good copy.
    pub fn open(&self, record: &Record) -> Result<Vec<u8>, SealError> {
        let mut plain = vec![0; record.header().plain_len as usize];
        self.open_into(record, &mut plain)?;
        Ok(plain)
    }

    /// Like [`Sealer::open`], into memory of exactly the content's length. After an error, that memory
    /// holds nothing of use.
    ///
    /// # Errors
    /// As [`Sealer::open`].
    pub fn open_into(&self, record: &Record, plain: &mut [u8]) -> Result<(), SealError> {
        self.unpack(record, plain)?;
        let (kind, id) = (record.header().kind, record.id());
        if matches!(kind, Kind::Data | Kind::Page) && self.id_of(kind, record.clear(), plain) != id
        {
            return Err(SealError::WrongContent { id });
        }
        Ok(())
    }

    /// Authenticates and decompresses, and leaves the check of the content to the caller.
    fn unpack(&self, record: &Record, plain: &mut [u8]) -> Result<(), SealError> {
        let (header, id) = (record.header(), record.id());
        let fits = self.decrypt(record, |body| match header.codec {
            Codec::Stored => (body.len() == plain.len()).then(|| plain.copy_from_slice(body)),
            Codec::Zstd => decompress(body, plain),
        })?;
        if fits.is_none() || plain.len() != header.plain_len as usize {
            return Err(SealError::Codec { id, plain_len: header.plain_len });
        }

        Ok(())
    }

    /// Whether a holder of these keys has sealed the record. This costs much less than opening it.
    #[must_use]
    pub fn is_authentic(&self, record: &Record) -> bool {
        self.decrypt(record, |_| ()).is_ok()
    }

    /// Passes the authenticated, still compressed content to `take`.
    fn decrypt<T>(&self, record: &Record, take: impl FnOnce(&[u8]) -> T) -> Result<T, SealError> {
        let header = record.header();
        let id = header.id;
        if header.domain != self.keys.domain {
            return Err(SealError::Domain { id, found: header.domain, expected: self.keys.domain });
        }
        let key = self.record_key(id, header.key_epoch)?;
        let aad = associated(record.aad_header(), record.clear());
        let nonce = Nonce::assume_unique_for_key(header.nonce);
        with_scratch(record.sealed().len(), |body| {
            body.copy_from_slice(record.sealed());
            let opened = key.open_in_place(nonce, Aad::from(&aad), body);
            opened.map(|body| take(body)).map_err(|_| SealError::Forged { id })
        })
    }

    fn record_key(&self, id: ChunkId, epoch: KeyEpoch) -> Result<LessSafeKey, SealError> {
        let data_key = self.keys.data_keys.get(&epoch).ok_or(SealError::NoKey { id, epoch })?;
        let mut hasher = blake3::Hasher::new_keyed(&data_key.0);
        hasher.update(b"outrider record key\0");
        hasher.update(&id.0);
        let unbound = UnboundKey::new(&AES_256_GCM, hasher.finalize().as_bytes())
            .map_err(|_| SealError::NoKey { id, epoch })?;
        Ok(LessSafeKey::new(unbound))
    }
}

/// Lends this thread's buffer for compressed bytes.
fn with_scratch<T>(len: usize, work: impl FnOnce(&mut [u8]) -> T) -> T {
    COMPRESSED.with_borrow_mut(|buffer| {
        buffer.resize(buffer.len().max(len), 0);
        work(&mut buffer[..len])
    })
}

fn random_nonce() -> Result<[u8; 12], SealError> {
    let mut nonce = [0; 12];
    SystemRandom::new().fill(&mut nonce).map_err(|_| SealError::NoRandom)?;
    Ok(nonce)
}

fn length(len: usize) -> Result<u32, SealError> {
    u32::try_from(len).map_err(|_| SealError::TooLong { len })
}

fn associated(header: &[u8], clear: &[u8]) -> Vec<u8> {
    let mut aad = Vec::with_capacity(header.len() + clear.len());
    aad.extend_from_slice(header);
    aad.extend_from_slice(clear);
    aad
}

/// Compresses into `out`. Returns `None` if that would save less than 1/32 of the length, or if a
/// sample indicates so.
#[must_use]
pub fn compress_into(plain: &[u8], out: &mut [u8]) -> Option<usize> {
    compress_at(ZSTD_LEVEL, plain, out)
}

fn compress_at(level: i32, plain: &[u8], out: &mut [u8]) -> Option<usize> {
    if plain.is_empty() || looks_random(plain) {
        return None;
    }
    let worth = plain.len() - plain.len() / 32;
    let limit = worth.min(out.len());
    COMPRESSOR.with_borrow_mut(|slot| {
        if slot.is_none() {
            *slot = zstd::bulk::Compressor::new(ZSTD_LEVEL).ok();
        }
        // `set_compression_level` would fail after a chunk that did not fit.
        slot.as_mut()?.set_parameter(zstd::zstd_safe::CParameter::CompressionLevel(level)).ok()?;
        // The limited buffer makes zstd fail if the result would not be small enough.
        slot.as_mut()?.compress_to_buffer(plain, &mut out[..limit]).ok()
    })
}

/// Fills `plain` exactly, or fails.
fn decompress(body: &[u8], plain: &mut [u8]) -> Option<()> {
    DECOMPRESSOR.with_borrow_mut(|slot| {
        if slot.is_none() {
            *slot = zstd::bulk::Decompressor::new().ok();
        }
        let len = slot.as_mut()?.decompress_to_buffer(body, plain).ok()?;
        (len == plain.len()).then_some(())
    })
}

/// Whether data looks encrypted or compressed: samples spread over the chunk have an order-0
/// entropy near eight bits per byte. A false negative only costs time, and a false positive only
/// some space.
fn looks_random(plain: &[u8]) -> bool {
    if plain.len() < SAMPLE_FROM {
        return false;
    }
    const PIECE: usize = 1024;
    const PIECES: usize = 8;
    let mut counts = [0u32; 256];
    let step = (plain.len() - PIECE) / (PIECES - 1);
    for i in 0..PIECES {
        for &b in &plain[i * step..i * step + PIECE] {
            counts[usize::from(b)] += 1;
        }
    }
    // Chi-square against a uniform distribution: about 255 for random bytes, thousands for anything zstd can use.
    let expected = (PIECE * PIECES) as f64 / 256.0;
    let chi: f64 = counts.iter().map(|&c| (f64::from(c) - expected).powi(2) / expected).sum();
    chi < 400.0
}

/// Whether a chunk is all zeros. The C library's comparison runs at memory speed in any build.
#[must_use]
pub fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|block| block == &ZEROS[..block.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealer() -> Sealer {
        let keys = DomainKeys {
            domain: DomainId::from_bytes([9; 16]),
            id_key: Key32([1; 32]),
            data_keys: BTreeMap::from([(KeyEpoch(1), Key32([2; 32]))]),
            current: KeyEpoch(1),
        };
        Sealer::new(Arc::new(keys), WriterId([3; 16]))
    }

    fn noise(len: usize) -> Vec<u8> {
        let mut out = vec![0; len];
        blake3::Hasher::new().update(b"noise").finalize_xof().fill(&mut out);
        out
    }

    #[test]
    fn both_levels_compress_also_after_data_that_did_not_shrink() {
        let word = |n: &u8| format!("{:x} ", u32::from(*n).wrapping_mul(0x9e37_79b9) >> (n % 16));
        let text: String = noise(30_000).iter().map(word).collect();
        let size = |s: &Sealer, plain: &[u8]| {
            let record = s.seal(Kind::Data, s.chunk_id(plain), &[], plain).expect("sealed");
            assert_eq!(sealer().open(&record).expect("opened"), plain);
            record.bytes().len()
        };
        let [fast, thorough] = [sealer(), sealer().thorough()].map(|s| {
            assert!(size(&s, &noise(4000)) > 4000);
            size(&s, text.as_bytes())
        });
        assert!(fast != thorough && fast.max(thorough) < text.len() / 2, "{fast}, {thorough}");
    }

    #[test]
    fn what_was_sealed_opens_to_the_same_bytes() {
        let s = sealer();
        for plain in [b"hello".repeat(9000), noise(70_000), vec![], vec![5; 1]] {
            let id = s.chunk_id(&plain);
            let record = s.seal(Kind::Data, id, b"", &plain).expect("seals");
            let record = Record::decode(record.bytes().clone()).expect("verifies");
            assert_eq!(s.open(&record).expect("opens"), plain);
        }
    }

    #[test]
    fn any_flipped_bit_is_noticed() {
        let s = sealer();
        let plain = b"some words that compress ".repeat(50);
        let record = s
            .seal(Kind::Page, s.id_of(Kind::Page, b"links", &plain), b"links", &plain)
            .expect("seals");
        for at in 0..record.bytes().len() {
            let mut bytes = record.bytes().to_vec();
            bytes[at] ^= 0x10;
            assert!(Record::decode(Bytes::from(bytes)).is_err(), "flip at {at} went unnoticed");
        }
    }

    #[test]
    fn a_record_under_another_id_is_refused_even_with_a_good_checksum() {
        let s = sealer();
        let id = s.chunk_id(b"other bytes");
        let record = s.seal(Kind::Data, id, b"", b"these bytes").expect("seals");
        assert_eq!(s.open(&record), Err(SealError::WrongContent { id }));
    }

    #[test]
    fn noise_is_stored_and_text_is_compressed() {
        let s = sealer();
        let n = noise(256 << 10);
        let r = s.seal(Kind::Data, s.chunk_id(&n), b"", &n).expect("seals");
        assert_eq!(r.header().codec, Codec::Stored);
        let t = b"abcdefgh12345678".repeat(16 << 10);
        let r = s.seal(Kind::Data, s.chunk_id(&t), b"", &t).expect("seals");
        assert_eq!(r.header().codec, Codec::Zstd);
        assert!(r.bytes().len() < t.len() / 10);
    }

    #[test]
    fn zeros_are_distinguished_from_almost_zeros() {
        for len in [0, 1, 127, 128, 129, 4096] {
            let mut v = vec![0; len];
            assert!(is_zero(&v));
            if let Some(last) = v.last_mut() {
                *last = 1;
                assert!(!is_zero(&v));
            }
        }
    }
}
