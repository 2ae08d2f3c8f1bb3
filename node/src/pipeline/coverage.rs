//! The rolling comparison's record of one disk: when each range was last read from the source, and
//! which slice is due next. Pure.
//!
//! The field names are part of the manifest format (docs/internals/formats/records.md).

use outrider_disk::RangeSet;
use serde::{Deserialize, Serialize};

/// Maximum number of segments, which keeps manifests small. Beyond it, neighbours of similar age
/// are joined under the older time.
const MAX_SEGMENTS: usize = 128;
/// A range is due this fraction of the period early, because runs do not start on time.
const EARLY_DIVISOR: u64 = 60;

/// When the ranges of a disk were last read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// The whole disk in order, as (end offset, time of the point that last read the segment). The
    /// time is in Unix milliseconds; 0: unknown.
    segments: Vec<(u64, u64)>,
    /// When the rolling comparison began. Older segments are due as if they had been read then, so
    /// that turning it on does not read everything at once.
    started_ms: u64,
    /// Allocated bytes that earlier backups should have compared, and did not.
    backlog: u64,
}

/// The timing of one backup, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct CoverageTiming {
    /// When its checkpoint was made, Unix time.
    pub now: u64,
    /// Time since the base.
    pub elapsed: u64,
    /// Time until the next scheduled backup; 0: none is scheduled.
    pub next_in: u64,
    /// Every byte is compared within this time; 0: the comparison is off.
    pub period: u64,
}

impl Coverage {
    /// A disk that was read in full at this time.
    #[must_use]
    pub fn complete(size: u64, now_ms: u64) -> Self {
        Self { segments: vec![(size, now_ms)], started_ms: now_ms, backlog: 0 }
    }

    /// A disk whose base, taken at `base_ms`, has no record.
    #[must_use]
    pub fn unknown(size: u64, base_ms: u64) -> Self {
        Self { started_ms: base_ms, ..Self::complete(size, 0) }
    }

    /// The ranges to compare now, aligned like `allocated` to whole chunks: the share of the
    /// allocated bytes that corresponds to the elapsed time, oldest first, and everything that would
    /// be overdue at the next backup.
    #[must_use]
    pub fn slice(&self, allocated: &RangeSet, chunk_size: u32, timing: CoverageTiming) -> RangeSet {
        let mut slice = RangeSet::new();
        if timing.period == 0 {
            return slice;
        }
        let chunk = u64::from(chunk_size);
        let mut left = self.quota(allocated, timing) / chunk * chunk;
        let next_in = if timing.next_in == 0 { timing.elapsed } else { timing.next_in };
        let ahead = next_in.min(timing.period / 2) + timing.period / EARLY_DIVISOR;
        // A time in the future comes from a wrong clock, and must not postpone a comparison.
        let age = |read_ms: u64| timing.now.abs_diff(read_ms);
        let mut segments: Vec<_> = self.spans().collect();
        segments.sort_by_key(|&(start, _, read_ms)| (std::cmp::Reverse(age(read_ms)), start));
        for (start, end, read_ms) in segments {
            let is_due = age(read_ms.max(self.started_ms)).saturating_add(ahead) > timing.period;
            for range in allocated.intersect(&RangeSet::single(start, end - start)).iter() {
                if range.len > left && !is_due {
                    slice.insert(start, range.start + left - start);
                    return slice;
                }
                left = left.saturating_sub(range.len);
            }
            slice.insert(start, end - start);
        }
        slice
    }

    /// The record after a backup has compared these ranges.
    #[must_use]
    pub fn after(&self, compared: &RangeSet, allocated: &RangeSet, timing: CoverageTiming) -> Self {
        let mut pieces = Vec::new();
        for (start, end, read_ms) in self.spans() {
            let rest = RangeSet::single(start, end - start).subtract(compared);
            pieces.extend(rest.iter().map(|range| (range.end(), read_ms)));
        }
        pieces.extend(compared.iter().map(|range| (range.end(), timing.now)));
        pieces.sort_unstable();
        while pieces.len() > MAX_SEGMENTS {
            let gap = |&i: &usize| pieces[i - 1].1.abs_diff(pieces[i].1);
            let Some(second) = (1..pieces.len()).min_by_key(gap) else { break };
            let (_, first_ms) = pieces.remove(second - 1);
            pieces[second - 1].1 = pieces[second - 1].1.min(first_ms);
        }
        let paid = compared.intersect(allocated).total_len();
        Self {
            segments: pieces,
            started_ms: if timing.period == 0 {
                timing.now
            } else {
                self.started_ms.min(timing.now)
            },
            backlog: self.quota(allocated, timing).saturating_sub(paid),
        }
    }

    /// Every byte was read at this time or later; 0: unknown.
    #[must_use]
    pub fn oldest_ms(&self) -> u64 {
        self.segments.iter().map(|&(_, read_ms)| read_ms).min().unwrap_or(0)
    }

    /// Of these ranges, the offset that was read longest ago, as (time, offset).
    #[must_use]
    pub fn oldest_of(&self, ranges: &RangeSet) -> Option<(u64, u64)> {
        let first = |(start, end, read_ms): (u64, u64, u64)| {
            let range = ranges.first_ending_after(start).filter(|range| range.start < end)?;
            Some((read_ms, range.start.max(start)))
        };
        self.spans().filter_map(first).min()
    }

