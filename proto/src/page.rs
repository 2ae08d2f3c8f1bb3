//! Pages: the inner nodes and leaves of a disk's chunk tree, and the links of a manifest.
//!
//! The clear bytes of a page are its *links*, so that storage nodes can walk a tree without a key.
//! The sealed part is empty and only authenticates the links. A disk of `n` chunks has `ceil(n /
//! 128)` leaf pages, and as many inner levels as are needed to reach a single root page. A subtree
//! of zeros is represented by the hole id, and nothing is stored for it.
//!
//! ```text
//! links:  0 1 version (1) · 1 1 node: 1 page, 3 manifest · 2 1 level (page: 1 leaf, 2.. inner; manifest: 0) · 3 1 zero
//!         4 4 count · then, page: count x 32 byte id (children of level - 1; level 0 is data)
//!                       manifest: count x (1 byte level of the child, 32 byte id)
//! version 2, a leaf page with patches: as above, then 4 count · count x (1 position, 32 base, 32 blocks), ascending
//! ```

use crate::ids::ChunkId;
use crate::wire::{DecodeError, Put, Reader};

/// Maximum number of children of a page.
pub const FANOUT: usize = 128;
/// Version of links without patches.
pub const LINKS_VERSION: u8 = 1;
/// Version of a leaf page with patches.
pub const VERSION_WITH_PATCHES: u8 = 2;
/// Maximum number of links in a manifest: configuration chunks, and one tree per layer of each
/// disk.
pub const MAX_MANIFEST_LINKS: usize = 65_536;
/// Maximum height of a tree: 128^6 chunks of 64 KiB are far more than 64 TiB.
pub const MAX_LEVEL: u8 = 6;

const NODE_PAGE: u8 = 1;
const NODE_MANIFEST: u8 = 3;

/// A child of a page or manifest: its level (0 = data chunk) and id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// 0: a data chunk; 1: a leaf page; 2..: an inner page.
    pub level: u8,
    /// Id; [`ChunkId::HOLE`] for zeros.
    pub id: ChunkId,
}

/// The two data records that stand for a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Patch {
    /// A whole chunk of the same length.
    pub base: ChunkId,
    /// The blocks that differ from it.
    pub blocks: ChunkId,
}

/// A chunk of a disk, and how it is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ChunkRef {
    /// Id of the content. With a patch, no record need have it.
    pub id: ChunkId,
    /// `None` if the chunk is a record of its own.
    pub patch: Option<Patch>,
}

impl ChunkRef {
    /// A chunk of zeros.
    pub const HOLE: Self = Self { id: ChunkId::HOLE, patch: None };

    /// The whole chunk among its records.
    #[must_use]
    pub fn base(&self) -> ChunkId {
        self.patch.map_or(self.id, |patch| patch.base)
    }

    /// The records that it needs, the base first.
    pub fn records(&self) -> impl Iterator<Item = ChunkId> + use<> {
        std::iter::once(self.base())
            .chain(self.patch.map(|patch| patch.blocks))
            .filter(|id| !id.is_hole())
    }
}

impl From<ChunkId> for ChunkRef {
    fn from(id: ChunkId) -> Self {
        Self { id, patch: None }
    }
}

/// The records that these chunks need, in their order.
#[must_use]
pub fn records_of(chunks: &[ChunkRef]) -> Vec<ChunkId> {
    chunks.iter().flat_map(ChunkRef::records).collect()
}

/// The clear bytes of a page or manifest record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Links {
    /// A page: up to 128 children of `level - 1`.
    Page {
        /// 1 for a leaf page.
        level: u8,
        /// Children in order; positions past the end of the disk are absent.
        children: Vec<ChunkId>,
    },
    /// A leaf page. Without a patch, it is encoded as [`Self::Page`].
    Leaf(Vec<ChunkRef>),
    /// A manifest: children of any level.
    Manifest(Vec<Link>),
}

