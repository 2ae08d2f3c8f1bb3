//! Walks the tree of a recovery point. Every reader of pages uses this module, so a change of their
//! format has to be right here and in [`crate::page`] only.
//!
//! | to | use |
//! | --- | --- |
//! | reach every record below some manifests | [`TreeWalk`] |
//! | descend in an order of one's own, as GC's mark phase and the scrub do | [`children`], [`children_of_page`] |
//! | find the chunk at an offset of a disk | [`ancestor`], [`open_page`] |
//!
//! Nothing here does I/O. The caller fetches the records, and decides what a missing or malformed
//! page means. Only [`open_page`] needs a key, and only it authenticates the links.

use std::collections::{HashMap, HashSet};

use crate::ids::ChunkId;
use crate::page::{ChunkRef, FANOUT, Link, Links};
use crate::record::Record;
use crate::seal::{SealError, Sealer};
use crate::wire::DecodeError;

/// Why a record cannot be used as a page.
#[derive(Debug, thiserror::Error)]
pub enum PageError {
    /// Its links cannot be decoded.
    #[error("page {id:?} of the recovery point is malformed: {source}")]
    Malformed {
        /// Id of the record.
        id: ChunkId,
        /// The invalid field.
        source: DecodeError,
    },
    /// It is not the page that its parent refers to.
    #[error("record {id:?} of the recovery point is not a page of level {level}")]
    Unexpected {
        /// Id that the parent refers to.
        id: ChunkId,
        /// Expected level.
        level: u8,
    },
    /// The keys do not authenticate it.
    #[error(transparent)]
    Seal(#[from] SealError),
}

/// A walk over all records below some manifests, in batches. A page that trees share is returned
/// once. The newest pages come first, so the pending list grows with the height of the trees, not
/// with their size; the set of pages seen takes `KEY_LEN` bytes for each.
#[derive(Debug)]
pub struct TreeWalk<const KEY_LEN: usize = { ChunkId::LEN }> {
    pending: Vec<ChunkId>,
    seen: HashSet<[u8; KEY_LEN]>,
}

impl TreeWalk {
    /// Starts at these manifests or pages.
    pub fn new(roots: impl IntoIterator<Item = ChunkId>) -> Self {
        Self::starting_at(roots)
    }
}

impl TreeWalk<16> {
    /// Like [`TreeWalk::new`] in half the memory: pages are distinguished by half of their ids.
    pub fn compact(roots: impl IntoIterator<Item = ChunkId>) -> Self {
        Self::starting_at(roots)
    }
}

impl<const KEY_LEN: usize> TreeWalk<KEY_LEN> {
    /// Up to `limit` pages or manifests to fetch next; `None` at the end. Nothing below one of them
    /// is reached unless it is passed to [`Self::visit`].
    pub fn next_pages(&mut self, limit: usize) -> Option<Vec<ChunkId>> {
        let pages = self.pending.split_off(self.pending.len().saturating_sub(limit.max(1)));
        (!pages.is_empty()).then_some(pages)
    }

    /// Queues the pages that a page or manifest refers to, and returns its data chunks. A chunk is
    /// returned for each reference to it.
    ///
    /// # Errors
    /// [`PageError::Malformed`]. The walk can continue without the content of this record.
    pub fn visit(&mut self, record: &Record) -> Result<Vec<ChunkId>, PageError> {
        let mut chunks = Vec::new();
        for Link { level, id } in decode(record)?.children() {
            if level == 0 {
                chunks.push(id);
            } else {
                self.enqueue(id);
            }
        }
        Ok(chunks)
    }

    /// Number of different pages and manifests found so far. The walk's memory grows with it.
    #[must_use]
    pub fn pages_seen(&self) -> usize {
        self.seen.len()
    }

    fn starting_at(roots: impl IntoIterator<Item = ChunkId>) -> Self {
        let mut walk = Self { pending: Vec::new(), seen: HashSet::new() };
        roots.into_iter().for_each(|id| walk.enqueue(id));
        walk
    }

    fn enqueue(&mut self, id: ChunkId) {
        if self.seen.insert(*id.0.first_chunk().expect("a key is not longer than an id")) {
            self.pending.push(id);
        }
    }
}

/// What a manifest or page refers to, without holes.
///
/// # Errors
/// [`PageError::Malformed`].
pub fn children(record: &Record) -> Result<Vec<Link>, PageError> {
    Ok(decode(record)?.children())
}

/// Like [`children`], for a record that must be a page of `level`.
///
/// # Errors
/// [`PageError::Malformed`], [`PageError::Unexpected`].
pub fn children_of_page(record: &Record, level: u8) -> Result<Vec<Link>, PageError> {
    Ok(page_slots(record, level)?
        .iter()
        .flat_map(ChunkRef::records)
        .map(|id| Link { level: level - 1, id })
        .collect())
}

/// The children of a page of `level` by position, holes included. Positions past the end of the
/// disk are absent.
///
/// # Errors
/// [`PageError::Malformed`], [`PageError::Unexpected`].
pub fn page_slots(record: &Record, level: u8) -> Result<Vec<ChunkRef>, PageError> {
    match decode(record)? {
        Links::Page { level: found, children } if found == level => {
            Ok(children.into_iter().map(ChunkRef::from).collect())
        }
        Links::Leaf(chunks) if level == 1 => Ok(chunks),
        _ => Err(PageError::Unexpected { id: record.id(), level }),
    }
}

/// Like [`page_slots`], after checking that the record is page `id` and was written with these keys.
///
/// # Errors
/// [`PageError`].
pub fn open_page(
    sealer: &Sealer,
    record: &Record,
    id: ChunkId,
    level: u8,
) -> Result<Vec<ChunkRef>, PageError> {
    sealer.open(record)?;
    if record.id() != id {
        return Err(PageError::Unexpected { id, level });
    }
    page_slots(record, level)
}

/// Which whole chunks can take the place of a lost base or patch below some pages. A page has the id
/// of each patched chunk, and another backup may have stored that chunk whole.
#[derive(Debug, Default)]
pub struct Substitutes(HashMap<ChunkId, Vec<ChunkId>>);

impl Substitutes {
    /// Ignores malformed pages.
    pub fn below<'a>(pages: impl IntoIterator<Item = &'a Record>) -> Self {
        let mut uses = HashMap::<_, Vec<_>>::new();
        for links in pages.into_iter().flat_map(decode) {
            let chunks = match links {
                Links::Leaf(chunks) => chunks,
                other => other.children().iter().map(|link| link.id.into()).collect(),
            };
            for chunk in chunks {
                chunk.records().for_each(|id| uses.entry(id).or_default().push(chunk.id));
            }
        }
        uses.retain(|id, chunks| !chunks.contains(id));
        Self(uses)
    }

