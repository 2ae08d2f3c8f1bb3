//! Test restores: how often a group wants them, and the result of each VM's last
//! test restore.
//!
//! A test restore is a restore job whose VM is removed after the check, whatever the result. The
//! job ends only when its host reports that nothing of the VM is left. Until then it is leased
//! again and again, also after an operator has cancelled it.

use outrider_proto::ids::{JobId, LeaseEpoch, PointId};
pub use outrider_proto::test_vms::{is_test_vm, test_vm_name};
use serde::{Deserialize, Serialize};

use super::verification::VerificationLevel;
use crate::jobs::{AttemptReport, Job, JobEnd, JobKind, Restore, RestoreKind, Work};
use crate::{Outcome, Refusal, State};

/// Delay before the first repeated removal of what a restore left, milliseconds. It doubles up to the longest.
const REMOVAL_RETRY_MS: u64 = 5_000;
const MAX_DOUBLINGS: u32 = 6;

/// How often and how the VMs of a group get test restores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestRestorePolicy {
    /// Longest time between two test restores of a VM, milliseconds.
    pub every_ms: u64,
    /// Whether a new recovery point is tested at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after_backup: bool,
    /// Host that the VMs are restored on. Empty: the host that each VM runs on.
    pub host: String,
    /// Folder on that host. Empty: the host chooses a volume.
    pub folder: String,
    /// Whether the restored VM must boot. Otherwise it is not started.
    pub boot: bool,
    /// Since when the group has a rule, Unix milliseconds.
    pub since_ms: u64,
}

/// Result of the last test restore of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestRestoreRecord {
    pub job: JobId,
    pub point: PointId,
    pub began_ms: u64,
    pub ended_ms: u64,
    /// Whether the VM was started to see whether it boots.
    pub boot: bool,
    pub result: TestRestoreResult,
    /// End of the last test restore that succeeded, Unix milliseconds.
    #[serde(rename = "proven_ms")]
    pub passed_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TestRestoreResult {
    #[serde(rename = "Proven")]
    Passed,
    /// Why the VM could not be restored, or did not boot.
    Failed(String),
    /// The operator who cancelled it.
    Cancelled(String),
}

/// What distinguishes a test restore from other restores.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestRestore {
    /// How the job ends once its VM is removed. `None` while the check has no result.
    pub ends: Option<JobEnd>,
}

/// Delay after `failed` attempts to remove what a restore has left on its host, milliseconds.
pub(crate) fn removal_pause_ms(failed: u32) -> u64 {
    REMOVAL_RETRY_MS << failed.min(MAX_DOUBLINGS)
}

impl Job {
    /// The parameters, if the job is a test restore.
    pub fn test_restore(&self) -> Option<&Restore> {
        match &self.work {
            Work::Restore(restore) if self.work.kind() == JobKind::TestRestore => Some(restore),
            _ => None,
        }
    }

    fn ends_as(&self) -> Option<JobEnd> {
        let RestoreKind::Test(test) = &self.test_restore()?.kind else { return None };
        test.ends
    }

    fn end_once_discarded(&mut self, end: JobEnd) {
        if let Work::Restore(restore) = &mut self.work {
            restore.kind = RestoreKind::Test(TestRestore { ends: Some(end) });
        }
    }
}

