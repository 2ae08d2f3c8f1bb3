//! A set of marked ids in limited memory.
//!
//! This is a split block Bloom filter: the bits of an id lie in eight adjacent words, which saves cache
//! misses. It always returns true for marked ids, and also for about one in two thousand others. Those
//! remain until a later GC run, which uses another salt.

use std::sync::atomic::{AtomicU64, Ordering};

use outrider_proto::ids::ChunkId;

/// At most 0.1% of the garbage remains, if all expected ids are marked.
const BITS_PER_ID: u64 = 16;
const BLOCK_WORDS: usize = 8;
/// Minimum size in 64-bit words, so that small stores have room for ids that are added during a
/// GC run.
const MIN_WORDS: u64 = 1 << 13;

/// The marked ids. Ids can be marked while other threads read.
pub(crate) struct MarkSet {
    words: Vec<AtomicU64>,
    salt: u64,
}

impl MarkSet {
    /// Creates a set with room for about `expected` ids that uses at most `limit` bytes.
    pub(crate) fn new(expected: u64, limit: u64, salt: u64) -> Self {
        let wanted = expected.saturating_mul(BITS_PER_ID) / 64;
        let words = wanted.min(limit / 8).max(MIN_WORDS);
        let words = usize::try_from(words).unwrap_or(usize::MAX);
        Self { words: (0..words).map(|_| AtomicU64::new(0)).collect(), salt }
    }

    /// Marks an id.
    pub(crate) fn mark(&self, id: &ChunkId) {
        for (word, bit) in self.places(id) {
            self.words[word].fetch_or(bit, Ordering::Relaxed);
        }
    }

    /// Whether an id was marked. May return true for an unmarked id.
    pub(crate) fn contains(&self, id: &ChunkId) -> bool {
        self.places(id).all(|(word, bit)| self.words[word].load(Ordering::Relaxed) & bit != 0)
    }

    fn places(&self, id: &ChunkId) -> impl Iterator<Item = (usize, u64)> + '_ {
        // Ids are keyed hashes already. Their first bytes select the placement group, so other
        // bytes are used here.
        let part = |from: usize| {
            let mut bytes = [0; 8];
            bytes.copy_from_slice(&id.0[from..from + 8]);
            u64::from_le_bytes(bytes)
        };
        let block = mix(part(8) ^ self.salt) as usize % (self.words.len() / BLOCK_WORDS);
        let bits: [u8; BLOCK_WORDS] = mix(part(16) ^ self.salt.rotate_left(32)).to_le_bytes();
        (0..BLOCK_WORDS).map(move |word| (block * BLOCK_WORDS + word, 1 << (bits[word] % 64)))
    }
}

impl std::fmt::Debug for MarkSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Marks").field("bytes", &(self.words.len() * 8)).finish_non_exhaustive()
    }
}

/// Mixes all bits of a number (the finalizer of SplitMix64).
fn mix(mut n: u64) -> u64 {
    n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u32) -> ChunkId {
        ChunkId(*blake3::hash(&n.to_le_bytes()).as_bytes())
    }

    #[test]
    fn no_marked_id_is_ever_missing_and_few_others_are_taken_for_marked() {
        const COUNT: u32 = 200_000;
        let marks = MarkSet::new(u64::from(COUNT), u64::MAX, 7);
        (0..COUNT).for_each(|n| marks.mark(&id(n)));
        assert!((0..COUNT).all(|n| marks.contains(&id(n))));
        let wrong =
            |marks: &MarkSet| (COUNT..2 * COUNT).filter(|n| marks.contains(&id(*n))).count();
        assert!(wrong(&marks) < 400, "{} of {COUNT}", wrong(&marks));
        // Too little memory leaves more garbage, but never loses data.
        let small = MarkSet::new(u64::from(COUNT), 100_000, 7);
        (0..COUNT).for_each(|n| small.mark(&id(n)));
        assert!((0..COUNT).all(|n| small.contains(&id(n))));
    }

    #[test]
    fn another_salt_takes_other_ids_for_marked() {
        let wrong = |salt| -> Vec<u32> {
            let marks = MarkSet::new(0, 0, salt);
            (0..60_000).for_each(|n| marks.mark(&id(n)));
            (60_000..160_000).filter(|n| marks.contains(&id(*n))).collect()
        };
        let (one, other) = (wrong(1), wrong(2));
        assert!(!one.is_empty(), "the filter is full enough for this test");
        let both = one.iter().filter(|n| other.contains(n)).count();
        assert!(both * 4 < one.len(), "{both} of {}", one.len());
    }
}
