//! Faults of the off-site bucket, between copies and the operator's work on it.

use rand::RngExt;

use super::{Family, Generator};
use crate::story::{BucketFault, CacheFault, Command, Fault, Step};

/// The other seeds stay those that find the other mutants.
pub(crate) fn has_short_listings(seed: u64) -> bool {
    seed >= 5000 && seed % 10 == 7
}

impl Generator {
    /// Copies expire and grow old, and then the bucket omits objects from some listings.
    pub(super) fn short_listings(&mut self) {
        if !self.steps.iter().any(|step| matches!(step, Step::Operator(Command::CopyPolicy(_)))) {
            self.copy_policy(0, false, 0);
            self.lock_target();
            self.steps.push(Step::Wait(2_000));
        }
        let before: Family = self.pick(&[Self::time, Self::time, Self::cache, Self::backup]);
        before(self);

        let of_packs = self.rng.random_ratio(1, 4);
        let only = self.rng.random_ratio(1, 2).then(|| self.rng.random_range(0..100));
        let count = self.pick(&[1, 2, 3, 8]);
        self.fault(Fault::Bucket(BucketFault::ShortListings { of_packs, only, count }));
        let next: Family = self.pick(&[Self::change_target, Self::backup, Self::check_target]);
        next(self);
        self.command(Command::CheckTarget { verify: false });
    }

    pub(super) fn bucket(&mut self) {
        if !self.steps.iter().any(|it| matches!(it, Step::Operator(Command::LockTarget { .. }))) {
            self.copy_policy(0, false, 0);
            self.lock_target();
            self.steps.push(Step::Wait(2_000));
        }
        let object = self.pick(&[3, 100]);
        let object = self.rng.random_range(0..object);
        let fault = match self.rng.random_range(0..16) {
            0..=3 => BucketFault::Rot(object),
            4 => BucketFault::Unreadable(object),
            5 | 6 => BucketFault::Archive {
                percent: self.pick(&[10, 50, 100]),
                is_listed: self.rng.random_ratio(2, 3),
            },
            7 => BucketFault::Overwrite(object),
            8 => BucketFault::Delete(object),
            9 => self.pick(&[BucketFault::Hide(object), BucketFault::DeleteMarks]),
            10 | 11 => BucketFault::Quota { percent: Some(self.pick(&[0, 0, 100, 120])) },
            12 | 13 => self.pick(&[BucketFault::Move, BucketFault::Move, BucketFault::LoseLocks]),
            _ => self.pick(&[BucketFault::Recall, BucketFault::Quota { percent: None }]),
        };
        self.fault(Fault::Bucket(fault));
        for _ in 0..self.rng.random_range(1..=3) {
            let next: Family = self.pick(&[
                Self::check_target,
                Self::check_target,
                Self::cache,
                Self::backup,
                Self::deletion,
                Self::change_target,
            ]);
            next(self);
        }
    }

    fn check_target(&mut self) {
        let verify = self.rng.random_ratio(2, 3);
        self.command(Command::CheckTarget { verify });
    }

    fn cache(&mut self) {
        let fault = self.pick(&[CacheFault::Empty, CacheFault::Snapshot, CacheFault::SetBack]);
        self.fault(Fault::Cache(fault));
    }

    fn change_target(&mut self) {
        let point = self.any_point();
        match self.rng.random_range(0..4) {
            0 => self.lock_target(),
            1 => self.offsite(),
            _ => self.command(Command::DeleteCopy { point }),
        }
    }

    fn lock_target(&mut self) {
        let days = self.pick(&[0, 3, 30]);
        self.command(Command::LockTarget { days });
    }
}
