//! Which restores prove that a workload can be restored.
//!
//! An encrypted or infected VM may well boot. So a restore proves nothing while its point is in
//! doubt, also if the doubt has arisen later, and it counts again once the doubt is dismissed. Each
//! proof therefore names its point, and the earlier ones are kept.

use outrider_proto::ids::{PointId, VmKey};
use serde::{Deserialize, Serialize};

use super::Point;
use super::test_restores::TestRestoreResult;
use super::verification::VerificationLevel;
use crate::State;
use crate::jobs::{Job, Work};
use crate::threats::Threat;

/// Of one workload.
const MAX_PROOFS: usize = 16;

/// A restore or a test restore that has read a whole point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreProof {
    pub at_ms: u64,
    /// `None` if an earlier release has made it, and its point was removed since.
    pub point: Option<PointId>,
    /// When the point was taken; `at_ms` if that is unknown.
    pub taken_ms: u64,
    /// Its point is removed, and nothing can end the doubt any more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_void: bool,
}

impl State {
    /// When the last restore of a VM that counts has ended, up to `until_ms`.
    pub fn proven_restore_ms(&self, vm: &VmKey, until_ms: u64) -> Option<u64> {
        let mut proofs = self.proofs_of(vm);
        proofs.retain(|proof| proof.at_ms <= until_ms);
        proofs.sort_by_key(|proof| proof.at_ms);

        proofs.iter().rfind(|proof| !self.is_proof_doubtful(vm, proof)).map(|proof| proof.at_ms)
    }

    /// When its last test restore has passed. If that proves nothing: the last proof before it.
    pub fn proven_test_ms(&self, vm: &VmKey) -> Option<u64> {
        let passed_ms = self.test_restores.get(vm)?.passed_ms?;

        if self.is_restore_doubtful(vm, passed_ms) {
            return self.proven_restore_ms(vm, passed_ms);
        }
        Some(passed_ms)
    }

    /// Whether the restore of a VM that ended at this time proves nothing.
    fn is_restore_doubtful(&self, vm: &VmKey, at_ms: u64) -> bool {
        let proofs = self.proofs_of(vm);

        proofs.iter().any(|proof| proof.at_ms == at_ms && self.is_proof_doubtful(vm, proof))
    }

    /// Whether a job is a restore whose point is in doubt.
    pub fn has_read_doubtful_point(&self, job: &Job) -> bool {
        let Work::Restore(restore) = &job.work else { return false };
        if let Some(point) = self.stored_point(&restore.point) {
            return self.is_doubtful(point);
        }

        let vm = self.listed_instance(&job.vm);
        let proofs = self.proofs_of(vm);
        match proofs.iter().find(|proof| proof.point == Some(restore.point)) {
            Some(proof) => self.is_proof_doubtful(vm, proof),
            None => self.threats_of(vm).any(|threat| threat.casts_doubt_on(job.created_ms)),
        }
    }

    /// Whether a point may be encrypted, is suspect, or has or follows a finding.
    pub fn is_doubtful(&self, point: &Point) -> bool {
        self.may_be_encrypted(point)
            || self.suspect_verdict(point).is_some()
            || self.is_tainted(point)
    }

    fn is_proof_doubtful(&self, vm: &VmKey, proof: &RestoreProof) -> bool {
        if let Some(point) = proof.point.and_then(|id| self.stored_point(&id)) {
            return self.is_doubtful(point);
        }

        proof.is_void || self.follows_open_threat(vm, proof.taken_ms)
    }

    fn follows_open_threat(&self, vm: &VmKey, taken_ms: u64) -> bool {
        self.threats_of(vm).any(|threat| threat.end.is_none() && threat.casts_doubt_on(taken_ms))
    }

