//! The disks of simulated VMs. A disk is a list of contents, one for each chunk, and a content is a
//! number, so that a recovery point can be compared with what its VM had.

use outrider_proto::page::FANOUT;

/// The content of a chunk of zeros.
pub(super) const ZEROS: u32 = 0;
/// Most writes go to this part at the start of the disk, as a divisor.
const HOT_DIVISOR: usize = 8;

/// The sizes and rates of a simulation.
#[derive(Debug)]
pub(super) struct Workload {
    pub(super) chunk_size: usize,
    /// Leaf pages of a disk.
    pub(super) leaves: usize,
    /// The store is small, so its segments are, too.
    pub(super) segment_mib: u64,
    /// Hours between the backups of a VM; the VMs take turns.
    pub(super) schedules: &'static [u64],
    pub(super) writes_per_hour: u64,
    /// Whether the node's reads are measured. Backups then run at once, and records differ in size.
    pub(super) counts_seeks: bool,
}

/// Many backups of tiny disks.
pub(super) const GC_WORKLOAD: Workload = Workload {
    chunk_size: 64 << 10,
    leaves: 3,
    segment_mib: 8,
    schedules: &[1, 4, 24],
    writes_per_hour: 2,
    counts_seeks: false,
};

/// Daily backups with the default chunk size. Each changes 0.9% of a disk in single chunks at random
/// places, and another 2.4% in the hot region.
pub(super) const SEEK_WORKLOAD: Workload = Workload {
    chunk_size: crate::sample::CHUNK,
    leaves: 16,
    segment_mib: 64,
    schedules: &[24],
    writes_per_hour: 3,
    counts_seeks: true,
};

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
    pub(super) fn new(leaves: usize, every: u64, contents: &mut Contents) -> Self {
        let content = |at| if at % 4 == 3 { ZEROS } else { contents.new_one() };
        Self { disk: (0..leaves * FANOUT).map(content).collect(), every }
    }

    /// Writes this many chunks as a VM does: mostly to the same places, sometimes a copy of what
    /// the disk has elsewhere, sometimes zeros.
    pub(super) fn work(&mut self, writes: u64, dice: &mut SeededRng, contents: &mut Contents) {
        let chunks = self.disk.len();
        for _ in 0..writes {
            let range = if dice.below(4) > 0 { chunks / HOT_DIVISOR } else { chunks };
            let at = dice.below(range);
            self.disk[at] = match dice.below(20) {
                0 => ZEROS,
                1 => self.disk[dice.below(chunks)],
                _ => contents.new_one(),
            };
        }
    }
}
