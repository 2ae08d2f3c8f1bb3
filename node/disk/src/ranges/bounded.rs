//! Collects ascending ranges in bounded memory.

use super::RangeSet;

/// A set that is built from ascending ranges and never has more than [`BoundedRanges::LIMIT`] of
/// them. When it reaches the limit, the smallest gaps between its ranges are closed. The result may
/// therefore contain more bytes than were added, but never fewer.
#[derive(Default)]
pub(crate) struct BoundedRanges {
    set: RangeSet,
    /// Length of the largest gap that was closed.
    closed: u64,
}

impl BoundedRanges {
    /// Uses 8 MiB of memory.
    pub(crate) const LIMIT: usize = 512 << 10;
    /// Number of gaps that are closed at once, because each search passes over the whole set.
    const BATCH: usize = Self::LIMIT / 4;

    #[inline]
    pub(crate) fn insert(&mut self, start: u64, len: u64) {
        let end = self.set.iter().next_back().map_or(start, |last| last.end());
        // Gaps of a size that had to be closed before are closed at once.
        let gap = Some(start.saturating_sub(end)).filter(|gap| *gap <= self.closed).unwrap_or(0);
        self.set.insert(start - gap, len.saturating_add(gap));
        if self.set.len() > Self::LIMIT {
            self.close_gaps();
        }
    }

    #[cold]
    fn close_gaps(&mut self) {
        let pairs = self.set.iter().zip(self.set.iter().skip(1));
        let mut gaps: Vec<u64> = pairs.map(|(one, next)| next.start - one.end()).collect();
        let (below, &mut largest, _) = gaps.select_nth_unstable(Self::BATCH);
        // Gaps of this very size are closed only as far as needed.
        let mut equal = 1 + below.iter().filter(|gap| **gap == largest).count();
        drop(gaps);
        let mut end = None;
        for range in std::mem::take(&mut self.set) {
            let gap = end.map_or(0, |end| range.start - end);
            let closes = gap < largest || gap == largest && equal > 0;
            equal -= usize::from(closes && gap == largest);
            let start = if closes { range.start - gap } else { range.start };
            self.set.insert(start, range.end() - start);
            end = Some(range.end());
        }
        self.closed = self.closed.max(largest);
    }

    /// The set, and whether it contains more bytes than were added.
    pub(crate) fn finish(self) -> (RangeSet, bool) {
        (self.set, self.closed > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_ranges_are_kept_as_they_are() {
        let mut ranges = BoundedRanges::default();
        (0..1000_u64).for_each(|i| ranges.insert(i * 1000, 500));
        let (set, rounded) = ranges.finish();
        assert_eq!((set.len(), set.total_len(), rounded), (1000, 500_000, false));
    }

    #[test]
    fn large_gaps_stay_while_there_are_small_ones() {
        let mut ranges = BoundedRanges::default();
        for block in 0..300_000_u64 {
            ranges.insert(block << 21, 4096);
            ranges.insert((block << 21) + 8192, 4096);
        }
        let (set, rounded) = ranges.finish();
        assert!(rounded && set.total_len() < 300_000 * 3 * 4096, "{}", set.total_len());
    }

    #[test]
    fn many_ranges_grow_together_and_none_is_lost() {
        let size = 3_000_000_u64 * 8192 + 100;
        let mut ranges = BoundedRanges::default();
        (0..3_000_000_u64).for_each(|i| ranges.insert(i * 8192 + 100, 512));
        ranges.insert(size - 7, 7);
        let (set, rounded) = ranges.finish();
        assert!(rounded && set.len() <= BoundedRanges::LIMIT, "{}", set.len());
        assert!((0..3_000_000_u64).all(|i| set.contains(i * 8192 + 100)));
        assert!(set.contains(size - 1) && !set.contains(size));
    }
}
