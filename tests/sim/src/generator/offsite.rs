//! Copy policies, and changes of what they depend on.

use rand::RngExt;

use super::{Family, Generator};
use crate::story::{BUCKET, Command, CopyRules, Fault, Step};

impl Generator {
    /// Changes come in series, as when an operator reorganises the copies.
    pub(super) fn offsite(&mut self) {
        for _ in 0..self.rng.random_range(1..=3) {
            self.change_copies();
        }
    }

    fn change_copies(&mut self) {
        let (group, vm, point) = (self.rng.random_range(0..2), self.any_vm(), self.any_point());
        let second = self.rng.random_ratio(1, 4);
        match self.rng.random_range(0..16) {
            0 => self.command(Command::RemoveCopyPolicy { group, second }),
            1 | 8 => self.command(Command::RemoveTarget),
            2 => self.command(Command::DeleteCopy { point }),
            3 => self.fault(Fault::Isolate(BUCKET.to_owned())),
            4 | 5 => self.command(Command::MaintainTarget),
            6 => {
                let change: Family = self.pick(&[Self::group, Self::vm]);
                change(self);
            }
            7 => self.command(Command::ConfirmCopyStop),
            _ => self.copy_policy(group, second, vm),
        }
    }

    pub(super) fn copy_policy(&mut self, group: u8, second: bool, vm: u8) {
        let by_name = Command::Group { group, vm, own_keys: false, lock_days: 0, daily: false };
        let by_pattern = self.rng.random_ratio(1, 4);
        self.command(if by_pattern { Command::GroupOfAll { group } } else { by_name });
        let (last, daily) = self.pick(&[(0, 0), (1, 0), (1, 0), (4, 0), (0, 2)]);
        let (latest, nightly) = (self.rng.random_ratio(1, 4), self.rng.random_ratio(1, 6));
        self.command(Command::CopyPolicy(CopyRules {
            group,
            second,
            last,
            daily,
            latest,
            nightly,
        }));
        self.backups(vm);
        if self.rng.random() {
            self.steps.push(Step::Wait(1_500));
        }
    }
}
