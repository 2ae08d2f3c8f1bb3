//! The steps of a seed.

use std::fmt;
use std::ops::RangeInclusive;

use outrider_api::BackupKind;
use outrider_lab::{CheckpointOnMigration, FaultKind, When};

use crate::fabric::MIB;

/// One thing that happens. VMs, hosts and other members are numbered from 0. What lasts has a time
/// after which it ends, while further steps go on.
#[derive(Debug, Clone, PartialEq)]
#[expect(missing_docs, reason = "the fields say what they are")]
pub enum Step {
    /// The guest writes.
    Write { vm: usize, bytes: u64, seed: u64 },
    /// An operator starts a backup, and may wait for its end.
    BackUp { vm: usize, kind: BackupKind, wait: bool },
    /// An operator cancels the job that runs.
    Cancel,
    /// An operator restores a recovery point beside its VM. 0 is the newest one.
    Restore { vm: usize, age: u64 },
    /// An operator restores a recovery point in the place of its VM.
    RestoreInPlace { vm: usize, age: u64 },
    /// The VM moves to another host.
    Migrate { vm: usize },
    /// What a migration does to the checkpoint of a backup from now on.
    OnMigration(CheckpointOnMigration),
    /// The disks of the VM move to another volume.
    MoveStorage { vm: usize },
    /// An administrator makes a checkpoint.
    Checkpoint { vm: usize },
    /// An administrator applies a checkpoint.
    ApplyCheckpoint { vm: usize, which: u64 },
    /// An administrator deletes a checkpoint.
    DeleteCheckpoint { vm: usize, which: u64 },
    /// A disk of the VM grows.
    Grow { vm: usize },
    /// The guest is restarted.
    Reset { vm: usize },
    /// The VM loses its change tracking.
    LoseTracking { vm: usize },
    /// A host loses power, with its agent and its VMs.
    HostDies { host: usize, ms: u64 },
    /// A process is killed.
    Kill { member: Member, ms: u64 },
    /// A process is suspended.
    Freeze { member: Member, ms: u64 },
    /// A storage node loses power, and everything that it had not made durable.
    CutPower { storage: usize, ms: u64 },
    /// Another program takes the last byte of a storage node's disk.
    FillDisk { storage: usize, ms: u64 },
    /// A storage node comes back with an empty disk.
    EmptyDisk { storage: usize, ms: u64 },
    /// The data folders of the coordinators are copied.
    SaveStates,
    /// A coordinator comes back with the last copy of its data folder.
    StaleState { coordinator: usize, ms: u64 },
    /// All coordinators do.
    AllStatesStale,
    /// A coordinator or a storage node runs with a clock that is ahead.
    WrongClock { member: Member, minutes: u64, ms: u64 },
    /// An operator deletes the oldest recovery point of the VM.
    DeletePoint { vm: usize },
    /// An operator starts garbage collection.
    CollectGarbage,
    /// Hosts behave badly.
    Fault { kind: FaultKind, ms: u64 },
    /// A call to the hypervisor hangs.
    Hold { method: &'static str, when: When, ms: u64 },
    /// The VM's disks can be read only up to a number of bytes.
    Gate { vm: usize, budget: u64, ms: u64 },
    /// Time passes.
    Wait { ms: u64 },
}

/// A process of the fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the roles of the fabric")]
pub enum Member {
    Coordinator(usize),
    Storage(usize),
    Agent(usize),
}

/// What a plan is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SoakTarget {
    /// The simulated cluster, which can do everything.
    Cluster,
    /// Real VMs.
    Machines,
}

/// Number of VMs, and of hosts.
pub const VMS: usize = 2;
pub(super) const HOSTS: usize = 2;
/// Number of coordinators, and of storage nodes.
pub(super) const MEMBERS: usize = 3;

/// Certificates of tests are valid for a day.
const MAX_CLOCK_ERROR_MINUTES: u64 = 600;

const METHODS: [&str; 4] =
    ["CreateSnapshot", "ConvertToReferencePoint", "DestroySnapshot", "DestroyReferencePoint"];

/// Random numbers that are reproducible from a seed.
struct SeededRng(u64);

