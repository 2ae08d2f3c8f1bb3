//! Decides which records of a region are worth moving. Pure.
//!
//! A *run* is what a hard disk reads without a seek. Its *overhead* is that seek and the gaps within
//! it, counted as the bytes that the disk could read in that time.

use std::collections::BTreeSet;

use crate::index::Location;
use crate::segment::reader::{SEEK_BYTES, end, needs_no_seek};

/// A region stays as it is while its overhead is below this share of its records, percent. A restore
/// also pays for pages and for the backups since the last pass, and should reach 60% of the disk's rate.
const MAX_OVERHEAD_PERCENT: u64 = 35;
/// The overhead that any region may have in addition, in seeks.
const FREE_SEEKS: u64 = 4;
/// In other regions, a run stays while its overhead is below this share of its records, percent.
const MAX_RUN_OVERHEAD_PERCENT: u64 = 30;

/// The records to move, in the order of `places`. So the changes of a few days are merged often, and
/// the long run with the rest of the region is rewritten only when it has many gaps.
pub(super) fn scattered(mut places: Vec<Location>) -> Vec<Location> {
    let mut sorted = places.clone();
    sorted.sort_unstable();
    let runs = || sorted.chunk_by(needs_no_seek);
    let allowed = bytes(&places) * MAX_OVERHEAD_PERCENT / 100 + FREE_SEEKS * SEEK_BYTES;
    if runs().map(overhead).sum::<u64>() <= allowed {
        return Vec::new();
    }
    let slow = runs().filter(|run| overhead(run) > bytes(run) * MAX_RUN_OVERHEAD_PERCENT / 100);
    let moved: BTreeSet<&Location> = slow.flatten().collect();
    places.retain(|at| moved.contains(at));
    places
}

fn bytes(places: &[Location]) -> u64 {
    places.iter().map(|at| u64::from(at.len)).sum()
}

fn overhead(run: &[Location]) -> u64 {
    let gaps = run.windows(2).map(|pair| pair[1].offset.saturating_sub(end(&pair[0])));
    SEEK_BYTES + gaps.sum::<u64>()
}

#[cfg(test)]
mod tests {
    use outrider_format::segment::SegmentNumber;

    use super::*;

    /// A region of 1000 records in segment 0, of which `days` backups have replaced ten each.
    fn aged(days: u64) -> Vec<Location> {
        let place = |n: u64| {
            let day = n * 37 % 100;
            let (segment, slot) = if day < days { (1 + day, n / 100) } else { (0, n) };
            Location { segment: SegmentNumber(segment), offset: slot << 17, len: 1 << 17 }
        };
        (0..1000).map(place).collect()
    }

    #[test]
    fn a_few_days_stay_then_the_changes_are_merged_and_at_last_everything() {
        assert_eq!(scattered(aged(12)), []);
        let mut changes = aged(19);
        changes.retain(|at| at.segment.0 > 0);
        assert_eq!(scattered(aged(19)), changes);
        assert_eq!(scattered(aged(30)), aged(30));
    }
}
