//! Garbage collection while a recovery point has lost a page.
//!
//! The page may come back with a disk that was not mounted, and what lies below it is unknown. An
//! unmarked record is then not proven to be garbage. It is removed only if it is known to belong to a
//! removed point, and has no likely place below the lost page:
//!
//! | unmarked record | fate |
//! | --- | --- |
//! | in no tree of a removed point | kept: this is what the content of a lost page looks like |
//! | in the tree of a removed point of a damaged VM | kept, unless a backup of that VM sent it after the VM's last damaged point |
//! | only in trees of removed points of other VMs | removed |
//!
//! The trees of removed points are found through their root records, which stay in their segments
//! until these are compacted. A record that another VM shares with nothing but a lost page is removed
//! with that VM's points; to rule this out, nothing older than the damaged point could ever go.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::sync::Arc;

use outrider_format::ReadAt;
use outrider_format::scan::{Extent, scan};
use outrider_format::segment::{self, HEADER_LEN, SegmentHeader, SegmentKind};
use outrider_process::runtime::blocking;
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, JobId};
use outrider_proto::removal::REMOVAL_FENCE;
use outrider_proto::root::Root;
use outrider_proto::tree::TreeWalk;

use super::index_scan::IndexScan;
use super::mark::Marker;
use super::{ENTRY_BATCH, GcError};
use crate::store::Store;
use crate::store::gc::{Boundary, SegmentFile};

/// Maximum number of ids in each set: about 32 MiB. Garbage beyond that is kept.
const MAX_IDS: usize = 900_000;
/// Number of pages or manifests read at once. A manifest can have 2 MiB of links.
const PAGE_BATCH: usize = 16;

/// The VM and the time of a damaged recovery point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DamagedTree {
    /// Its manifest.
    pub manifest: ChunkId,
    /// See [`Root::vm_hash`].
    pub vm_hash: [u8; 32],
    /// When its checkpoint was made, Unix milliseconds.
    pub taken_ms: u64,
}

/// All root records in a node's segments, including those of removed points.
#[derive(Default)]
pub(super) struct RootHistory {
    /// The segments. They must not be compacted while a point is damaged.
    pub(super) files: Vec<SegmentFile>,
    /// In the order of the segments.
    roots: Vec<Root>,
    /// Whether read errors may hide some of them.
    has_read_errors: bool,
}

impl RootHistory {
    pub(super) async fn read(store: &Arc<Store>) -> io::Result<Self> {
        let (files, dir) = (store.segment_files()?, store.segments_dir());
        let medium = store.medium();
        let read = move || -> io::Result<Self> {
            let mut history = Self::default();
            for found in files {
                let file = medium.open(&segment::path(&dir, found.number, found.sealed))?;
                let mut bytes = [0; HEADER_LEN as usize];
                let may_hold_roots = match file.read_exact_at(&mut bytes, 0) {
                    Ok(()) => SegmentHeader::decode(&bytes)
                        .is_ok_and(|header| header.kind == SegmentKind::Roots),
                    Err(error) => error.kind() != io::ErrorKind::UnexpectedEof,
                };
                if may_hold_roots {
                    history.files.push(found);
                    let extent = Extent { len: found.len, watermark: found.len };
                    let report = scan(&file, extent, |entry| {
                        history.roots.extend(Root::decode(entry.record.clear()).ok());
                    })?;
                    history.has_read_errors |= report.has_read_errors();
                }
            }
            Ok(history)
        };
        blocking::spawn(read).await.map_err(io::Error::other)?
    }

