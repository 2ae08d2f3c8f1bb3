//! A root: makes a recovery point complete, and names all packs that hold its records.
//!
//! ```text
//! 4 magic "ORP1" · 4 length of the header · header (JSON) · 16 bytes for each pack, ascending
//! ```
//! The digest in its name covers all before the packs; the header has the digest of the packs.

use std::collections::BTreeSet;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use outrider_proto::ids::{ChunkId, PointId};
use outrider_proto::wire::Put;
use serde::{Deserialize, Serialize};

use super::{Digest, MAX_OBJECT_BYTES, ObjectKind, ObjectName};

const MAGIC: [u8; 4] = *b"ORP1";
const PREAMBLE_LEN: usize = MAGIC.len() + 4;

/// A recovery point as a copy needs it. Nothing in it reveals a name or a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PointSource {
    /// Id of the point.
    pub id: PointId,
    /// Id of its manifest.
    pub manifest: ChunkId,
    /// When its checkpoint was made.
    pub taken_unix_ms: u64,
    /// From [`outrider_proto::target::seal_description`].
    pub description: Vec<u8>,
    /// The keys of its dedup domain as the coordinators store them: only the kit opens them.
    pub wrapped_keys: Vec<u8>,
}

/// The part of a root that a listing reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RootHeader {
    pub(crate) source: PointSource,
    /// Size of the records that the point refers to.
    pub(crate) stored_bytes: u64,
    pub(crate) pack_count: u64,
    packs_digest: Digest,
}

#[derive(Serialize, Deserialize)]
struct HeaderJson {
    point: PointId,
    manifest: String,
    taken_unix_ms: u64,
    description: String,
    keys: String,
    stored_bytes: u64,
    packs: u64,
    packs_digest: String,
    salt: String,
}

impl RootHeader {
    /// Length of all before the packs, from the first bytes of a root.
    pub(crate) fn len_from_start(start: &[u8]) -> Option<usize> {
        let len = u32::from_le_bytes(*start.strip_prefix(&MAGIC)?.first_chunk()?);
        (u64::from(len) <= MAX_OBJECT_BYTES).then(|| PREAMBLE_LEN + len as usize)
    }

    /// Decodes the header at the start of a root; `None` unless it matches the name.
    pub(crate) fn decode(name: &ObjectName, start: &[u8]) -> Option<Self> {
        let bytes = start.get(..Self::len_from_start(start)?)?;
        let json: HeaderJson = serde_json::from_slice(&bytes[PREAMBLE_LEN..]).ok()?;
        if Digest::of(bytes) != name.digest || json.point.to_string() != name.label {
            return None;
        }
        let source = PointSource {
            id: json.point,
            manifest: json.manifest.parse().ok()?,
            taken_unix_ms: json.taken_unix_ms,
            description: BASE64_STANDARD.decode(json.description).ok()?,
            wrapped_keys: BASE64_STANDARD.decode(json.keys).ok()?,
        };
        let packs_digest = Digest::parse(&json.packs_digest)?;
        Some(Self { source, stored_bytes: json.stored_bytes, pack_count: json.packs, packs_digest })
    }

    /// Whether both name the same packs for the same manifest.
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        (self.source.manifest, self.packs_digest) == (other.source.manifest, other.packs_digest)
    }
}

/// A whole root.
#[derive(Debug, Clone)]
pub(crate) struct Root {
    pub(crate) name: ObjectName,
    pub(crate) header: RootHeader,
    pub(crate) packs: Vec<Digest>,
    pub(crate) bytes: Bytes,
}

impl Root {
    pub(crate) fn new(
        source: &PointSource,
        packs: &BTreeSet<Digest>,
        stored_bytes: u64,
        salt: [u8; 16],
    ) -> Self {
        let list = Digest::encode_list(packs);
        let json = HeaderJson {
            point: source.id,
            manifest: source.manifest.to_string(),
            taken_unix_ms: source.taken_unix_ms,
            description: BASE64_STANDARD.encode(&source.description),
            keys: BASE64_STANDARD.encode(&source.wrapped_keys),
            stored_bytes,
            packs: packs.len() as u64,
            packs_digest: Digest::of(&list).to_string(),
            salt: hex::encode(salt),
        };
        let json = serde_json::to_vec(&json).expect("a header has text keys only");
        let mut bytes = MAGIC.to_vec();
        bytes.put_u32(json.len() as u32);
        bytes.extend_from_slice(&json);
        let name = ObjectName::of(ObjectKind::Root, &source.id.to_string(), &bytes);
        bytes.extend_from_slice(&list);
        Self::decode(&name, &bytes.into())
            .expect("a root matches the name that was derived from it")
    }

    /// `None` unless all bytes match the name.
    pub(crate) fn decode(name: &ObjectName, bytes: &Bytes) -> Option<Self> {
        let header = RootHeader::decode(name, bytes)?;
        let list = &bytes[RootHeader::len_from_start(bytes)?..];
        (Digest::of(list) == header.packs_digest).then(|| Self {
            name: name.clone(),
            header,
            packs: Digest::decode_list(list),
            bytes: bytes.clone(),
        })
    }
}
