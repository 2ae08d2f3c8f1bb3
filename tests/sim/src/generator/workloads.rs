//! Stories in which all kinds of workloads meet new instances, lost state and wrong clocks.

use outrider_proto::rpc::StandbyOperation::{Failback, PlannedFailover, Undo};
use rand::RngExt;

use super::{DAY, Family, Generator};
use crate::story::StandbyEvent::{BackUp, Operate};
use crate::story::WorkloadEvent::{ArchiveWal, BackUpGuest, BaseBackup, Dump, Replace, Review};
use crate::story::{Command, Fault, GUEST, Step, Story};

/// Earlier seeds stay those that find the other mutants.
pub(crate) fn has_workloads(seed: u64) -> bool {
    seed >= 4000 && seed % 10 == 4
}

impl Generator {
    pub(super) fn workload_story(mut self) -> Story {
        self.snapshot_coordinators();
        for _ in 0..self.rng.random_range(3..6) {
            let event: Family = self.pick(&[
                Self::database_days,
                Self::database_days,
                Self::there_and_back,
                Self::replacement,
            ]);
            event(&mut self);
            self.setback();
            self.steps.push(Step::Workload(Review));
        }
        Story { shape: self.shape, steps: self.steps }
    }

    fn database_days(&mut self) {
        for _ in 0..self.rng.random_range(2..5) {
            let machine = self.pick(&[GUEST, GUEST, "h1", "c1"]).to_owned();
            let seconds = self.pick(&[3_600, 40 * 86_400]) * self.pick(&[1, -1]);
            let other = self.pick(&[Dump, BackUpGuest, ArchiveWal]);
            self.steps.extend([Step::Skip(DAY), Step::Wait(1_500), Step::Workload(BaseBackup)]);
            match self.rng.random_range(0..8) {
                0..=2 => self.fault(Fault::Clock(machine, seconds)),
                3 => self.fault(Fault::Noise(10)),
                _ => {}
            }
            self.steps.extend([ArchiveWal, other, ArchiveWal].map(Step::Workload));
            self.steps.push(Step::Heal);
        }
    }

    fn there_and_back(&mut self) {
        self.steps.extend([Step::Standby(0, Operate(PlannedFailover)), Step::Workload(Review)]);
        self.steps.extend([Step::Standby(0, BackUp), Step::Wait(2_000)]);
        self.setback();
        let back = Operate(self.pick(&[Failback, Failback, Undo]));
        self.steps.extend([Step::Workload(Review), Step::Standby(0, back), Step::Workload(Review)]);
    }

    fn replacement(&mut self) {
        self.steps.extend([Replace, Review].map(Step::Workload));
        self.steps.extend([Step::Standby(0, BackUp), Step::Wait(2_000)]);
    }

    fn setback(&mut self) {
        let machine = self.pick(&[GUEST, "h1", "h3", "c1"]).to_owned();
        match self.rng.random_range(0..8) {
            0 => self.fault(Fault::LoseCoordinators),
            1 => self.command(Command::Recover),
            2 => self.set_coordinators_back(),
            3 => self.fault(Fault::Crash(machine)),
            4 => self.fault(Fault::Clock(machine, 40 * 86_400)),
            _ => return,
        }
        self.steps.push(Step::Wait(2_000));
    }
}
