//! What many small, scattered writes mean for a backup: a long list of ranges, and chunks that are
//! mostly unchanged. Pure.

use outrider_disk::RangeSet;
use outrider_proto::journal::JournalDisk;

/// Ranges of all disks in one journal entry. Each takes up to 14 bytes, and a record holds 5 MiB.
const MAX_JOURNALLED_RANGES: usize = 300_000;
const SMALLEST_CHUNK_SIZE: u64 = 64 << 10;
/// A smaller saving in one backup is not worth an operator's attention, bytes.
const MIN_SAVING: u64 = 32 << 20;
/// A new chunk size costs a full backup, which this many incremental ones must make up for.
const MAX_BACKUPS_TO_BREAK_EVEN: u64 = 30;

/// Closes the smallest gaps between the ranges to read until the journal can hold them. The unchanged
/// chunks in these gaps are read, too, and deduplicated.
pub(super) fn limit_ranges(disks: &mut [JournalDisk]) {
    let count: usize = disks.iter().map(|disk| disk.to_read.len()).sum();
    let Some(mut excess @ 1..) = count.checked_sub(MAX_JOURNALLED_RANGES) else { return };
    let gap = |(start, len): (u64, u64), (next, _): (u64, u64)| next - (start + len);
    let pairs = disks.iter().flat_map(|disk| disk.to_read.windows(2));
    let mut gaps: Vec<u64> = pairs.map(|pair| gap(pair[0], pair[1])).collect();
    let (smaller, &mut widest, _) = gaps.select_nth_unstable(excess - 1);
    // All narrower gaps are closed; the rest is taken from those of exactly this width.
    excess -= smaller.iter().filter(|gap| **gap < widest).count();
    for disk in disks {
        disk.to_read.dedup_by(|next, range| {
            let width = gap(*range, *next);
            let is_closed = width < widest || width == widest && excess > 0;
            if is_closed {
                excess -= usize::from(width == widest);
                range.1 += width + next.1;
            }
            is_closed
        });
    }
}

/// How much of a disk an incremental backup reads, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ChangeVolume {
    allocated: u64,
    in_chunks: u64,
    in_smallest_chunks: u64,
}

impl ChangeVolume {
    /// `changed` is as change tracking reports it, on a disk of `size` bytes.
    pub(super) fn new(changed: &RangeSet, allocated: u64, size: u64, chunk_size: u32) -> Self {
        let [in_chunks, in_smallest_chunks] = [chunk_size.into(), SMALLEST_CHUNK_SIZE]
            .map(|chunk_size| changed.align_out(chunk_size, size).total_len());
        Self { allocated, in_chunks, in_smallest_chunks }
    }
}

/// A sentence for the recovery point, if smaller chunks would pay off for a VM with these disks. Its
/// figure is coarse, because the coordinators share equal sentences between the points of a VM.
pub(super) fn chunk_size_advice(disks: &[ChangeVolume]) -> Option<String> {
    let sum = |bytes: fn(&ChangeVolume) -> u64| disks.iter().map(bytes).sum::<u64>();
    let read = sum(|disk| disk.in_chunks);
    let saving = read - sum(|disk| disk.in_smallest_chunks);
    let pays_off = saving >= MIN_SAVING
        && saving >= read / 3
        && saving >= sum(|disk| disk.allocated) / MAX_BACKUPS_TO_BREAK_EVEN;
    pays_off.then(|| {
        format!(
            "small writes enlarge this backup: with `--chunk-size 64KiB` for this VM, it would read about {}% less, after one full backup",
            saving * 10 / read * 10
        )
    })
}

#[cfg(test)]
mod tests {
    use outrider_disk::ByteRange;
    use outrider_proto::ids::{CheckpointId, DiskId, JobId, LeaseEpoch};
    use outrider_proto::journal::{JournalClear, JournalEntry, JournalStart};

    use super::*;
    use crate::backup::capture::ranges;
    use crate::fakes::sealer;

    const CHUNK: u64 = 256 << 10;
    const GIB: u64 = 1 << 30;

    /// A disk on which every `step`th chunk has changed.
    fn disk(changes: u64, step: u64) -> JournalDisk {
        let to_read = (0..changes).map(|n| (n * step * CHUNK, CHUNK)).collect();
        let (disk_id, size) = (DiskId::from_bytes([1; 16]), changes * step * CHUNK);
        JournalDisk { disk_id, size, to_read, incremental: true }
    }

    fn fits_the_journal(disks: &[JournalDisk]) -> bool {
        let (job, checkpoint) = (JobId::random(), CheckpointId::from_bytes([3; 16]));
        let start = JournalStart {
            checkpoint,
            chunk_size: CHUNK as u32,
            taken_unix_ms: 0,
            consistency: String::new(),
            kind: 0,
            reasons: Vec::new(),
            parent: None,
            disks: disks.to_vec(),
            excluded: Vec::new(),
            omitted: Vec::new(),
        };
        let clear = JournalClear { sequence: 0, job, checkpoint, lease_epoch: LeaseEpoch(1) };
        JournalEntry::Start(start).seal(&sealer(), &clear).is_ok()
    }

    #[test]
    fn the_changes_of_a_large_database_fit_the_journal_and_only_the_smallest_gaps_are_read() {
        let changed = [disk(350_000, 8), disk(200_000, 2), disk(50_000, 100)];
        assert!(!fits_the_journal(&changed));
        let mut disks = changed.clone();
        limit_ranges(&mut disks);
        assert!(fits_the_journal(&disks));
        assert_eq!(disks.each_ref().map(|disk| disk.to_read.len()), [249_999, 1, 50_000]);
        let added = changed.iter().zip(&disks).map(|(changed, disk)| {
            let (changed, read) = (ranges(&changed.to_read), ranges(&disk.to_read));
            assert!(changed.subtract(&read).is_empty(), "every change is read");
            read.subtract(&changed).total_len() / CHUNK
        });
        assert_eq!(added.collect::<Vec<_>>(), [100_001 * 7, 199_999, 0]);

        let limited = disks.clone();
        limit_ranges(&mut disks);
        assert!(disks == limited, "a list that fits is left alone");
    }

    #[test]
    fn smaller_chunks_are_advised_only_where_they_pay_off() {
        let volume = |writes, len, allocated, chunk_size| {
            let changed = (0..writes).map(|n| ByteRange::new(n << 20, len)).collect();
            ChangeVolume::new(&changed, allocated, allocated, chunk_size)
        };
        let database = volume(1000, 4096, GIB, 256 << 10);
        assert!(chunk_size_advice(&[database]).expect("advice").contains("about 70% less"));
        for (disks, why) in [
            (&[][..], "no disks"),
            (&[volume(1000, 4096, GIB, 64 << 10)], "it has the smallest chunks"),
            (&[volume(1000, 700 << 10, GIB, 256 << 10)], "large writes"),
            (&[volume(100, 4096, GIB / 8, 256 << 10)], "too few bytes"),
            (&[database, volume(0, 0, 100 * GIB, 256 << 10)], "the full backup costs more"),
        ] {
            assert_eq!(chunk_size_advice(disks), None, "{why}");
        }
    }
}
