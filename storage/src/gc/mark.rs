//! Marks everything that trees refer to, level by level. This needs no key, because the links of
//! pages and manifests are not encrypted.
//!
//! Each page is read only once, even if many points share it. It is read from this node or from
//! another replica.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use futures::future::join_all;
use outrider_proto::ids::{ChunkId, PointId};
use outrider_proto::layout::Layout;
use outrider_proto::page::{Link, MAX_LEVEL};
use outrider_proto::record::Record;
use outrider_proto::tree;
use outrider_storage_client::TransportError;

use crate::error::StoreError;
use crate::peers::Peers;
use crate::replicas::{self, ReplicaRead};
use crate::store::Store;

use super::census::{Census, RecordOwner};
use super::marks::MarkSet;
use super::page_set::{PageEntry, PageSet, PageSetBuilder, PageSetDifference};
use super::throttle::GcThrottle;

/// Number of pages read at once.
const PAGE_BATCH: usize = 128;
/// Number of manifests read at once. A manifest can have 2 MiB of links.
const MANIFEST_BATCH: usize = 8;

/// Why not everything could be marked.
#[derive(Debug, thiserror::Error)]
pub(super) enum MarkError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("storage node {node} did not return the requested pages")]
    Peer { node: String, source: TransportError },
    #[error("cannot write the list of pages")]
    Io(#[from] std::io::Error),
    #[error("the layout changed")]
    Layout,
}

/// The tree of a recovery point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PointTree {
    pub(super) manifest: ChunkId,
    /// The point, if its root record has been read.
    pub(super) point: Option<PointId>,
    /// Whether the manifest is in the coordinators' catalogue. Other trees may lack pages, because
    /// their jobs can have failed before they were complete.
    pub(super) listed: bool,
    /// The protection group of the point.
    pub(super) owner: RecordOwner,
}

/// The pages and manifests that a GC run has read so far.
#[derive(Debug, Default)]
pub(super) struct MarkCoverage {
    /// Pages by level.
    levels: Vec<PageSet>,
    manifests: BTreeSet<ChunkId>,
    /// Whether pages were missing or malformed. The content below them was not marked.
    is_incomplete: bool,
    /// Manifests of the listed trees that have such pages. A shared page counts for one tree.
    pub(super) damaged: BTreeSet<ChunkId>,
}

impl MarkCoverage {
    fn skip(&mut self, entry: &PageEntry, trees: &[PointTree]) {
        self.is_incomplete = true;
        let PointTree { manifest, point, listed, .. } = trees[entry.tree as usize];
        let page = entry.id.short();
        if !listed {
            tracing::info!(%page, "a job that made no recovery point left an incomplete tree");
        } else if self.damaged.insert(manifest) {
            tracing::warn!(%page, point_id = ?point, "a recovery point has lost a page; the data that may lie below it is kept");
        }
    }
}

/// Receives the progress of a walk.
pub(super) trait ProgressObserver: Sync {
    /// Reports the number of pages read, and the number of pages known.
    fn seen(&self, read: u64, known: u64);
}

/// A walk over trees.
pub(super) struct Marker<'a> {
    pub(super) store: &'a Arc<Store>,
    pub(super) peers: &'a Peers,
    pub(super) layout: &'a Layout,
    pub(super) name: &'a str,
    /// Folder for temporary files, for lists that do not fit into memory.
    pub(super) dir: &'a Path,
    pub(super) marks: &'a MarkSet,
    pub(super) census: Option<&'a Census>,
    pub(super) seen: &'a dyn ProgressObserver,
    pub(super) throttle: &'a GcThrottle<'a>,
}

