//! Stories in which one member falls sick at some moment, and stays so.

use rand::RngExt;

use super::Generator;
use crate::story::{Command, CopyRules, Shape, Sickness, Step, Story};

/// Successive stories take these in turn. The letter is the member's role.
pub(crate) const CASES: [(char, Sickness); 12] = [
    ('s', Sickness::HungFlushes),
    ('s', Sickness::HungReads),
    ('s', Sickness::SlowDisk),
    ('s', Sickness::AllDisksSlow),
    ('s', Sickness::Frozen),
    ('s', Sickness::Mute),
    ('s', Sickness::NoUdp),
    ('s', Sickness::NoUdpFromPeers),
    ('s', Sickness::NoUdpFromHosts),
    ('s', Sickness::NoTcp),
    ('c', Sickness::Frozen),
    ('c', Sickness::Mute),
];

/// Whether the story of a seed is of this kind. Earlier seeds stay those that find other mutants.
pub(crate) fn has_sickness(seed: u64) -> bool {
    seed >= 3000 && seed % 10 == 1
}

impl Generator {
    pub(super) fn sickness_story(mut self) -> Story {
        let (role, sickness) = CASES[(self.shape.seed / 10) as usize % CASES.len()];
        let (nodes, replicas, min_durable) =
            self.pick(&[(3, 3, 2), (3, 3, 2), (4, 3, 2), (3, 2, 1), (2, 2, 1)]);
        let (coordinators, members) = if role == 'c' { (3, 3) } else { (1, nodes) };
        let member = format!("{role}{}", self.rng.random_range(1..=members));
        self.command(Command::GroupOfAll { group: 0 });
        if self.rng.random() {
            self.command(Command::CopyPolicy(CopyRules::default()));
        }
        self.command(Command::Backup { vm: 0 });
        self.steps.push(Step::Wait(self.rng.random_range(3_000..20_000)));
        let restores = self.rng.random_ratio(1, 3);
        self.command(if restores {
            Command::Restore { point: 0 }
        } else {
            Command::Backup { vm: 0 }
        });
        self.steps
            .extend([Step::Wait(self.rng.random_range(0..600)), Step::Sick(member, sickness)]);
        let shape = Shape { coordinators, nodes, replicas, min_durable, ..self.shape };
        Story { shape: Shape { pgs: 8, disk_kib: 0, ..shape }, steps: self.steps }
    }
}
