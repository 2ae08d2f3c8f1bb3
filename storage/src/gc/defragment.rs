//! Defragmentation for hard disks: moves the scattered chunks of each VM's newest recovery point
//! together, in the order of its disks. Compaction then frees their old places.
//!
//! It removes nothing, so a wrong choice costs only time. To keep clones from moving their common
//! chunks back and forth, those are kept apart from the others, and only the first VM that has one
//! may move it.

mod regions;
mod runs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrider_format::scan::decode_entry;
use outrider_process::runtime::blocking;
use outrider_proto::frame::Space;
use outrider_proto::ids::ChunkId;
use outrider_proto::removal::REMOVAL_FENCE;

use self::regions::RegionWalk;
use super::compact::{LiveSpace, relocate};
use super::mark::Marker;
use super::marks::MarkSet;
use super::{ENTRY_BATCH, GcError};
use crate::index::Location;
use crate::segment::reader::SegmentReader;
use crate::store::gc::RecordMove;
use crate::store::{DiskType, Store};

/// A pass looks up every chunk of the newest points, so the next one waits until the store has
/// received this part of its size, as a divisor.
const MIN_CHANGE_DIVISOR: u64 = 500;
/// A pass takes at most this part of the free space until compaction returns it, as a divisor.
const FREE_SPACE_DIVISOR: u64 = 4;
/// A pass moves at most what the rate allows in this time, because the next GC run waits for it.
const MAX_PASS_TIME: Duration = Duration::from_secs(6 * 3600);
/// Records of this size are read and then written in one piece, between those of backups, bytes.
const MOVE_BATCH_BYTES: u64 = 32 << 20;

/// One pass over the newest recovery points.
pub(super) struct Defragmenter<'a> {
    pub(super) walk: &'a Marker<'a>,
    /// Memory for recognising shared chunks, bytes.
    pub(super) memory: u64,
    /// Maximum write rate, bytes per second.
    pub(super) rate: u64,
}

/// Chunks that restores read together. Each class is put in order on its own.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChunkClass {
    /// Restores ask another replica first.
    is_standby: bool,
    is_shared: bool,
}

