//! Decides the result of a backup, of a run and of a day.

use outrider_api::{BackupCounts, DailyBackups, RunResult};
use outrider_state::State;
use outrider_state::jobs::{Job, JobEnd, JobStage};

use super::{Run, RunBackup};
use crate::job_messages;

/// What became of the members of one run, or of several.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RunTally {
    pub counts: BackupCounts,
    pub left_out: u64,
}

impl RunTally {
    pub fn of(state: &State, run: &Run<'_>) -> Self {
        let mut tally = Self::default();
        tally.add(state, run);
        tally
    }

    pub fn add(&mut self, state: &State, run: &Run<'_>) {
        self.counts.extend(run.backups.iter().map(|backup| of_job(state, backup.latest())));
        let is_waiting = |job: &&Job| matches!(job.stage, JobStage::Pending { .. });
        self.counts.waiting +=
            run.backups.iter().map(RunBackup::latest).filter(is_waiting).count() as u64;
        self.left_out += run.left_out();
    }

    /// The worst that became of a member.
    pub fn result(&self) -> RunResult {
        let BackupCounts { failed, running, cancelled, warnings, .. } = self.counts;
        if failed > 0 {
            RunResult::Failed
        } else if running > 0 {
            RunResult::Running
        } else if cancelled > 0 {
            RunResult::Cancelled
        } else if warnings > 0 || self.left_out > 0 {
            RunResult::Warnings
        } else {
            RunResult::Succeeded
        }
    }
}

/// Sums up the runs that started on a day. It has succeeded only if all of them are known in full.
pub fn of_day(state: &State, day: String, runs: &[Run<'_>], is_pruned: bool) -> DailyBackups {
    let mut tally = RunTally::default();
    for run in runs {
        tally.add(state, run);
    }

    let members_recorded = runs.iter().all(|run| run.record.is_some());
    let result = if is_pruned || !members_recorded {
        Some(tally.result().min(RunResult::Unknown))
    } else {
        (!runs.is_empty()).then(|| tally.result())
    };

    let RunTally { counts, left_out } = tally;
    DailyBackups { day, result, counts, left_out, members_recorded, is_pruned }
}

pub fn of_job(state: &State, job: &Job) -> RunResult {
    let JobStage::Ended { end, .. } = job.stage else { return RunResult::Running };
    let is_flawless =
        || job.has_succeeded() && job.host_clean && job_messages::warnings(state, job).is_empty();
    match end {
        JobEnd::Completed if is_flawless() => RunResult::Succeeded,
        JobEnd::Completed => RunResult::Warnings,
        JobEnd::Failed => RunResult::Failed,
        JobEnd::Cancelled => RunResult::Cancelled,
    }
}