impl SeededRng {
    fn next(&mut self) -> u64 {
        // SplitMix64.
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn below(&mut self, n: usize) -> usize {
        usize::try_from(self.next() % n as u64).expect("below a usize")
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())].clone()
    }

    /// How long something lasts, milliseconds.
    fn span(&mut self) -> u64 {
        self.pick(&[50, 200, 500, 1000, 2000, 4000])
    }

    fn member(&mut self) -> Member {
        match self.below(4) {
            0 => Member::Coordinator(self.below(MEMBERS)),
            1 => Member::Storage(self.below(MEMBERS)),
            _ => Member::Agent(self.below(HOSTS)),
        }
    }

    fn fault(&mut self) -> FaultKind {
        let method = self.pick(&METHODS).to_owned();
        match self.below(12) {
            0 => FaultKind::MethodReturns { method, code: self.pick(&[32768, 32774, 32775]) },
            1 => FaultKind::JobFails { method, code: 32768, description: "it failed".into() },
            2 => FaultKind::JobWarns { method },
            3 => FaultKind::JobVanishes { method },
            4 => FaultKind::NullResult { method },
            5 => FaultKind::StuckMerge,
            6 => FaultKind::DropEvents,
            7 => FaultKind::LateReads,
            8 => FaultKind::EndSubscriptions,
            9 => FaultKind::WmiAway,
            10 => FaultKind::CsvPaused { csv: "Volume1".into() },
            _ => FaultKind::RejectIds { as_job: self.below(2) == 0 },
        }
    }

    fn step(&mut self, on: SoakTarget) -> Step {
        let vm = self.below(VMS);
        // What real VMs can do comes first.
        let step = self.below(if on == SoakTarget::Machines { 60 } else { 120 });
        match step {
            0..17 => {
                let bytes = self.pick(&[4096, 65536, MIB, 3 * MIB, 6 * MIB]);
                Step::Write { vm, bytes, seed: self.next() >> 1 }
            }
            17..35 => {
                let kinds = [BackupKind::Incremental, BackupKind::Incremental, BackupKind::Full];
                Step::BackUp { vm, kind: self.pick(&kinds), wait: self.below(2) == 0 }
            }
            35..41 => Step::Migrate { vm },
            41..48 => Step::Kill { member: self.member(), ms: self.span() },
            48..51 => Step::CutPower { storage: self.below(MEMBERS), ms: self.span() },
            51..53 => Step::HostDies { host: self.below(HOSTS), ms: self.span() },
            53..54 => Step::Reset { vm },
            54..60 => Step::Wait { ms: self.span() },
            60..64 => Step::Freeze { member: self.member(), ms: self.span() },
            64..70 => Step::Gate { vm, budget: self.pick(&[0, 65536, MIB]), ms: self.span() },
            70..74 => {
                let when = self.pick(&[When::Before, When::After]);
                Step::Hold { method: self.pick(&METHODS), when, ms: self.span() }
            }
            74..80 => Step::Fault { kind: self.fault(), ms: self.span() },
            80..83 => Step::Checkpoint { vm },
            83..85 => Step::ApplyCheckpoint { vm, which: self.next() },
            85..88 => Step::DeleteCheckpoint { vm, which: self.next() },
            88..89 => Step::Grow { vm },
            89..90 => Step::LoseTracking { vm },
            90..91 => Step::MoveStorage { vm },
            91..93 => Step::Cancel,
            93..95 => Step::Restore { vm, age: self.next() % 3 },
            95..97 => Step::RestoreInPlace { vm, age: self.next() % 3 },
            100..104 => Step::FillDisk { storage: self.below(MEMBERS), ms: 2 * self.span() },
            104..106 => Step::EmptyDisk { storage: self.below(MEMBERS), ms: self.span() },
            106..108 => Step::SaveStates,
            108..110 => Step::StaleState { coordinator: self.below(MEMBERS), ms: self.span() },
            110..111 => Step::AllStatesStale,
            111..114 => {
                let place = self.below(MEMBERS);
                let member = self.pick(&[Member::Coordinator(place), Member::Storage(place)]);
                let minutes = self.pick(&[1, 30, MAX_CLOCK_ERROR_MINUTES]);
                Step::WrongClock { member, minutes, ms: 2 * self.span() }
            }
            114..118 => Step::DeletePoint { vm },
            118..120 => Step::CollectGarbage,
            _ => {
                use CheckpointOnMigration::{Blocks, Lost, Travels};
                Step::OnMigration(self.pick(&[Travels, Lost, Blocks]))
            }
        }
    }
}