impl Defragmenter<'_> {
    /// Runs a pass if one is due. `last_pass` is what the store had received at the last complete one,
    /// in bytes. What is moved no longer counts in `live`.
    ///
    /// # Errors
    /// [`GcError`]: some records may have been moved.
    pub(super) async fn run(
        &self,
        last_pass: &mut Option<u64>,
        live: &mut LiveSpace<'_>,
    ) -> Result<(), GcError> {
        let Marker { store, layout, name, seen, .. } = *self.walk;
        let status = store.status();
        let min_change = status.stored_bytes / MIN_CHANGE_DIVISOR;
        if store.disk_type() == DiskType::Ssd
            || last_pass.is_some_and(|last| status.received_bytes - last <= min_change)
        {
            return Ok(());
        }
        let manifests = newest_manifests(store).await?;
        let shared = self.shared_chunks(&manifests).await?;
        let handled = self.chunk_set();
        let max_bytes = self.rate.saturating_mul(MAX_PASS_TIME.as_secs());
        let mut budget = max_bytes.min(store.spare_bytes() / FREE_SPACE_DIVISOR);
        for (done, manifest) in (0..).zip(&manifests) {
            seen.seen(done, manifests.len() as u64);
            let mut regions = RegionWalk::new(self.walk, *manifest);
            while let Some(mut ids) = regions.next().await? {
                ids.retain(|id| !shared.contains(id) || mark_first(&handled, id));
                let mut classes: BTreeMap<ChunkClass, Vec<Location>> = BTreeMap::new();
                for (id, at) in store.places(ids).await {
                    let first = layout.pg_of(&id).and_then(|pg| layout.replicas_of(pg).next());
                    let is_standby = first.is_none_or(|node| node.name != name);
                    let class = ChunkClass { is_standby, is_shared: shared.contains(&id) };
                    classes.entry(class).or_default().push(at);
                }
                for scattered in classes.into_values().map(runs::scattered) {
                    if !self.move_together(&scattered, &mut budget, live).await? {
                        tracing::info!(
                            "defragmentation continues in the next GC run; free space and `compact_rate` limit each pass"
                        );
                        return Ok(store.sync().await?);
                    }
                }
            }
        }
        *last_pass = Some(status.received_bytes);
        Ok(store.sync().await?)
    }

    /// The chunks that these points refer to more than once.
    async fn shared_chunks(&self, manifests: &[ChunkId]) -> Result<MarkSet, GcError> {
        let (seen, shared) = (self.chunk_set(), self.chunk_set());
        for manifest in manifests {
            let mut regions = RegionWalk::new(self.walk, *manifest);
            while let Some(ids) = regions.next().await? {
                ids.iter().filter(|id| !mark_first(&seen, id)).for_each(|id| shared.mark(id));
            }
        }
        Ok(shared)
    }

    /// Its salt is fixed, so that its false positives do not move other chunks in each pass.
    fn chunk_set(&self) -> MarkSet {
        MarkSet::new(self.walk.store.status().chunks.next_power_of_two(), self.memory / 2, 0)
    }

    /// Writes records again in this order. Returns false if the budget or the space is used up.
    async fn move_together(
        &self,
        mut places: &[Location],
        budget: &mut u64,
        live: &mut LiveSpace<'_>,
    ) -> Result<bool, GcError> {
        let store = self.walk.store;
        while !places.is_empty() {
            // Unlike compaction, this frees nothing, and must leave the reserved space alone.
            let (room, mut bytes) = (MOVE_BATCH_BYTES.min(*budget).min(store.spare_bytes()), 0);
            let fitting = places.iter().take_while(|at| {
                bytes += u64::from(at.len);
                bytes <= room
            });
            let batch: Vec<Location> = fitting.copied().collect();
            if batch.is_empty() {
                return Ok(false);
            }
            places = &places[batch.len()..];
            let began = tokio::time::Instant::now();
            let reader = SegmentReader::new(store.segments_dir(), store.medium());
            let moves = blocking::spawn(move || read_in_order(&reader, &batch));
            let moves = moves.await.map_err(std::io::Error::other)?;
            let from: Vec<Location> = moves.iter().map(|one| one.from).collect();
            let written = relocate(store, moves, began, self.rate, self.walk.throttle).await?;
            tracing::debug!(records = from.len(), "defragmentation moved chunks together");
            from.iter().for_each(|at| live.remove(at));
            *budget = budget.saturating_sub(written);
        }
        Ok(true)
    }
}

/// The manifest of each VM's newest point, in an order that is the same in each pass.
async fn newest_manifests(store: &Arc<Store>) -> Result<Vec<ChunkId>, GcError> {
    let mut newest: BTreeMap<[u8; 32], (u64, ChunkId)> = BTreeMap::new();
    let mut after = Vec::new();
    loop {
        let names = store.list_names(Space::Root, &after, ENTRY_BATCH)?;
        let Some(last) = names.last() else { break };
        after.clone_from(&last.key);
        for entry in names.iter().filter(|entry| entry.fence != REMOVAL_FENCE) {
            if let Some(root) = store.root(entry).await {
                let point = (root.taken_unix_ms, root.manifest);
                newest.entry(root.vm_hash).and_modify(|n| *n = point.max(*n)).or_insert(point);
            }
        }
    }
    Ok(newest.into_values().map(|(_, manifest)| manifest).collect())
}

/// Marks an id. Returns whether it was not marked before.
fn mark_first(set: &MarkSet, id: &ChunkId) -> bool {
    let is_first = !set.contains(id);
    set.mark(id);
    is_first
}

/// Reads records in the order of the disk, and returns them in that of `places`. A damaged one stays
/// where it is, for the scrub to repair.
fn read_in_order(reader: &SegmentReader, places: &[Location]) -> Vec<RecordMove> {
    let (mut sorted, mut entries) = (places.to_vec(), BTreeMap::new());
    sorted.sort_unstable();
    reader.copy_all(&sorted, |at, bytes| drop(entries.insert(at, bytes)));
    let decoded = places.iter().filter_map(|at| {
        let (head, record) = decode_entry(&entries.remove(at)?).ok()?;
        Some(RecordMove::new(*at, head, record))
    });
    decoded.collect()
}