impl State {
    /// Ends an attempt of a test restore. `retry_at_ms`: when a failed restore is repeated.
    pub(crate) fn finish_test_restore(
        &mut self,
        id: JobId,
        epoch: LeaseEpoch,
        report: AttemptReport,
        retry_at_ms: Option<u64>,
        now: u64,
    ) -> Outcome {
        let Some(job) = self.jobs.get_mut(id) else { return Refusal::UnknownJob(id).into() };
        job.host_clean = report.host_clean;
        let ends = match job.ends_as() {
            Some(ends) => ends,
            None => {
                let good = report.data_safe && report.error_code.is_empty();
                let ends = if report.data_safe { JobEnd::Completed } else { JobEnd::Failed };
                job.data_safe = report.data_safe;
                job.error_code = report.error_code;
                job.message = report.message;
                job.warnings = report.warnings;
                job.stats = report.stats;
                let why = job.message.clone();
                if let Some(at) = retry_at_ms.filter(|_| !report.data_safe) {
                    job.failures += 1;
                    self.jobs.release(id, &format!("failed: {why}"), at, now);
                    self.jobs.close(id, epoch);
                    return Outcome::Done;
                }
                if let Some(restore) = job.test_restore().filter(|_| !good) {
                    let level = if restore.options.boot_check.is_some() {
                        VerificationLevel::Boot
                    } else {
                        VerificationLevel::Restore
                    };
                    let point = restore.point;
                    let failure = format!("the test restore failed: {why}");
                    self.note_job_check(id, point, level, failure, now);
                }
                let result =
                    if good { TestRestoreResult::Passed } else { TestRestoreResult::Failed(why) };
                self.record_test_restore(id, result, now);
                ends
            }
        };
        if report.host_clean {
            self.jobs.end(id, ends, "done", now);
        } else if let Some(job) = self.jobs.get_mut(id) {
            job.end_once_discarded(ends);
            let pause = removal_pause_ms(job.failures);
            job.failures = job.failures.saturating_add(1);
            self.jobs.release(id, "the test VM is not removed yet", now.saturating_add(pause), now);
        }
        self.jobs.close(id, epoch);
        Outcome::Done
    }

    /// Cancels a test restore that has not ended. If a host has begun it, the job continues until the
    /// test VM is removed. Cancelled a second time, it ends at once.
    pub(crate) fn cancel_test_restore(&mut self, id: JobId, by: &str, now: u64) -> Outcome {
        let Some(job) = self.jobs.get_mut(id) else { return Refusal::UnknownJob(id).into() };
        let begun = !job.attempts.is_empty();
        let known = job.ends_as();
        job.host_clean = !begun;
        if let Some(end) = known {
            self.jobs.end(id, end, "cancelled", now);
            return Outcome::Done;
        }
        job.message = format!("cancelled by {by}");
        if begun {
            job.end_once_discarded(JobEnd::Cancelled);
        }
        self.record_test_restore(id, TestRestoreResult::Cancelled(by.to_owned()), now);
        if begun {
            self.jobs.release(id, "cancelled", 0, now);
        } else {
            self.jobs.end(id, JobEnd::Cancelled, "cancelled", now);
        }
        Outcome::Done
    }

    /// Ends the test restores of a host that is removed from the fabric, and the restores that it
    /// would have to undo: it gets no more work.
    pub(crate) fn end_discards_on(&mut self, host: &str, now: u64) {
        let end_of = |job: &Job| match &job.work {
            Work::Restore(restore) if restore.host == host => match &restore.kind {
                RestoreKind::Test(test) => Some(test.ends.unwrap_or(JobEnd::Cancelled)),
                RestoreKind::Vm
                | RestoreKind::Instant
                | RestoreKind::Files(_)
                | RestoreKind::Disk(_)
                | RestoreKind::Rollback(_) => restore.undo,
            },
            _ => None,
        };
        let ends = self.jobs.unfinished().filter_map(|job| Some((job.id, end_of(job)?)));
        let ends: Vec<(JobId, JobEnd)> = ends.collect();
        for (id, end) in ends {
            self.jobs.end(id, end, "the host was removed from the fabric", now);
        }
    }

    fn record_test_restore(&mut self, id: JobId, result: TestRestoreResult, now: u64) {
        let Some(job) = self.jobs.get(id) else { return };
        let Some(restore) = job.test_restore() else { return };
        let vm = self.listed_instance(&job.vm).clone();
        if !self.vms.contains_key(&vm) || self.is_way_back(restore.point) {
            return;
        }
        let proven_ms = match result {
            TestRestoreResult::Passed => Some(now),
            _ => self.test_restores.get(&vm).and_then(|last| last.passed_ms),
        };
        let proof = TestRestoreRecord {
            job: id,
            point: restore.point,
            began_ms: job.attempts.first().map_or(now, |attempt| attempt.started_ms),
            ended_ms: now,
            boot: restore.options.boot_check.is_some(),
            result,
            passed_ms: proven_ms,
        };
        if proof.result == TestRestoreResult::Passed {
            self.record_proof(&vm, proof.point, now);
        }
        self.test_restores.insert(vm, proof);
    }
}

#[cfg(test)]
mod tests;