/// A seed, and which of its steps to take.
#[derive(Debug, Clone)]
pub struct SoakPlan {
    /// The seed.
    pub seed: u64,
    /// The steps with their numbers, from 1.
    pub steps: Vec<(usize, Step)>,
}

impl SoakPlan {
    /// The first `count` steps of a seed.
    #[must_use]
    pub fn new(seed: u64, count: usize, on: SoakTarget) -> Self {
        let mut dice = SeededRng(seed);
        Self { seed, steps: (1..=count).map(|number| (number, dice.step(on))).collect() }
    }

    /// Reads `OUTRIDER_SOAK_SEED`, `OUTRIDER_SOAK_STEPS`, and `OUTRIDER_SOAK_ONLY`, a list of steps
    /// like `1-4,9`.
    ///
    /// # Panics
    /// If one of them is not a number or a list of steps.
    #[must_use]
    pub fn from_environment(on: SoakTarget) -> Self {
        let number = |name: &str, default: u64| {
            std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
        };
        let count = usize::try_from(number("OUTRIDER_SOAK_STEPS", 60)).expect("a number of steps");
        let mut plan = Self::new(number("OUTRIDER_SOAK_SEED", 1), count, on);
        if let Ok(list) = std::env::var("OUTRIDER_SOAK_ONLY") {
            plan.take_only(&list);
        }
        plan
    }

    fn take_only(&mut self, list: &str) {
        let range = |part: &str| -> RangeInclusive<usize> {
            let (from, to) = part.split_once('-').unwrap_or((part, part));
            from.parse().expect("a step")..=to.parse().expect("a step")
        };
        let wanted: Vec<_> = list.split(',').map(range).collect();
        self.steps.retain(|(number, _)| wanted.iter().any(|range| range.contains(number)));
    }
}

/// How to run the plan again.
impl fmt::Display for SoakPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers: Vec<String> = self.steps.iter().map(|(n, _)| n.to_string()).collect();
        let count = self.steps.last().map_or(0, |(number, _)| *number);
        write!(f, "OUTRIDER_SOAK_SEED={} OUTRIDER_SOAK_STEPS={count}", self.seed)?;
        if numbers.len() < count {
            write!(f, " OUTRIDER_SOAK_ONLY={}", numbers.join(","))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_the_same_steps_again_and_a_part_of_them() {
        let plan = SoakPlan::new(7, 400, SoakTarget::Cluster);
        assert_eq!(plan.steps, SoakPlan::new(7, 400, SoakTarget::Cluster).steps);
        assert_eq!(plan.steps[..40], SoakPlan::new(7, 40, SoakTarget::Cluster).steps);
        assert_ne!(plan.steps, SoakPlan::new(8, 400, SoakTarget::Cluster).steps);
        let has = |wanted: fn(&Step) -> bool| plan.steps.iter().any(|(_, step)| wanted(step));
        assert!(has(|step| matches!(step, Step::CutPower { .. })));
        assert!(has(|step| matches!(step, Step::Kill { member: Member::Coordinator(_), .. })));
        assert!(has(|step| matches!(step, Step::FillDisk { .. })));
        assert!(has(|step| matches!(step, Step::WrongClock { .. })));
        let mut part = plan.clone();
        part.take_only("2-3,9");
        assert_eq!(part.steps, [&plan.steps[1..3], &plan.steps[8..9]].concat());
        let again = "OUTRIDER_SOAK_SEED=7 OUTRIDER_SOAK_STEPS=9 OUTRIDER_SOAK_ONLY=2,3,9";
        assert_eq!(part.to_string(), again);
    }
}