    /// The jobs that ran after the last damaged point of their VM. A host's clock may have been wrong,
    /// so the order in which the root records were stored must not contradict their times.
    fn later_jobs(
        &self,
        damaged: &BTreeSet<ChunkId>,
        last_damaged: &BTreeMap<[u8; 32], u64>,
    ) -> BTreeSet<JobId> {
        let (mut later, mut earlier, mut passed) =
            (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for root in self.roots.iter().rev() {
            if damaged.contains(&root.manifest) {
                passed.insert(root.vm_hash);
            }
            if passed.contains(&root.vm_hash) {
                earlier.insert(root.job);
            } else if last_damaged.get(&root.vm_hash).is_some_and(|last| root.taken_unix_ms > *last)
            {
                later.insert(root.job);
            }
        }
        &later - &earlier
    }
}

/// The unmarked records on this node that may be removed although the trees in `damaged` have lost
/// pages. `reported` are the damaged points that the leader knows of.
pub(super) async fn removable(
    marker: &Marker<'_>,
    history: &RootHistory,
    damaged: &BTreeSet<ChunkId>,
    reported: &[DamagedTree],
) -> Result<HashSet<ChunkId>, GcError> {
    let found = history.roots.iter().filter(|root| damaged.contains(&root.manifest));
    let found = found.map(|root| DamagedTree {
        manifest: root.manifest,
        vm_hash: root.vm_hash,
        taken_ms: root.taken_unix_ms,
    });
    let mut unknown = damaged.clone();
    let mut last_damaged: BTreeMap<[u8; 32], u64> = BTreeMap::new();
    for tree in found.chain(reported.iter().copied()) {
        unknown.remove(&tree.manifest);
        let last = last_damaged.entry(tree.vm_hash).or_default();
        *last = tree.taken_ms.max(*last);
    }
    if !unknown.is_empty() || history.has_read_errors {
        // Any VM may be the damaged one, or any record may belong to one of its removed points.
        return Ok(HashSet::new());
    }
    let (mut of_damaged, mut of_others) = (Vec::new(), Vec::new());
    for root in &history.roots {
        let entry = marker.store.find_named(Space::Root, &root.point.to_bytes())?;
        if entry.is_some_and(|entry| entry.fence == REMOVAL_FENCE) {
            let is_damaged = last_damaged.contains_key(&root.vm_hash);
            if is_damaged { &mut of_damaged } else { &mut of_others }.push(root.manifest);
        }
    }
    let (suspects, complete) = unmarked_below(marker, of_damaged).await?;
    if !complete {
        return Ok(HashSet::new());
    }
    let (mut removable, _) = unmarked_below(marker, of_others).await?;
    removable.retain(|id| !suspects.contains(id));
    // The backups of one VM run one after the other, so a point refers to nothing that a later one
    // had to send.
    let all: BTreeSet<ChunkId> =
        damaged.iter().copied().chain(reported.iter().map(|tree| tree.manifest)).collect();
    let later = history.later_jobs(&all, &last_damaged);
    let suspects: Vec<ChunkId> = suspects.into_iter().collect();
    for part in suspects.chunks(ENTRY_BATCH) {
        let mut records = Vec::new();
        for id in part {
            records.extend(marker.store.place(id)?.map(|at| (*id, at)));
        }
        let senders = marker.store.senders(records).await.into_iter();
        removable.extend(senders.filter(|(_, job)| later.contains(job)).map(|(id, _)| id));
    }
    Ok(removable)
}

/// The unmarked records on this node in what is left of these trees, and whether that is all of them.
async fn unmarked_below(
    marker: &Marker<'_>,
    manifests: Vec<ChunkId>,
) -> Result<(HashSet<ChunkId>, bool), GcError> {
    let (mut trees, mut found) = (TreeWalk::new(manifests), HashSet::new());
    while let Some(mut ids) = trees.next_pages(PAGE_BATCH) {
        if trees.pages_seen().max(found.len()) >= MAX_IDS {
            return Ok((found, false));
        }
        for record in marker.fetch(&ids).await?.into_iter().flatten() {
            ids.extend(trees.visit(&record).unwrap_or_default());
        }
        for id in ids {
            if !marker.marks.contains(&id) && marker.store.place(&id)?.is_some() {
                found.insert(id);
            }
        }
        marker.throttle.pause().await;
    }
    Ok((found, true))
}

/// Marks all records before the boundary, except for the `removable` ones. Returns the size of those
/// that were unmarked, bytes.
pub(super) async fn retain(
    marker: &Marker<'_>,
    boundary: &Boundary,
    removable: &HashSet<ChunkId>,
) -> Result<u64, GcError> {
    let (mut scan, mut bytes) = (IndexScan::start(marker.store), 0);
    while let Some(entries) = scan.next().await? {
        for (id, at) in &entries {
            if boundary.covers(at) && !removable.contains(id) && !marker.marks.contains(id) {
                marker.marks.mark(id);
                bytes += u64::from(at.len);
            }
        }
        marker.throttle.pause().await;
    }
    Ok(bytes)
}