impl Links {
    /// Encodes the links.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Page { level, children } => {
                out.extend_from_slice(&[LINKS_VERSION, NODE_PAGE, *level, 0]);
                out.put_u32(children.len() as u32);
                for id in children {
                    out.extend_from_slice(&id.0);
                }
            }
            Self::Leaf(chunks) => {
                out = Self::Page { level: 1, children: chunks.iter().map(|it| it.id).collect() }
                    .encode();
                let patches: Vec<_> =
                    (0..).zip(chunks).filter_map(|(at, it)| Some((at, it.patch?))).collect();
                if !patches.is_empty() {
                    out[0] = VERSION_WITH_PATCHES;
                    out.put_u32(patches.len() as u32);
                }
                for (position, Patch { base, blocks }) in patches {
                    out.push(position);
                    out.extend(base.0.iter().chain(&blocks.0));
                }
            }
            Self::Manifest(links) => {
                out.extend_from_slice(&[LINKS_VERSION, NODE_MANIFEST, 0, 0]);
                out.put_u32(links.len() as u32);
                for link in links {
                    out.push(link.level);
                    out.extend_from_slice(&link.id.0);
                }
            }
        }
        out
    }

    /// Decodes the clear bytes of a record of kind page. Other crates read pages through
    /// [`crate::tree`].
    pub(crate) fn decode(clear: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader::new("links", clear);
        let version = r.u8()?;
        if !(LINKS_VERSION..=VERSION_WITH_PATCHES).contains(&version) {
            return Err(value(
                "links version",
                version,
                "1 or 2 (a newer release wrote this: upgrade)",
            ));
        }
        let node = r.u8()?;
        let level = r.u8()?;
        let _zero = r.u8()?;
        let links = match node {
            NODE_PAGE => {
                let count = r.count(ChunkId::LEN)?;
                if count > FANOUT {
                    return Err(value("page child count", count, "at most 128"));
                }
                if level == 0 || level > MAX_LEVEL {
                    return Err(value("page level", level, "1 to 6"));
                }
                let children =
                    (0..count).map(|_| Ok(ChunkId(r.array()?))).collect::<Result<_, _>>()?;
                Self::Page { level, children }
            }
            NODE_MANIFEST => {
                let count = r.count(1 + ChunkId::LEN)?;
                if count > MAX_MANIFEST_LINKS {
                    return Err(value("manifest link count", count, "at most 65536"));
                }
                let links = (0..count)
                    .map(|_| Ok(Link { level: r.u8()?, id: ChunkId(r.array()?) }))
                    .collect::<Result<Vec<_>, DecodeError>>()?;
                if let Some(bad) = links.iter().find(|l| l.level > MAX_LEVEL) {
                    return Err(value("manifest link level", bad.level, "0 to 6"));
                }
                Self::Manifest(links)
            }
            n => return Err(value("links node", n, "1 or 3")),
        };
        let links = match links {
            _ if version == LINKS_VERSION => links,
            Self::Page { level: 1, children } => Self::Leaf(with_patches(children, &mut r)?),
            _ => return Err(value("links version", version, "1, except in a leaf page")),
        };
        r.finish()?;
        Ok(links)
    }

    /// The records that it refers to.
    pub(crate) fn children(self) -> Vec<Link> {
        let at_level =
            |level, ids: Vec<ChunkId>| ids.into_iter().map(|id| Link { level, id }).collect();
        let mut links: Vec<Link> = match self {
            Self::Page { level, children } => at_level(level - 1, children),
            Self::Leaf(chunks) => at_level(0, records_of(&chunks)),
            Self::Manifest(links) => links,
        };
        links.retain(|link| !link.id.is_hole());
        links
    }
}

fn with_patches(ids: Vec<ChunkId>, r: &mut Reader<'_>) -> Result<Vec<ChunkRef>, DecodeError> {
    let mut chunks: Vec<_> = ids.into_iter().map(ChunkRef::from).collect();
    let mut next = 0;
    for _ in 0..r.count(1 + 2 * ChunkId::LEN)? {
        let (position, base, blocks) =
            (usize::from(r.u8()?), ChunkId(r.array()?), ChunkId(r.array()?));
        let is_valid = |chunk: &&mut ChunkRef| {
            position >= next && ![chunk.id, base, blocks].contains(&ChunkId::HOLE)
        };
        let chunk = chunks.get_mut(position).filter(is_valid);
        chunk
            .ok_or_else(|| value("patch position", position, "ascending, and without holes"))?
            .patch = Some(Patch { base, blocks });
        next = position + 1;
    }
    Ok(chunks)
}

fn value(what: &'static str, found: impl ToString, expected: &'static str) -> DecodeError {
    DecodeError::Value { what, found: found.to_string(), expected }
}

/// Number of chunks of a disk.
#[must_use]
pub const fn chunks_of(disk_bytes: u64, chunk_size: u32) -> u64 {
    disk_bytes.div_ceil(chunk_size as u64)
}

/// Number of leaf pages of a disk; at least one, so that an empty disk has a tree too.
#[must_use]
pub const fn leaves_of(disk_bytes: u64, chunk_size: u32) -> u64 {
    let n = chunks_of(disk_bytes, chunk_size).div_ceil(FANOUT as u64);
    if n == 0 { 1 } else { n }
}

/// Level of the tree's root page: 1 when one leaf page holds the whole disk.
#[must_use]
pub const fn root_level(disk_bytes: u64, chunk_size: u32) -> u8 {
    let mut pages = leaves_of(disk_bytes, chunk_size);
    let mut level = 1;
    while pages > 1 {
        pages = pages.div_ceil(FANOUT as u64);
        level += 1;
    }
    level
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn tree_shapes_are_as_documented() {
        let chunk = 256 << 10;
        assert_eq!((leaves_of(0, chunk), root_level(0, chunk)), (1, 1));
        assert_eq!((leaves_of(1, chunk), root_level(1, chunk)), (1, 1));
        assert_eq!(leaves_of(128 * (256 << 10) + 1, chunk), 2);
        assert_eq!(root_level(128 * (256 << 10) + 1, chunk), 2);
        assert!(root_level(64 << 40, 64 << 10) <= MAX_LEVEL);
    }

    proptest! {
        #[test]
        fn links_round_trip(level in 1u8..=6, ids in prop::collection::vec(any::<[u8; 32]>(), 0..=128)) {
            let page = Links::Page { level, children: ids.iter().map(|i| ChunkId(*i)).collect() };
            prop_assert_eq!(Links::decode(&page.encode()).unwrap(), page);
            let manifest = Links::Manifest(ids.iter().map(|i| Link { level, id: ChunkId(*i) }).collect());
            prop_assert_eq!(Links::decode(&manifest.encode()).unwrap(), manifest);
        }

        #[test]
        fn no_bytes_make_the_decoder_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = Links::decode(&bytes);
        }
    }
}
