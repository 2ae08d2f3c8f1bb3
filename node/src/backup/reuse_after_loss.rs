//! Reuses the data that an earlier attempt stored from a checkpoint that was lost.
//!
//! Some change tracking begins with the checkpoint itself and survives its loss, such as a dirty
//! bitmap of QEMU that travels with a live migration. It then reports what differs between the lost
//! checkpoint and the new one. A finished leaf page without such a change is, byte for byte, also
//! the page of the new checkpoint, by the same proof as in any incremental. Changed ranges are
//! added to those still to be read. Every byte of the point is a byte of the new checkpoint, so two
//! checkpoints are still never mixed (docs/internals/decisions.md, 0009).
//!
//! Any doubt (tracking gone or inconsistent, other disks, another base) means starting over.

use std::collections::HashMap;

use outrider_disk::RangeSet;
use outrider_hypervisor::history::{DiskHistory, TrackingContinuity};
use outrider_hypervisor::{Hypervisor, HypervisorError, ReferencePoint};
use outrider_proto::ids::{CheckpointId, ChunkId};
use outrider_proto::journal::{JournalDisk, JournalStart};
use outrider_proto::model::Binding;
use outrider_proto::page::FANOUT;

use super::base::DiskFacts;
use super::exclude::Exclusion;
use crate::job::{JobContext, JobError};
use crate::pipeline::journal::Journal;
use crate::pipeline::journal::JournalledCheckpoint;
use crate::pipeline::plan::to_look_at;

/// The data that may be reused.
#[derive(Debug)]
pub(super) struct ReusableData {
    adopted: JournalledCheckpoint,
    point: ReferencePoint,
}

impl ReusableData {
    /// The reference point that must exist until the reuse is complete.
    pub(super) fn point(&self) -> &str {
        &self.point.id
    }
}

/// The initial state of a new checkpoint.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ReusedState {
    pub(super) start: JournalStart,
    pub(super) leaves: HashMap<(usize, u64), ChunkId>,
}

/// The new checkpoint, in the form that the journal records.
pub(super) struct NewCheckpoint<'a> {
    pub(super) checkpoint: CheckpointId,
    pub(super) taken_unix_ms: u64,
    pub(super) consistency: String,
    /// Why it was taken in this way.
    pub(super) way: String,
    pub(super) chunk_size: u32,
    pub(super) binding: Option<&'a Binding>,
    /// Its disks, with the paths for querying changes.
    pub(super) disks: Vec<(&'a DiskFacts, &'a std::path::Path)>,
    /// The excluded ranges: the guest may have moved its page files since the lost checkpoint.
    pub(super) excluded: &'a Exclusion,
}

/// Checks whether change tracking continues from the lost checkpoint that the journal was last
/// begun on.
pub(super) async fn find(
    context: &JobContext,
    vm: outrider_proto::ids::VmGuid,
    journal: &Journal,
) -> Result<Option<ReusableData>, JobError> {
    let is_usable = |latest: &JournalledCheckpoint| !journal.is_partial() && !latest.is_discarded();
    let Some(adopted) = journal.latest().filter(is_usable) else { return Ok(None) };
    let Some(bitmaps) = context.source.feature(Hypervisor::dirty_bitmaps) else { return Ok(None) };
    let id = bitmaps.point_of(adopted.start.checkpoint);
    let points = context.source.reference_points(vm).await?;
    let point = points.into_iter().find(|p| p.id.eq_ignore_ascii_case(&id));
    Ok(point.map(|point| ReusableData { adopted, point }))
}

/// Why nothing is reused: the run then starts over from its base.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotReusable {
    /// The disk has no bitmap.
    #[error("disk {0} was not tracked")]
    Untracked(String),
    /// The bitmap may be another one of the same name.
    #[error("the images of disk {0} have changed")]
    OtherImages(String),
    /// The changes since the lost checkpoint cannot be determined.
    #[error(transparent)]
    Changes(HypervisorError),
    #[error("its disks have changed")]
    OtherDisks,
    #[error("the chunk size of the dedup domain changed")]
    ChunkSize,
    #[error("its base has changed")]
    OtherBase,
}