    fn proofs_of(&self, vm: &VmKey) -> Vec<RestoreProof> {
        if self.threats.is_recording {
            return self.verifications.proofs.get(vm).cloned().unwrap_or_default();
        }

        // Before 0.7, only the times of the last test and of the last restore were kept.
        let test = self.test_restores.get(vm);
        let tested_ms = test.and_then(|test| test.passed_ms);
        let restored_ms = self.verifications.restores.get(vm).map(|restore| restore.at_ms);
        let point_at = |at_ms: u64| {
            let passed = test.filter(|test| test.result == TestRestoreResult::Passed);
            let tested = passed.filter(|test| test.ended_ms == at_ms).map(|test| test.point);
            tested.or_else(|| self.point_restored_at(vm, at_ms))
        };

        let times = tested_ms.into_iter().chain(restored_ms);
        let mut proofs = Vec::from_iter(times.map(|at_ms| self.proof(point_at(at_ms), at_ms)));
        proofs.dedup();
        proofs
    }

    fn point_restored_at(&self, vm: &VmKey, at_ms: u64) -> Option<PointId> {
        self.points.of(vm).map(|point| point.id).find(|id| {
            let checks = self.verifications.points.get(id).into_iter().flatten();
            let mut restores = checks.filter(|(level, _)| **level >= VerificationLevel::Restore);
            restores.any(|(_, check)| check.at_ms == at_ms)
        })
    }

    fn proof(&self, point: Option<PointId>, at_ms: u64) -> RestoreProof {
        let taken_ms = point.and_then(|id| self.stored_point(&id)).map(|point| point.taken_ms);

        RestoreProof { at_ms, point, taken_ms: taken_ms.unwrap_or(at_ms), is_void: false }
    }

    pub(crate) fn record_earlier_proofs(&mut self) {
        let vms = self.test_restores.keys().chain(self.verifications.restores.keys());
        let proofs = vms.map(|vm| (vm.clone(), self.proofs_of(vm)));

        self.verifications.proofs = proofs.filter(|(_, proofs)| !proofs.is_empty()).collect();
    }

    pub(crate) fn record_proof(&mut self, vm: &VmKey, point: PointId, at_ms: u64) {
        if !self.threats.is_recording {
            return;
        }
        let mut proofs = self.proofs_of(vm);
        let new = self.proof(Some(point), at_ms);
        if proofs.contains(&new) {
            return;
        }

        // Tests during a long attack must not displace the last proof from before it.
        if proofs.len() >= MAX_PROOFS {
            let doubtful = proofs.iter().position(|proof| self.is_proof_doubtful(vm, proof));
            proofs.remove(doubtful.unwrap_or(0));
        }
        proofs.push(new);
        self.verifications.proofs.insert(vm.clone(), proofs);
    }

    /// Call it before a point is removed. Only the doubt of an open threat can end after that.
    pub(crate) fn keep_doubt_in_proofs(&mut self, id: PointId) {
        let Some(point) = self.stored_point(&id) else { return };
        let vm = self.listed_instance(&point.vm).clone();
        let mut proofs = self.verifications.proofs.get(&vm).into_iter().flatten();
        if !proofs.any(|proof| proof.point == Some(id)) || !self.is_doubtful(point) {
            return;
        }
        if self.suspect_verdict(point).is_none() && self.follows_open_threat(&vm, point.taken_ms) {
            return;
        }

        for proof in self.verifications.proofs.get_mut(&vm).into_iter().flatten() {
            proof.is_void |= proof.point == Some(id);
        }
    }

    /// A threat has ended. The points that are left have verdicts of their own.
    pub(crate) fn void_proofs_of_removed_points(&mut self, vm: &VmKey, threat: &Threat) {
        let Some(mut proofs) = self.verifications.proofs.get(vm).cloned() else { return };

        for proof in &mut proofs {
            let is_removed = proof.point.is_none_or(|id| self.stored_point(&id).is_none());
            proof.is_void |= is_removed && threat.casts_doubt_on(proof.taken_ms);
        }
        self.verifications.proofs.insert(vm.clone(), proofs);
    }
}