    /// The chunks that together replace a record. `None` if a page needs the record itself.
    #[must_use]
    pub fn of(&self, lost: &ChunkId) -> Option<&[ChunkId]> {
        self.0.get(lost).map(Vec::as_slice)
    }
}

/// A page on the path from the root to a chunk or to a lower page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathStep {
    /// Position of the page within its level.
    pub index: u64,
    /// Position of the child at which the path continues.
    pub slot: usize,
}

/// The page of `ancestor_level` above item `index` of a lower `level` (0: a chunk).
#[must_use]
pub fn ancestor(level: u8, index: u64, ancestor_level: u8) -> PathStep {
    let child = index / (FANOUT as u64).pow(u32::from(ancestor_level - level - 1));
    PathStep { index: child / FANOUT as u64, slot: (child % FANOUT as u64) as usize }
}

fn decode(record: &Record) -> Result<Links, PageError> {
    Links::decode(record.clear()).map_err(|source| PageError::Malformed { id: record.id(), source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::sealer;
    use crate::record::Kind;

    fn sealed(clear: &[u8]) -> Record {
        let sealer = sealer();
        sealer.seal(Kind::Page, sealer.id_of(Kind::Page, clear, &[]), clear, &[]).expect("sealed")
    }

    fn page(level: u8, children: &[ChunkId]) -> Record {
        sealed(&Links::Page { level, children: children.to_vec() }.encode())
    }

    #[test]
    fn a_walk_reads_a_shared_page_once_and_continues_past_a_malformed_one() {
        let [config, a, b] = [1, 2, 3].map(|n| ChunkId([n; 32]));
        let (shared, other, malformed) =
            (page(1, &[a, ChunkId::HOLE]), page(1, &[b]), sealed(b"?"));
        let inner = page(2, &[shared.id(), malformed.id(), ChunkId::HOLE, other.id(), shared.id()]);
        let links = [(0, config), (2, inner.id()), (1, shared.id())];
        let manifest =
            sealed(&Links::Manifest(links.map(|(level, id)| Link { level, id }).into()).encode());
        let records = [&manifest, &inner, &shared, &other, &malformed];
        for limit in [1, 2, 64] {
            let mut walk = TreeWalk::new([manifest.id(), manifest.id()]);
            let (mut reads, mut errors, mut chunks) = (0, 0, Vec::new());
            while let Some(ids) = walk.next_pages(limit) {
                assert!(ids.len() <= limit);
                for id in ids {
                    reads += 1;
                    match walk.visit(records.iter().find(|r| r.id() == id).expect("a page")) {
                        Ok(found) => chunks.extend(found),
                        Err(_) => errors += 1,
                    }
                }
            }
            chunks.sort();
            assert_eq!((reads, walk.pages_seen(), errors), (5, 5, 1));
            assert_eq!(chunks, [config, a, b]);
        }
    }

    #[test]
    fn a_page_of_another_level_or_id_is_refused() {
        let slots = [ChunkId::HOLE, ChunkId([1; 32])];
        let leaf = page(1, &slots);
        assert_eq!(
            open_page(&sealer(), &leaf, leaf.id(), 1).expect("the page"),
            slots.map(ChunkRef::from)
        );
        assert_eq!(
            children_of_page(&leaf, 1).expect("the page"),
            [Link { level: 0, id: slots[1] }]
        );
        for (id, level) in [(leaf.id(), 2), (slots[1], 1)] {
            let opened = open_page(&sealer(), &leaf, id, level);
            assert!(matches!(opened, Err(PageError::Unexpected { .. })), "{opened:?}");
        }
    }

    #[test]
    fn the_path_to_a_chunk_is_its_index_in_base_128() {
        let chunk = (5 * 128 + 7) * 128 + 9;
        let path = [3, 2, 1].map(|level| ancestor(0, chunk, level)).map(|at| (at.index, at.slot));
        assert_eq!(path, [(0, 5), (5, 7), (5 * 128 + 7, 9)]);
        assert_eq!(ancestor(1, 5 * 128 + 7, 2), ancestor(0, chunk, 2));
    }
}