/// Reuses the data, or returns why that is not possible.
pub(super) async fn reuse(
    context: &JobContext,
    reusable: &ReusableData,
    new: &NewCheckpoint<'_>,
    histories: &[DiskHistory],
) -> Result<Result<ReusedState, NotReusable>, JobError> {
    let mut changed = Vec::with_capacity(new.disks.len());
    for (i, ((facts, path), history)) in new.disks.iter().zip(histories).enumerate() {
        let Some(tracking) = reusable.point.tracking_of(&facts.slot) else {
            return Ok(Err(NotReusable::Untracked(facts.slot.clone())));
        };
        let lost = reusable.adopted.histories.get(i);
        let lost = lost.and_then(|text| serde_json::from_str::<DiskHistory>(text).ok());
        if lost
            .is_none_or(|lost| history.since(Some(&lost), tracking) != TrackingContinuity::Intact)
        {
            return Ok(Err(NotReusable::OtherImages(facts.slot.clone())));
        }
        match context.source.changes(path, facts.size, tracking).await {
            Ok(ranges) => changed.push(ranges.align_out(new.chunk_size.into(), facts.size)),
            Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
            Err(e) => return Ok(Err(NotReusable::Changes(e))),
        }
    }
    Ok(merge(&reusable.adopted, &changed, new))
}

