//! The bytes that a job has read and sent, over all its attempts.

use std::iter::Sum;

use outrider_proto::ids::LeaseEpoch;
use serde::{Deserialize, Serialize};

use super::{Attempt, Job, Work};
use crate::facts::RunStats;

/// What one attempt has read and sent, or several together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    pub read_bytes: u64,
    pub sent_bytes: u64,
}

impl Transfer {
    pub fn is_nothing(&self) -> bool {
        *self == Self::default()
    }

    fn at_least(self, other: Self) -> Self {
        Self {
            read_bytes: self.read_bytes.max(other.read_bytes),
            sent_bytes: self.sent_bytes.max(other.sent_bytes),
        }
    }
}

impl From<RunStats> for Transfer {
    fn from(RunStats { read_bytes, sent_bytes, .. }: RunStats) -> Self {
        Self { read_bytes, sent_bytes }
    }
}

impl Sum for Transfer {
    /// Agents report these numbers, so the sum saturates.
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            read_bytes: sum.read_bytes.saturating_add(part.read_bytes),
            sent_bytes: sum.sent_bytes.saturating_add(part.sent_bytes),
        })
    }
}

impl Job {
    /// The sum of its attempts that have ended.
    pub fn transfer(&self) -> Transfer {
        self.transfer_with(|_| None)
    }

    /// The sum of all its attempts. `reported` has what only the leader knows yet.
    pub fn transfer_with(&self, reported: impl Fn(LeaseEpoch) -> Option<Transfer>) -> Transfer {
        let of_each = self.attempts.iter().map(|attempt| {
            self.transfer_of(attempt).at_least(reported(attempt.epoch).unwrap_or_default())
        });

        // The jobs of 0.6 and before have only the counters of their last result.
        of_each.sum::<Transfer>().at_least(self.stats.into())
    }

    /// What the state knows of one attempt.
    pub fn transfer_of(&self, attempt: &Attempt) -> Transfer {
        let has_result = attempt.end == "done" || attempt.end.starts_with("failed: ");
        // An attempt that only removes leaves the counters of an earlier one.
        let only_discards = matches!(&self.work, Work::Restore(restore) if restore.only_discards());

        if attempt.epoch == self.lease_epoch && has_result && !only_discards {
            attempt.transfer.at_least(self.stats.into())
        } else {
            attempt.transfer
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Change;
    use crate::jobs::AttemptReport;
    use crate::jobs::log::JobLogUpdate;
    use crate::testing::World;

    #[test]
    fn an_attempt_counts_once_whether_it_has_a_result_or_not() {
        let mut world = World::new();
        let vm = world.vm(1, "hv1");
        let (job, first) = world.leased(&vm, "hv1");
        let read = |world: &World| world.state.jobs.get(job).expect("kept").transfer().read_bytes;
        let log = |world: &mut World, epoch, read_bytes| {
            let transfers = vec![(job, epoch, Transfer { read_bytes, sent_bytes: 0 })];
            let update = JobLogUpdate { transfers, ..JobLogUpdate::default() };
            world.apply(Change::LogJobs(Box::new(update)));
        };

        let stats = RunStats { read_bytes: 10, ..RunStats::default() };
        let report = Box::new(AttemptReport { stats, ..AttemptReport::default() });
        world.apply(Change::Finish { job, epoch: first, report, retry_at_ms: Some(0) });
        assert_eq!(read(&world), 10);
        log(&mut world, first, 10);
        assert_eq!(read(&world), 10);

        world.lease(job, "hv1");
        world.apply(Change::Cancel { job, by: "ann".into() });
        log(&mut world, first.next(), 5);
        assert_eq!(read(&world), 15);
    }
}
