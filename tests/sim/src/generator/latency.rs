//! Stories in which all disks and links are slow and uneven, as on an overloaded array and network.

use rand::RngExt;

use super::Generator;
use crate::story::{Fault, Step};

/// Whether the story of a seed is of this kind. Earlier seeds stay those that find other mutants.
pub(crate) fn has_long_tails(seed: u64) -> bool {
    seed >= 5000 && seed % 10 == 9
}

impl Generator {
    /// Each delay lasts until the next one, or until the story heals the network.
    pub(super) fn add_long_tails(&mut self) {
        for _ in 0..3 {
            let at = self.rng.random_range(..=self.steps.len());
            let (disk_ms, network_ms) = self.pick(&[(400, 0), (100, 10), (1_000, 30), (0, 100)]);
            self.steps.insert(at, Step::Fault(Fault::LongTail { disk_ms, network_ms }));
        }
    }
}