/// Decides what is reused, and builds the new initial state. Pure.
fn merge(
    old: &JournalledCheckpoint,
    changed: &[RangeSet],
    new: &NewCheckpoint<'_>,
) -> Result<ReusedState, NotReusable> {
    let start = &old.start;
    let same_disk = |(was, (now, _)): (&JournalDisk, &(&DiskFacts, _))| {
        was.disk_id == now.disk && was.size == now.size
    };
    if start.disks.len() != new.disks.len() || !start.disks.iter().zip(&new.disks).all(same_disk) {
        return Err(NotReusable::OtherDisks);
    }
    if start.chunk_size != new.chunk_size {
        return Err(NotReusable::ChunkSize);
    }
    if let Some((point, manifest)) = &start.parent
        && new.binding.is_none_or(|b| b.point != *point || b.manifest != *manifest)
    {
        return Err(NotReusable::OtherBase);
    }
    // The excluded ranges may differ between the two checkpoints, and the bytes then differ, too.
    let changed: Vec<RangeSet> = changed
        .iter()
        .zip(&new.excluded.ranges)
        .enumerate()
        .map(|(i, (changed, now))| {
            let before = super::capture::ranges(start.excluded.get(i).map_or(&[], Vec::as_slice));
            let size = start.disks.get(i).map_or(0, |d| d.size);
            to_look_at(changed, &before, now).align_out(start.chunk_size.into(), size)
        })
        .collect();
    let leaf_bytes = FANOUT as u64 * u64::from(start.chunk_size);
    let mut leaves = old.leaves.clone();
    leaves.retain(|(disk, leaf), _| {
        let begin = leaf.saturating_mul(leaf_bytes);
        changed.get(*disk).is_some_and(|c| !c.overlaps(begin, leaf_bytes))
    });
    let disks = start.disks.iter().zip(&changed).map(|(disk, changed)| {
        let before: RangeSet = super::capture::ranges(&disk.to_read);
        let to_read = super::capture::pairs(&before.union(changed));
        JournalDisk { to_read, ..disk.clone() }
    });
    let mut reasons = vec![new.way.clone()];
    reasons.extend(start.reasons.iter().skip(1).cloned());
    let fresh = new.excluded.reasons.iter().filter(|r| !start.reasons.contains(r));
    reasons.extend(fresh.cloned());
    reasons.push(format!(
        "an earlier checkpoint was lost in a move; {} of {} pages stored of it are the same at this one, as change tracking proves",
        leaves.len(),
        old.leaves.len()
    ));
    let start = JournalStart {
        checkpoint: new.checkpoint,
        taken_unix_ms: new.taken_unix_ms,
        consistency: new.consistency.clone(),
        reasons,
        disks: disks.collect(),
        excluded: new.excluded.journalled(),
        ..start.clone()
    };
    Ok(ReusedState { start, leaves })
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrider_disk::ByteRange;
    use outrider_proto::ids::{DiskId, PointId};
    use std::path::Path;

    const CHUNK: u32 = 64 << 10;
    const LEAF: u64 = FANOUT as u64 * CHUNK as u64;

    fn old(disk: DiskId, parent: Option<(PointId, ChunkId)>) -> JournalledCheckpoint {
        let page = |n| ChunkId([n; 32]);
        JournalledCheckpoint {
            start: JournalStart {
                checkpoint: CheckpointId::random(),
                chunk_size: CHUNK,
                taken_unix_ms: 1,
                consistency: "CRASH".into(),
                kind: 1,
                reasons: vec!["old way".into(), "why".into()],
                omitted: Vec::new(),
                parent,
                disks: vec![JournalDisk {
                    disk_id: disk,
                    size: 4 * LEAF,
                    to_read: vec![(0, 3 * LEAF)],
                    incremental: parent.is_some(),
                }],
                excluded: vec![],
            },
            layers: vec![],
            histories: vec![],
            leaves: [((0, 0), page(1)), ((0, 1), page(2)), ((0, 2), page(3))].into(),
            manifest: None,
            before_conversion: None,
        }
    }

    fn with<T>(
        disk: &DiskFacts,
        binding: Option<&Binding>,
        work: impl FnOnce(&NewCheckpoint<'_>) -> T,
    ) -> T {
        let excluded = Exclusion::nothing(1);
        work(&NewCheckpoint {
            excluded: &excluded,
            checkpoint: CheckpointId::random(),
            taken_unix_ms: 2,
            consistency: "CRASH".into(),
            way: "new way".into(),
            chunk_size: CHUNK,
            binding,
            disks: vec![(disk, Path::new("d"))],
        })
    }

    #[test]
    fn only_pages_without_a_change_are_carried_and_every_change_is_read() {
        let disk = DiskFacts { disk: DiskId::random(), size: 4 * LEAF, slot: "d".into() };
        let old = old(disk.disk, None);
        let mut changed = RangeSet::single(LEAF + 5 * u64::from(CHUNK), CHUNK.into());
        changed.insert(3 * LEAF, CHUNK.into());
        let carried = with(&disk, None, |new| merge(&old, &[changed], new)).expect("carried");
        let mut kept: Vec<u64> = carried.leaves.keys().map(|(_, leaf)| *leaf).collect();
        kept.sort_unstable();
        assert_eq!(kept, [0, 2]);
        assert_eq!(carried.start.disks[0].to_read, [(0, 3 * LEAF + u64::from(CHUNK))]);
        assert_eq!(
            (carried.start.taken_unix_ms, carried.start.reasons[0].as_str()),
            (2, "new way")
        );
        assert!(carried.start.reasons[2].contains("2 of 3"), "{:?}", carried.start.reasons);
    }

    #[test]
    fn pages_of_what_only_one_of_the_checkpoints_leaves_out_are_read_again() {
        let disk = DiskFacts { disk: DiskId::random(), size: 4 * LEAF, slot: "d".into() };
        let chunk = u64::from(CHUNK);
        let mut old = old(disk.disk, None);
        // The lost checkpoint excluded parts of pages 0 and 1. The new one excludes the same part
        // of page 1, and a part of page 2.
        old.start.excluded = vec![vec![(chunk, chunk), (LEAF, chunk)]];
        let now = [ByteRange::new(LEAF, chunk), ByteRange::new(2 * LEAF, 100)];
        let excluded =
            Exclusion { ranges: vec![now.into_iter().collect()], reasons: vec!["moved".into()] };
        // The guest has used its page file in between.
        let changed = [RangeSet::single(LEAF, chunk)];
        let carried = with(&disk, None, |new| {
            merge(
                &old,
                &changed,
                &NewCheckpoint {
                    excluded: &excluded,
                    disks: new.disks.clone(),
                    way: "new".into(),
                    consistency: "CRASH".into(),
                    ..*new
                },
            )
        })
        .expect("carried");
        assert_eq!(carried.leaves.keys().collect::<Vec<_>>(), [&(0, 1)], "page 1 is zeros in both");
        assert_eq!(carried.start.excluded, [vec![(LEAF, chunk), (2 * LEAF, 100)]]);
        assert!(carried.start.reasons.contains(&"moved".to_owned()));
    }

    #[test]
    fn any_doubt_means_starting_over() {
        let disk = DiskFacts { disk: DiskId::random(), size: 4 * LEAF, slot: "d".into() };
        let nothing = [RangeSet::new()];
        let other = DiskFacts { disk: DiskId::random(), ..disk.clone() };
        let grown = DiskFacts { size: 5 * LEAF, ..disk.clone() };
        let whole = old(disk.disk, None);
        for now in [other, grown] {
            let refused = with(&now, None, |new| merge(&whole, &nothing, new)).expect_err("doubt");
            assert!(matches!(refused, NotReusable::OtherDisks), "{refused}");
        }
        let based = old(disk.disk, Some((PointId::random(), ChunkId([9; 32]))));
        let refused = with(&disk, None, |new| merge(&based, &nothing, new)).expect_err("doubt");
        assert!(matches!(refused, NotReusable::OtherBase), "{refused}");
        let mut chunks = old(disk.disk, None);
        chunks.start.chunk_size = 2 * CHUNK;
        let refused = with(&disk, None, |new| merge(&chunks, &nothing, new)).expect_err("doubt");
        assert!(matches!(refused, NotReusable::ChunkSize), "{refused}");
    }
}
