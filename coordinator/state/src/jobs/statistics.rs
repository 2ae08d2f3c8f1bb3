//! Sums of backups by VM and month. They outlast the jobs, which are removed after some weeks.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use outrider_proto::ids::{JobId, VmKey};
use serde::{Deserialize, Serialize};

use super::{Job, JobEnd, JobStage, Work};
use crate::State;

/// Number of months that are kept apart.
pub const MAX_MONTHS: u32 = 12;

/// The sum of some backups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSums {
    pub succeeded: u64,
    pub failed: u64,
    pub read_bytes: u64,
    pub sent_bytes: u64,
}

/// The removed backups of one VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmStatistics {
    pub ever: BackupSums,
    /// The latest months, by [`month_of`].
    pub months: BTreeMap<u32, BackupSums>,
}

impl BackupSums {
    /// When a backup ended, Unix milliseconds, and what it adds. `None` for other jobs and for
    /// backups that still run or were cancelled.
    pub fn of(job: &Job) -> Option<(u64, Self)> {
        let (Work::Backup { .. }, &JobStage::Ended { at_ms, end }) = (&job.work, &job.stage) else {
            return None;
        };
        let transfer = job.transfer();
        let tally = Self {
            succeeded: (end == JobEnd::Completed).into(),
            failed: (end == JobEnd::Failed).into(),
            read_bytes: transfer.read_bytes,
            sent_bytes: transfer.sent_bytes,
        };
        (end != JobEnd::Cancelled).then_some((at_ms, tally))
    }
}

impl AddAssign for BackupSums {
    fn add_assign(&mut self, other: Self) {
        self.succeeded += other.succeeded;
        self.failed += other.failed;
        // Agents report these numbers.
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.sent_bytes = self.sent_bytes.saturating_add(other.sent_bytes);
    }
}

impl State {
    /// Counts a job that is about to be removed.
    pub(crate) fn tally(&mut self, id: JobId) {
        if let Some(job) = self.jobs.get(id)
            && let Some((at_ms, tally)) = BackupSums::of(job)
        {
            let tallies = self.statistics.entry(job.vm.clone()).or_default();
            tallies.ever += tally;
            *tallies.months.entry(month_of(at_ms)).or_default() += tally;
            if tallies.months.len() > MAX_MONTHS as usize {
                tallies.months.pop_first();
            }
        }
    }

    /// Removes the sums of VMs that are no longer listed and have no recovery points.
    pub(crate) fn drop_unused_statistics(&mut self) {
        let unused = |vm: &&VmKey| {
            let vm = self.listed_instance(vm);
            !self.vms.contains_key(vm) && self.points.of(vm).next().is_none()
        };
        let unused: Vec<VmKey> = self.statistics.keys().filter(unused).cloned().collect();
        for vm in unused {
            self.statistics.remove(&vm);
        }
    }
}

/// The month of a time in UTC, counted from January of the year 0.
pub fn month_of(unix_ms: u64) -> u32 {
    let stamp = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let date = TimeZone::UTC.to_datetime(stamp.unwrap_or(Timestamp::UNIX_EPOCH));
    u32::from(date.year().unsigned_abs()) * 12 + u32::from(date.month().unsigned_abs()) - 1
}
