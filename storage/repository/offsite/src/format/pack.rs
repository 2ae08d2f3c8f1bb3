//! A pack: sealed records, one after another, followed by their index.
//!
//! ```text
//! records · count x (32 id, 4 length) · 16 salt · 4 count · 4 magic "ORK1"
//! ```
//! The name of a pack is the digest of all that follows the records.

use bytes::Bytes;
use outrider_proto::ids::ChunkId;
use outrider_proto::record::{Header, MAGIC as RECORD_MAGIC, Record};
use outrider_proto::wire::{Put, Reader};

use super::{Digest, MAX_OBJECT_BYTES};

const MAGIC: [u8; 4] = *b"ORK1";
const ENTRY_LEN: usize = ChunkId::LEN + 4;
const TRAILER_LEN: usize = 16 + 4 + MAGIC.len();

/// The place of a record in its pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    pub(crate) id: ChunkId,
    pub(crate) offset: u32,
    pub(crate) len: u32,
}

/// An index that matches the name of its pack.
#[derive(Debug, Clone)]
pub(crate) struct PackIndex {
    pub(crate) bytes: Bytes,
    pub(crate) entries: Vec<IndexEntry>,
    /// Size of the whole pack.
    pub(crate) pack_bytes: u64,
}

impl PackIndex {
    /// Length of the index, from the last bytes of a pack.
    pub(crate) fn len_from_tail(tail: &[u8]) -> Option<usize> {
        let count = u32::from_le_bytes(*tail.strip_suffix(&MAGIC)?.last_chunk()?);
        let len = u64::from(count) * ENTRY_LEN as u64 + TRAILER_LEN as u64;
        (len <= MAX_OBJECT_BYTES).then_some(len as usize)
    }

    /// Decodes the index at the end of `tail`; `None` unless it is that of the pack `digest`.
    pub(crate) fn decode(digest: Digest, tail: &[u8]) -> Option<Self> {
        let bytes = &tail[tail.len().checked_sub(Self::len_from_tail(tail)?)?..];
        if Digest::of(bytes) != digest {
            return None;
        }
        let mut reader = Reader::new("pack index", &bytes[..bytes.len() - TRAILER_LEN]);
        let (mut entries, mut offset) = (Vec::new(), 0_u32);
        while reader.remaining() > 0 {
            let (id, len) = (ChunkId(reader.array().ok()?), reader.u32().ok()?);
            entries.push(IndexEntry { id, offset, len });
            offset = offset.checked_add(len)?;
        }
        let pack_bytes = u64::from(offset) + bytes.len() as u64;
        let is_possible = pack_bytes <= MAX_OBJECT_BYTES;
        is_possible.then(|| Self { bytes: Bytes::copy_from_slice(bytes), entries, pack_bytes })
    }
}

/// Collects the records of one pack.
#[derive(Debug, Default)]
pub(crate) struct PackBuilder {
    content: Vec<u8>,
    index: Vec<u8>,
}

impl PackBuilder {
    /// Builds in the memory of an uploaded pack, which spares the page faults of fresh memory.
    pub(crate) fn reusing(uploaded: Option<Bytes>) -> Self {
        let unshared = uploaded.and_then(|content| content.try_into_mut().ok());
        let mut content = unshared.map(Vec::from).unwrap_or_default();
        content.clear();
        Self { content, index: Vec::new() }
    }

    /// `capacity` is the expected size of the pack.
    pub(crate) fn push(&mut self, record: &Record, capacity: usize) {
        self.content.reserve_exact(capacity.saturating_sub(self.content.len()));
        self.content.extend_from_slice(record.bytes());
        self.index.extend_from_slice(&record.id().0);
        self.index.put_u32(record.bytes().len() as u32);
    }

    /// Size of the pack so far, without the trailer.
    pub(crate) fn len(&self) -> usize {
        self.content.len() + self.index.len()
    }

    pub(crate) fn finish(self, salt: [u8; 16]) -> (Digest, Bytes) {
        let Self { mut content, mut index } = self;
        let count = (index.len() / ENTRY_LEN) as u32;
        index.extend_from_slice(&salt);
        index.put_u32(count);
        index.extend_from_slice(&MAGIC);
        content.extend_from_slice(&index);
        (Digest::of(&index), content.into())
    }
}

/// The record `id`, if these bytes are an intact one.
pub(crate) fn record(id: ChunkId, bytes: Bytes) -> Option<Record> {
    Record::decode(bytes).ok().filter(|record| record.id() == id)
}

/// Finds the intact records of a pack without its index.
pub(crate) fn scan(content: &Bytes) -> Vec<IndexEntry> {
    let record_at = |offset: usize| {
        let rest = Some(&content[offset..]).filter(|rest| rest.starts_with(&RECORD_MAGIC))?;
        let header = Header::decode(rest).ok().filter(|it| it.record_len() <= rest.len())?;
        record(header.id, content.slice(offset..offset + header.record_len()))
    };
    let (mut entries, mut offset) = (Vec::new(), 0);
    while offset < content.len() {
        let Some(record) = record_at(offset) else {
            offset += 1;
            continue;
        };
        let len = record.bytes().len();
        entries.push(IndexEntry { id: record.id(), offset: offset as u32, len: len as u32 });
        offset += len;
    }
    entries
}

/// Whether the index and all records of a pack are intact.
pub(crate) fn is_intact(digest: Digest, content: &Bytes) -> bool {
    let has = |entry: &IndexEntry| {
        let start = entry.offset as usize;
        record(entry.id, content.slice(start..start + entry.len as usize)).is_some()
    };
    PackIndex::decode(digest, content).is_some_and(|index| {
        index.pack_bytes == content.len() as u64 && index.entries.iter().all(has)
    })
}
