//! When and how each recovery point was verified, and how long the last restore of each VM took.

use std::collections::BTreeMap;

use imbl::OrdMap;
use outrider_proto::ids::{JobId, PointId, VmKey};
use outrider_proto::rpc;
use serde::{Deserialize, Serialize};

use super::proofs::RestoreProof;
use crate::jobs::{AttemptReport, Restore, RestoreKind, Work};
use crate::{Outcome, Refusal, State};

/// What a verification looks at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VerificationLevel {
    /// Enough storage nodes list every page and chunk.
    Presence,
    /// The storage nodes have read all replicas and checked their hashes.
    Content,
    /// A consistency check read all of the VM's disks to make the point.
    Source,
    /// A host has decrypted all data and accepted the VM.
    Restore,
    /// The restored VM has booted.
    Boot,
}

impl VerificationLevel {
    pub fn name(self) -> &'static str {
        match self {
            Self::Presence => "presence",
            Self::Content => "content",
            Self::Source => "source",
            Self::Restore => "restore",
            Self::Boot => "boot",
        }
    }
}

/// The result of one verification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationResult {
    /// Its end, Unix milliseconds.
    pub at_ms: u64,
    pub took_ms: u64,
    /// The operator or job that reported the result.
    pub by: String,
    /// Empty if the check passed.
    pub failure: String,
}

impl VerificationResult {
    pub fn to_wire(&self, level: VerificationLevel) -> rpc::Verification {
        let Self { at_ms: unix_ms, took_ms, by, failure } = self.clone();
        rpc::Verification { level: level.name().to_owned(), unix_ms, took_ms, by, failure }
    }
}

/// Results of verifications.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verifications {
    /// The last result at each level. It is removed with its point.
    pub points: OrdMap<PointId, BTreeMap<VerificationLevel, VerificationResult>>,
    /// The last restore of each VM that fetched everything in one attempt. It outlives its point.
    #[serde(with = "crate::pairs")]
    pub restores: OrdMap<VmKey, VerificationResult>,
    /// The latest restores and test restores of each VM that have passed.
    #[serde(with = "crate::pairs", skip_serializing_if = "OrdMap::is_empty")]
    pub proofs: OrdMap<VmKey, Vec<RestoreProof>>,
}

impl Verifications {
    pub(crate) fn is_empty(&self) -> bool {
        self.points.is_empty() && self.restores.is_empty() && self.proofs.is_empty()
    }
}

impl State {
    pub(crate) fn note_check(
        &mut self,
        point: PointId,
        level: VerificationLevel,
        check: VerificationResult,
    ) -> Outcome {
        if !self.points.contains_key(&point) {
            return Refusal::UnknownPoint(point).into();
        }
        self.verifications.points.entry(point).or_default().insert(level, check);
        Outcome::Done
    }

    /// Records what the current attempt of a job has shown about a point.
    pub(crate) fn note_job_check(
        &mut self,
        job: JobId,
        point: PointId,
        level: VerificationLevel,
        failure: String,
        now: u64,
    ) -> Option<VerificationResult> {
        let took_ms = now.saturating_sub(self.jobs.get(job)?.attempts.last()?.started_ms);
        let check = VerificationResult { at_ms: now, took_ms, by: format!("job {job}"), failure };
        self.note_check(point, level, check.clone());
        Some(check)
    }

    /// Records a restore that succeeded, whether it was a test or not.
    pub(crate) fn note_restored(&mut self, id: JobId, report: &AttemptReport, now: u64) {
        let Some(job) = self.jobs.get(id) else { return };
        let Work::Restore(restore) = &job.work else { return };
        if !restore.reads_all() || restore.only_discards() || !report.data_safe {
            return;
        }
        let good = report.error_code.is_empty();
        let (point, booted) = (restore.point, good && restore.options.boot_check.is_some());
        // A later attempt skips what earlier ones wrote.
        let is_proof = good && job.attempts.len() == 1 && !self.is_way_back(point);
        let timed = is_proof.then(|| job.vm.clone());
        let check = self.note_job_check(id, point, VerificationLevel::Restore, String::new(), now);
        if booted {
            self.note_job_check(id, point, VerificationLevel::Boot, String::new(), now);
        }
        if let Some((vm, check)) = timed.zip(check) {
            self.record_proof(&vm, point, now);
            self.verifications.restores.insert(vm, check);
        }
    }
}

impl Restore {
    /// Whether it reads the whole recovery point, and so can prove it.
    pub fn reads_all(&self) -> bool {
        let options = &self.options;
        matches!(self.kind, RestoreKind::Vm | RestoreKind::Test(_))
            && !options.overwrite
            && !options.zero_lost
            && options.checkpoint.is_empty()
    }
}