    /// Allocated bytes that this backup should compare.
    fn quota(&self, allocated: &RangeSet, timing: CoverageTiming) -> u64 {
        let total = allocated.total_len();
        let share =
            (u128::from(total) * u128::from(timing.elapsed)).checked_div(timing.period.into());
        share.map_or(0, |share| {
            u64::try_from(share).unwrap_or(total).saturating_add(self.backlog).min(total)
        })
    }

    /// The segments as (start, end, time).
    fn spans(&self) -> impl Iterator<Item = (u64, u64, u64)> + '_ {
        self.segments.iter().scan(0, |start: &mut u64, &(end, read_ms)| {
            let end = end.max(*start);
            Some((std::mem::replace(start, end), end, read_ms))
        })
    }
}

#[cfg(test)]
mod tests {
    use outrider_disk::ByteRange;
    use outrider_proto::time::{DAY_MS, HOUR_MS};

    use super::*;

    const CHUNK: u32 = 256 << 10;
    const MIB: u64 = 1 << 20;
    const SIZE: u64 = 4096 * MIB;
    const PERIOD: u64 = 30 * DAY_MS;
    const START: u64 = 1000 * DAY_MS;

    fn thin() -> RangeSet {
        [ByteRange::new(0, 100 * MIB), ByteRange::new(3000 * MIB, 200 * MIB)].into_iter().collect()
    }

    /// Runs backups at these intervals in turn for three periods, and checks that no byte waits
    /// longer than a period. Returns the allocated bytes that each backup compared.
    fn run(intervals: &[u64], allocated_at: impl Fn(u64) -> RangeSet) -> Vec<u64> {
        let (mut coverage, mut now) = (Coverage::complete(SIZE, START), START);
        let mut read = Vec::new();
        while now < START + 3 * PERIOD {
            let interval = |n: usize| intervals[(read.len() + n) % intervals.len()];
            let (elapsed, next_in) = (interval(0), interval(1));
            now += elapsed;
            assert!(now - coverage.oldest_ms() <= PERIOD, "{intervals:?}: {coverage:?}");
            let (timing, allocated) = (
                CoverageTiming { now, elapsed, next_in, period: PERIOD },
                allocated_at(now - START),
            );
            let slice = coverage.slice(&allocated, CHUNK, timing);
            read.push(slice.intersect(&allocated).total_len());
            coverage = coverage.after(&slice, &allocated, timing);
            assert!(coverage.segments.len() <= MAX_SEGMENTS);
        }
        read
    }

    #[test]
    fn every_byte_is_compared_within_the_period_and_frequent_backups_read_no_more() {
        for intervals in [&[HOUR_MS][..], &[DAY_MS], &[DAY_MS, DAY_MS, DAY_MS, DAY_MS, 3 * DAY_MS]]
        {
            let read = run(intervals, |_| thin());
            let sum: u64 = read.iter().sum();
            assert!((880 * MIB..1000 * MIB).contains(&sum), "{intervals:?}: {} MiB", sum / MIB);
        }
        assert_eq!(run(&[DAY_MS], |_| thin())[..28], [10 * MIB; 28]);
        for intervals in [[7 * DAY_MS], [13 * DAY_MS], [29 * DAY_MS]] {
            run(&intervals, |_| thin());
        }
    }

    #[test]
    fn a_disk_that_fills_up_is_compared_in_time() {
        run(&[DAY_MS], |age| RangeSet::single(0, (age / DAY_MS * 40 * MIB).min(SIZE)));
    }

    #[test]
    fn a_slice_that_was_not_compared_is_added_to_the_next_one() {
        let timing = |day| CoverageTiming {
            now: START + day * DAY_MS,
            elapsed: DAY_MS,
            next_in: DAY_MS,
            period: PERIOD,
        };
        let skipped = Coverage::complete(SIZE, START).after(&RangeSet::new(), &thin(), timing(1));
        assert_eq!(skipped.slice(&thin(), CHUNK, timing(2)), RangeSet::single(0, 20 * MIB));
    }

    #[test]
    fn turning_the_comparison_on_or_upgrading_does_not_read_everything_at_once() {
        let on = CoverageTiming {
            now: START + 91 * DAY_MS,
            elapsed: DAY_MS,
            next_in: DAY_MS,
            period: PERIOD,
        };
        let off = CoverageTiming { now: START + 90 * DAY_MS, period: 0, ..on };
        let old = Coverage::complete(SIZE, START);
        assert!(old.slice(&thin(), CHUNK, off).is_empty());
        for coverage in
            [old.after(&RangeSet::new(), &thin(), off), Coverage::unknown(SIZE, off.now)]
        {
            assert_eq!(coverage.slice(&thin(), CHUNK, on), RangeSet::single(0, 10 * MIB));
        }
    }

    #[test]
    fn a_mismatch_dates_from_the_oldest_comparison_of_its_ranges() {
        let coverage =
            Coverage { segments: vec![(10, 7), (20, 9), (30, 5)], started_ms: 5, backlog: 0 };
        assert_eq!(coverage.oldest_of(&RangeSet::single(12, 2)), Some((9, 12)));
        assert_eq!(coverage.oldest_of(&RangeSet::single(8, 14)), Some((5, 20)));
        assert_eq!(coverage.oldest_of(&RangeSet::new()), None);
    }
}
