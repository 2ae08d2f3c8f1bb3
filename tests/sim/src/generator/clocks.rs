//! Histories that span days or months, and a clock that all machines share.

use rand::RngExt;

use super::{DAY, Family, Generator};
use crate::story::{Command, Fault, Step};

impl Generator {
    /// A calendar rule decides only once a VM has points of several periods.
    pub(super) fn calendar(&mut self) {
        let (group, vm) = (0, self.any_vm());
        self.command(Command::Group { group, vm, own_keys: false, lock_days: 0, daily: false });
        let (daily, monthly) = self.pick(&[(3, 0), (4, 0), (0, 3), (2, 4)]);
        self.command(Command::Keep { group, last: 0, daily, monthly });
        for _ in 0..self.rng.random_range(1..=4) {
            let minutes = if monthly > 0 { 31 * DAY } else { DAY };
            self.steps.extend([Step::Skip(minutes), Step::Wait(1_000)]);
            self.command(Command::Backup { vm });
            self.steps.push(Step::Wait(1_000));
        }
        if self.rng.random_ratio(1, 3) {
            self.shared_clock();
        }
    }

    /// The fabric works with a wrong clock, which is mostly corrected soon.
    pub(super) fn shared_clock(&mut self) {
        let seconds = self.pick(&[2, 50, 40 * 24, 300 * 24]) * self.pick(&[3_600, -3_600]);
        self.set_all_clocks(seconds);
        for _ in 0..self.rng.random_range(1..=3) {
            let work: Family = self.pick(&[Self::backup, Self::backup, Self::maybe_operate]);
            work(self);
            if self.rng.random() {
                self.steps.extend([Step::Skip(20), Step::Wait(2_000)]);
            }
        }
        if self.rng.random_ratio(3, 4) {
            self.set_all_clocks(0);
            if self.rng.random() {
                self.command(Command::ConfirmClock);
            }
        }
    }

    /// While the coordinators run, or between two of their starts.
    fn set_all_clocks(&mut self, seconds: i32) {
        let count = self.pick(&[0, self.shape.coordinators]);
        let restarted = || (1..=count).map(|n| format!("c{n}"));
        restarted().for_each(|machine| self.fault(Fault::Crash(machine)));
        self.fault(Fault::SharedClock(seconds));
        self.steps.extend(restarted().map(Step::Start));
        self.steps.push(Step::Wait(2_000));
    }
}
