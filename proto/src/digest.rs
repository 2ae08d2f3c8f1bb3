//! Digests of sets of chunk ids. Replicas compare them to find out where they differ, without
//! listing what they have in common.

use crate::ids::{ChunkId, PgId};

/// The first two bytes of an id, as a number.
#[must_use]
pub fn prefix_of(id: &ChunkId) -> u16 {
    u16::from_be_bytes([id.0[0], id.0[1]])
}

/// The ids whose prefix is in `first..=last`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdRange {
    /// The lowest prefix.
    pub first: u16,
    /// The highest prefix.
    pub last: u16,
}

impl IdRange {
    /// The ids of a PG; `None` if a layout of `pg_count` PGs does not have it.
    #[must_use]
    pub fn of_pg(pg: PgId, pg_count: usize) -> Option<Self> {
        // A PG has the prefixes for which prefix * count / 65536 == pg.
        let (pg, count) = (usize::from(pg.0), pg_count.min(1 << 16));
        let start = |pg: usize| (pg << 16).div_ceil(count);
        (pg < count).then(|| Self { first: start(pg) as u16, last: (start(pg + 1) - 1) as u16 })
    }

    /// The last id before the range, and the last id in it.
    #[must_use]
    pub fn bounds(self) -> (ChunkId, ChunkId) {
        let highest = |prefix: u16| {
            let mut id = [255; 32];
            id[..2].copy_from_slice(&prefix.to_be_bytes());
            ChunkId(id)
        };
        (self.first.checked_sub(1).map_or(ChunkId::HOLE, highest), highest(self.last))
    }

    /// Divides the range into at most `parts` ranges.
    pub fn split(self, parts: u16) -> impl Iterator<Item = Self> {
        let further = self.last.saturating_sub(self.first) / parts.max(1);
        (self.first..=self.last)
            .step_by(usize::from(further) + 1)
            .map(move |first| Self { first, last: first.saturating_add(further).min(self.last) })
    }
}

/// Summary of a set of ids. It does not depend on the order in which they were added.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Digest {
    /// Number of ids.
    pub count: u64,
    /// XOR of the last 16 bytes of all ids, which are hashes already.
    pub xor: u128,
}

impl Digest {
    /// Adds an id that is not in the set.
    pub fn add(&mut self, id: &ChunkId) {
        self.count += 1;
        self.xor ^= tail(id);
    }

    /// Removes an id that is in the set.
    pub fn remove(&mut self, id: &ChunkId) {
        self.count -= 1;
        self.xor ^= tail(id);
    }

    /// The digest of two sets that have no id in common.
    #[must_use]
    pub fn union(self, other: &Self) -> Self {
        Self { count: self.count + other.count, xor: self.xor ^ other.xor }
    }
}

fn tail(id: &ChunkId) -> u128 {
    u128::from_le_bytes(*id.0.last_chunk().expect("an id has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::layout::pg_of;

    #[test]
    fn ranges_are_exactly_what_belongs_to_the_group() {
        let bounds = |pg, count| IdRange::of_pg(pg, count).map(IdRange::bounds);
        for count in [1, 3, 7, 64, 4096] {
            for pg in 0..count {
                let pg = PgId(u16::try_from(pg).expect("small"));
                let (before, last) = bounds(pg, count).expect("exists");
                assert_eq!(pg_of(&last, count), Some(pg));
                if before != ChunkId::HOLE {
                    assert_eq!(pg_of(&before, count), Some(PgId(pg.0 - 1)));
                }
                let next = bounds(PgId(pg.0 + 1), count).map(|(b, _)| b);
                assert!(next.is_none_or(|b| b == last), "no gap and no overlap");
            }
        }
        assert_eq!(bounds(PgId(3), 3), None);
    }

    proptest! {
        #[test]
        fn the_parts_of_a_range_cover_it_once(a: u16, b: u16, parts in 1u16..40) {
            let range = IdRange { first: a.min(b), last: a.max(b) };
            let split: Vec<_> = range.split(parts).collect();
            prop_assert!(split.len() <= usize::from(parts));
            prop_assert_eq!((split[0].first, split[split.len() - 1].last), (range.first, range.last));
            prop_assert!(split.windows(2).all(|pair| pair[0].last + 1 == pair[1].first));
        }
    }
}
