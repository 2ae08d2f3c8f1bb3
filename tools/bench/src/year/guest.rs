//! The disks of simulated VMs. A disk is a list of contents, one for each chunk, and a content is a
//! number, so that a recovery point can be compared with what its VM had.

use outrider_proto::page::FANOUT;

/// Chunks of a disk: three leaf pages.
pub(super) const CHUNKS: usize = 3 * FANOUT;
/// The content of a chunk of zeros.
pub(super) const ZEROS: u32 = 0;
/// Most writes go to this many chunks at the start of the disk.
const HOT_CHUNKS: usize = CHUNKS / 8;

/// Random numbers that depend on the seed alone (SplitMix64).
#[derive(Debug)]
pub(super) struct SeededRng(u64);

impl SeededRng {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// A number below `limit`.
    pub(super) fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut n = self.0;
        n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        n ^= n >> 31;
        usize::try_from(n % limit.max(1) as u64).unwrap_or(0)
    }
}

/// Numbers the contents that VMs write.
#[derive(Debug, Default)]
pub(super) struct Contents(u32);

impl Contents {
    fn new_one(&mut self) -> u32 {
        self.0 += 1;
        self.0
    }
}

/// A VM.
#[derive(Debug, Clone)]
pub(super) struct Guest {
    pub(super) disk: Vec<u32>,
    /// Hours between two backups.
    pub(super) every: u64,
}

impl Guest {
    /// A VM whose disk is three quarters full.
    pub(super) fn new(every: u64, contents: &mut Contents) -> Self {
        let content = |at| if at % 4 == 3 { ZEROS } else { contents.new_one() };
        Self { disk: (0..CHUNKS).map(content).collect(), every }
    }

    /// Writes as a VM does in this many hours: mostly to the same places, sometimes a copy of what
    /// the disk has elsewhere, sometimes zeros.
    pub(super) fn work(&mut self, hours: u64, dice: &mut SeededRng, contents: &mut Contents) {
        for _ in 0..hours * 2 {
            let at = if dice.below(4) > 0 { dice.below(HOT_CHUNKS) } else { dice.below(CHUNKS) };
            self.disk[at] = match dice.below(20) {
                0 => ZEROS,
                1 => self.disk[dice.below(CHUNKS)],
                _ => contents.new_one(),
            };
        }
    }
}