impl Marker<'_> {
    /// Marks the trees and everything below them, except for content that `before` already covers.
    /// Returns what this walk has covered.
    ///
    /// # Errors
    /// [`MarkError`]: some content may not be marked.
    pub(super) async fn mark(
        &self,
        mut trees: Vec<PointTree>,
        before: Option<&MarkCoverage>,
    ) -> Result<MarkCoverage, MarkError> {
        // A page that was missing may be back, or its tree may have been committed meanwhile. The
        // pages above it are the same, so only a complete walk reaches it again.
        let before = before.filter(|before| !before.is_incomplete);
        if let Some(before) = before {
            trees.retain(|tree| !before.manifests.contains(&tree.manifest));
        }
        // The first tree that refers to a page determines whether its loss is damage, so trees
        // in the catalogue come first.
        trees.sort_by_key(|tree| (!tree.listed, tree.manifest));
        trees.dedup_by_key(|tree| tree.manifest);
        let mut walked = MarkCoverage::default();
        let mut levels: BTreeMap<u8, PageSetBuilder> =
            (1..=MAX_LEVEL).map(|level| (level, PageSetBuilder::new(self.dir))).collect();
        let (mut read, mut known) = (0, trees.len() as u64);
        let numbers: Vec<u32> = (0..).take(trees.len()).collect();
        for part in numbers.chunks(MANIFEST_BATCH) {
            let entries = part.iter().map(|&tree| {
                let PointTree { manifest, owner, .. } = trees[tree as usize];
                PageEntry { id: manifest, tree, owner }
            });
            let entries: Vec<PageEntry> = entries.collect();
            for (entry, links) in self.read(&entries, None, &trees, &mut walked).await? {
                walked.manifests.insert(entry.id);
                known += self.take(&links, entry, &mut levels)?;
            }
            read += part.len() as u64;
            self.seen.seen(read, known);
        }
        let nothing = PageSet::default();
        while let Some((level, gathered)) = levels.pop_last() {
            let pages = gathered.finish();
            let old = before.and_then(|before| before.levels.get(usize::from(MAX_LEVEL - level)));
            let mut left = PageSetDifference::new(&pages, old.unwrap_or(&nothing));
            let mut part = Vec::with_capacity(PAGE_BATCH);
            loop {
                let next = left.next()?;
                part.extend(next);
                if part.len() < PAGE_BATCH && next.is_some() {
                    continue;
                }
                if part.is_empty() {
                    break;
                }
                for (entry, links) in self.read(&part, Some(level), &trees, &mut walked).await? {
                    known += self.take(&links, entry, &mut levels)?;
                }
                read += part.len() as u64;
                self.seen.seen(read, known.max(read));
                part.clear();
            }
            walked.levels.push(pages);
        }
        Ok(walked)
    }

    /// Marks data chunks and collects pages. Returns the number of pages.
    fn take(
        &self,
        links: &[Link],
        from: PageEntry,
        levels: &mut BTreeMap<u8, PageSetBuilder>,
    ) -> Result<u64, MarkError> {
        let mut pages = 0;
        for &Link { level, id } in links {
            match levels.get_mut(&level) {
                Some(level) => {
                    level.add(PageEntry { id, ..from })?;
                    pages += 1;
                }
                None => self.mark_id(&id, from.owner),
            }
        }
        Ok(pages)
    }

    fn mark_id(&self, id: &ChunkId, owner: RecordOwner) {
        // Ids that only other nodes hold would needlessly fill the set of marks.
        if self.layout.pg_of(id).is_none_or(|pg| self.layout.keeps(self.name, pg)) {
            self.marks.mark(id);
            if let Some(census) = self.census {
                census.note(id, owner);
            }
        } else if self.store.is_indexed(id).unwrap_or(true) {
            // A copy from an earlier layout, which may be the last one.
            self.marks.mark(id);
        }
    }

    /// Marks pages of a level, or manifests, and reads their links.
    async fn read(
        &self,
        entries: &[PageEntry],
        level: Option<u8>,
        trees: &[PointTree],
        walked: &mut MarkCoverage,
    ) -> Result<Vec<(PageEntry, Vec<Link>)>, MarkError> {
        self.throttle.pause().await;
        let ids: Vec<ChunkId> = entries.iter().map(|entry| entry.id).collect();
        entries.iter().for_each(|entry| self.mark_id(&entry.id, entry.owner));
        let mut links = Vec::with_capacity(ids.len());
        for (entry, record) in entries.iter().zip(self.fetch(&ids).await?) {
            if let Some(leaf) = record.as_ref().filter(|_| level == Some(1)) {
                // A patched chunk that is also stored whole may have outlived its base.
                for chunk in tree::page_slots(leaf, 1).unwrap_or_default() {
                    if chunk.patch.is_some() && self.store.is_indexed(&chunk.id)? {
                        self.mark_id(&chunk.id, entry.owner);
                    }
                }
            }
            let children = record.map(|record| match level {
                Some(level) => tree::children_of_page(&record, level),
                None => tree::children(&record),
            });
            match children.and_then(Result::ok) {
                Some(found) => links.push((*entry, found)),
                None => walked.skip(entry, trees),
            }
        }
        Ok(links)
    }

    /// Reads records from this node, then from the others. `None` if they all answer that they do
    /// not have the record.
    pub(super) async fn fetch(&self, ids: &[ChunkId]) -> Result<Vec<Option<Record>>, MarkError> {
        let own = join_all(ids.iter().map(|id| self.store.get(*id))).await;
        let mut records: Vec<Option<Record>> = own.into_iter().collect::<Result<_, _>>()?;
        let absent: Vec<usize> = (0..ids.len()).filter(|at| records[*at].is_none()).collect();
        if !absent.is_empty() && self.layout.pgs.is_empty() {
            return Err(MarkError::Layout);
        }
        let wanted: Vec<ChunkId> = absent.iter().map(|at| ids[*at]).collect();
        let copies = replicas::fetch(self.peers, self.layout, self.name, &wanted).await;
        for (at, copy) in absent.into_iter().zip(copies) {
            match copy {
                ReplicaRead::Found(record) => records[at] = Some(record),
                ReplicaRead::Nowhere => {}
                ReplicaRead::Unknown { node, source } => {
                    return Err(MarkError::Peer { node, source });
                }
            }
        }
        Ok(records)
    }
}
