//! Suspicions and holds follow a point to its copies, and back.
//!
//! A root is written once, and a verdict usually comes later. So a target gets a note beside the
//! root whenever the state's verdict differs from the last note there.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::rpc;
use serde::{Deserialize, Serialize};

use super::{OffsiteCopy, OffsiteState, Repository, RetrievalEnd, Target};
use crate::State;
use crate::findings::{INFECTED_COPY, ScanVerdict};
use crate::points::Point;
use crate::points::imports::{IMPORT_HOLDER, job_of};
use crate::points::last_clean::CleanReason;
use crate::points::verification::{VerificationLevel, VerificationResult};
use crate::retention::locks::PointLock;
use crate::retention::{Hold, moment};
use crate::workloads::Lineage;

/// A reader of a target has no other way to learn of a restore.
const DISCARDED: &str = "a restore or a rollback has discarded its data";

/// What was found or decided about a point after it was made.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PointVerdict {
    /// Why it may be forged or lack writes, and what to do. Empty: it is trusted.
    pub suspicion: String,
    /// Whether a test restore that passes ends the suspicion.
    pub restore_clears: bool,
    /// Whether the suspicion is only an alarm about unusual change, which may have been false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_be_encrypted: bool,
    /// What the findings and marks of its VM say about it. Only notes and imports have this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scan: Option<ScanVerdict>,
    /// Who holds it, and why. Empty: it is not held.
    pub hold: String,
    /// Whether that hold is an operator's lock.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_lock: bool,
    /// The end of an operator's lock, Unix milliseconds. Only notes have this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locked_until_ms: Option<u64>,
    /// Whether the check or the alarm during which it was copied has ended. Only notes have this.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_change_settled: bool,
    /// Of its workload. It corrects the descriptions of all points of that workload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Box<Lineage>>,
    /// The results of its restores and boot tests. Only notes and imports have them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tests: BTreeMap<VerificationLevel, VerificationResult>,
}

/// The default stands for no note.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NotedVerdict {
    pub revision: u64,
    pub verdict: PointVerdict,
}

impl State {
    /// Whether a copy that is made now must say in its root that the point may be encrypted. A target
    /// may fail to list a note, and a reader must not take that for a clean point.
    pub fn copy_needs_warning(&self, point: &Point) -> bool {
        self.may_be_encrypted(point)
    }

    /// The verdict on a point of this fabric, also on one that only targets still have.
    pub fn verdict(&self, id: &PointId) -> PointVerdict {
        let suspicion = match self.stored_point(id) {
            Some(point) => self.suspect_verdict(point),
            None => self.offsite.suspects.get(id).cloned().or_else(|| self.mismatch_verdict(id)),
        };
        let hold = self.copy_hold(id);
        let is_lock = hold.is_some() && self.hold_of(id).is_none();
        PointVerdict { hold: hold.unwrap_or_default(), is_lock, ..suspicion.unwrap_or_default() }
    }

    /// Why retention keeps the copies of a point: a hold, or a lock that singles it out. The lock
    /// that a group gives each new point does not override its copy policies.
    pub fn copy_hold(&self, id: &PointId) -> Option<String> {
        let hold = self.hold_of(id).map(|hold| match hold.why.as_str() {
            "" => format!("held by {}", hold.by),
            why => format!("held by {}: {why:.1000}", hold.by),
        });
        hold.or_else(|| {
            let lock = self.operator_lock(id)?;
            Some(format!("locked by {} until {}", lock.by, moment(lock.until_ms)))
        })
    }

    fn operator_lock(&self, id: &PointId) -> Option<&PointLock> {
        let committed_ms = self.points.get(id)?.committed_ms;
        self.retention.locks.get(id).filter(|lock| lock.at_ms != committed_ms)
    }

    /// The points that have a [`Self::copy_hold`].
    pub(crate) fn held_points(&self) -> impl Iterator<Item = &PointId> {
        let locked = self.retention.locks.keys().filter(|id| self.copy_hold(id).is_some());
        locked.chain(self.retention.holds.keys()).chain(self.changes.unusual.keys())
    }

    /// The verdict on a copy. For a point of another fabric, only its note tells.
    pub fn copy_verdict(
        &self,
        target: &Target,
        repository: &Repository,
        id: &PointId,
    ) -> PointVerdict {
        if target.settings.pulls() {
            return repository.notes.get(id).map(|note| note.verdict.clone()).unwrap_or_default();
        }

        self.with_findings(*id, repository, self.own_copy_verdict(target, repository, id))
    }

    fn own_copy_verdict(
        &self,
        target: &Target,
        repository: &Repository,
        id: &PointId,
    ) -> PointVerdict {
        let noted = || repository.notes.get(id).map(|it| it.verdict.clone()).unwrap_or_default();

        // The state has lost such a point, and cannot have released it.
        let is_found = repository.copies.get(id).is_some_and(|copy| copy.policies.is_empty());
        if let Some(RetrievalEnd::Done(retrieved)) =
            target.retrievals.get(id).and_then(|it| it.end.as_ref())
            && let Some(hold) = self.copy_hold(retrieved)
            && !is_found
        {
            return PointVerdict { hold, ..self.verdict(id) };
        }
        match self.stored_point(id) {
            None if is_found => {
                let PointVerdict { hold, is_lock, .. } = noted();
                PointVerdict { hold, is_lock, ..self.verdict(id) }
            }
            _ => self.with_failing_check(id, self.verdict(id)),
        }
    }

    /// Adds what a check for unusual change that cannot finish means for a point's copies. A reader
    /// of the target has no other way to learn of it.
    pub fn with_failing_check(&self, id: &PointId, mut verdict: PointVerdict) -> PointVerdict {
        let Some(point) = self.points.get(id) else { return verdict };
        if self.assessment_failure(&point.vm).is_none() {
            return verdict;
        }

        if verdict.suspicion.is_empty() && self.is_unassessed(point) {
            "its check for encrypted files has not finished; open some of its files before you \
             rely on it"
                .clone_into(&mut verdict.suspicion);
        }
        let reason = self.last_clean_reason(point);
        if verdict.hold.is_empty() && reason.is_some_and(CleanReason::binds_operators) {
            "held because it may be the last clean one".clone_into(&mut verdict.hold);
        }
        verdict
    }

    /// The notes that a repository lacks.
    pub fn missing_notes(
        &self,
        target: &Target,
        repository: &Repository,
        now_ms: u64,
    ) -> Vec<(PointId, NotedVerdict)> {
        if target.settings.pulls() || repository.is_outdated {
            return Vec::new();
        }
        // A fabric that pulls applies its own retention, and does not know the held points.
        let kept = target.settings.reader().map(|_| self.last_clean_copies(repository));
        let kept = kept.unwrap_or_default();
        let lineages = self.missing_lineages(repository);
        let with_failing_check = self.changes.failures.keys().flat_map(|vm| self.points.of(vm));
        let discarded_points = self.rolled_back_points();
        let scan_verdicts = self.scan_verdicts(repository);
        let ids: BTreeSet<_> = match self.incidents.is_empty() {
            true => (repository
                .notes
                .keys()
                .chain(kept.keys())
                .chain(target.retrievals.keys())
                .chain(lineages.keys()))
            .chain(self.offsite.suspects.keys().chain(self.comparisons.marked.keys()))
            .chain(self.held_points())
            .chain(repository.copies.with_change_warning())
            .chain(with_failing_check.map(|point| &point.id))
            .chain(self.test_restores.values().map(|test| &test.point))
            .chain(&discarded_points)
            .chain(scan_verdicts.keys())
            .collect(),
            false => repository.copies.keys().collect(),
        };
        let missing = |id: &PointId| {
            let copy =
                repository.copies.get(id).filter(|copy| copy.is_identified() && !copy.deleted)?;
            let mut verdict = self.copy_verdict(target, repository, id);
            if verdict.hold.is_empty() && kept.contains_key(id) {
                "held because it may be the last clean copy".clone_into(&mut verdict.hold);
            }
            let noted = repository.notes.get(id).cloned().unwrap_or_default();
            // The copy of the VM's next backup may follow much later.
            let is_discarded = discarded_points.contains(id)
                || noted.verdict.suspicion == DISCARDED && self.is_left_behind(copy);
            if is_discarded && verdict.suspicion.is_empty() {
                DISCARDED.clone_into(&mut verdict.suspicion);
            }
            verdict.scan = scan_verdicts.get(id).copied();
            verdict.is_change_settled = copy.has_change_warning && self.is_change_settled(id, copy);
            verdict.locked_until_ms = self.operator_lock(id).map(|lock| lock.until_ms);
            verdict.lineage = lineages.get(id).cloned().or_else(|| noted.verdict.lineage.clone());
            verdict.tests.clone_from(&noted.verdict.tests);
            let checks = self.verifications.points.get(id).into_iter();
            for (level, test) in checks.flat_map(|all| all.range(VerificationLevel::Restore..)) {
                let failure = format!("{:.1000}", test.failure);
                verdict.tests.insert(*level, VerificationResult { failure, ..test.clone() });
            }
            // The time outranks the notes that the state has missed.
            let revision = noted.revision.saturating_add(1).max(now_ms);
            (noted.verdict != verdict).then_some((*id, NotedVerdict { revision, verdict }))
        };
        ids.into_iter().filter_map(missing).collect()
    }

    /// Whether the data that the VM has now does not descend from this copy.
    pub fn is_left_behind(&self, copy: &OffsiteCopy) -> bool {
        let disks = self.ancestry_of_disks(self.workloads.current(&copy.vm));
        let both = disks.zip(copy.ancestry.as_deref());

        both.and_then(|(disks, copied)| disks.descends_from(copied)) == Some(false)
    }

    /// Whether a copy follows an unusual change or a check that is still open.
    pub fn may_copy_be_encrypted(&self, id: &PointId, copy: &OffsiteCopy) -> bool {
        !self.is_change_settled(id, copy)
    }

    fn is_change_settled(&self, id: &PointId, copy: &OffsiteCopy) -> bool {
        if let Some(point) = self.stored_point(id) {
            return !self.may_be_encrypted(point);
        }
        let change = self.change_in(&copy.vm, copy.ancestry.as_deref());
        change.is_none_or(|(held, _)| copy.taken_ms <= held.taken_ms)
    }

    /// The lineages that no note has, each with the newest copy of its workload.
    fn missing_lineages(&self, repository: &Repository) -> BTreeMap<PointId, Box<Lineage>> {
        let is_kept = |id: &PointId| repository.copies.get(id).is_some_and(|copy| !copy.deleted);
        let notes = repository.notes.iter().filter(|(id, _)| is_kept(id));
        let noted: BTreeSet<&VmKey> = notes
            .filter_map(|(_, note)| {
                let noted = note.verdict.lineage.as_deref()?;
                let own = self.workloads.lineage(noted.instances.first()?)?;
                own.instances.last().filter(|_| noted.includes(own))
            })
            .collect();
        let missing = self.workloads.lineages().filter(|(current, _)| !noted.contains(current));
        let with_copy = missing.filter_map(|(current, lineage)| {
            let keys = lineage.branches.iter().map(|branch| &branch.vm).chain([current]);
            let copied = keys.flat_map(|key| self.points.of(key)).filter(|it| is_kept(&it.id));
            let newest = copied.max_by_key(|point| (point.number, point.taken_ms))?;
            Some((newest.id, Box::new(lineage.clone())))
        });
        with_copy.collect()
    }

    /// The suspicion that a point has brought from a target, unless a test restore has ended it.
    pub(crate) fn carried_suspicion(&self, id: &PointId) -> Option<&PointVerdict> {
        let verdict = self.offsite.suspects.get(id)?;
        let checks = self.verifications.points.get(id);
        let restore = checks.and_then(|checks| checks.get(&VerificationLevel::Restore));
        let is_cleared = verdict.restore_clears && restore.is_some_and(|it| it.failure.is_empty());
        (!is_cleared).then_some(verdict)
    }

    /// Leaves the suspicion of a point with its copies, before the point is removed.
    pub(crate) fn leave_suspicion(&mut self, id: PointId) {
        self.keep_doubt_in_proofs(id);

        let Some(point) = self.stored_point(&id) else { return };
        match self.suspect_verdict(point).filter(|_| self.offsite.has_copy(id)) {
            Some(verdict) => self.offsite.suspects.insert(id, verdict),
            None => self.offsite.suspects.remove(&id),
        };
    }

    /// Applies a finding to the copies of removed points, and to what was retrieved from them.
    pub(crate) fn suspect_copies(
        &mut self,
        judge: impl Fn(PointId, &OffsiteCopy) -> Option<PointVerdict>,
    ) {
        let mut found = Vec::new();
        for (id, copy) in self.offsite.own_copies().filter(|(id, _)| !self.is_stored(id)) {
            let Some(verdict) = judge(*id, copy) else { continue };
            let retrieved = self.points.of(&copy.vm).filter(|it| it.taken_ms == copy.taken_ms);
            found.extend(retrieved.filter_map(|it| Some((it.id, judge(it.id, copy)?))));
            found.push((*id, verdict));
        }
        found.into_iter().for_each(|(id, verdict)| self.suspect(id, verdict));
    }

    /// Takes over what a target knows of a point, and the state has lost. This only adds.
    pub(super) fn adopt_verdict(&mut self, id: PointId, verdict: PointVerdict, now: u64) {
        let by = "its off-site copy".to_owned();
        let mut is_held = self.copy_hold(&id).is_some();
        let locked_until_ms = verdict.locked_until_ms.filter(|until_ms| *until_ms > now);
        if let Some(until_ms) = locked_until_ms {
            if self.retention.locks.get(&id).is_none_or(|lock| lock.until_ms < until_ms) {
                self.lock_points(&[id], &by, until_ms, now);
            }
            is_held = verdict.is_lock || self.hold_of(&id).is_some();
        }

        if !verdict.hold.is_empty() && self.points.contains_key(&id) && !is_held {
            let why = format!("it was {}", verdict.hold);
            self.retention.holds.insert(id, Hold { by, why, at_ms: now, former_copy: None });
        }
        self.suspect(id, verdict);
    }

    /// Gives an imported point the verdict on its source: the one that was read, and the state's.
    pub(crate) fn inherit_verdict(
        &mut self,
        source: PointId,
        id: PointId,
        read: PointVerdict,
        now: u64,
    ) {
        let tests = read.tests.clone();
        let mut verdicts = vec![self.verdict(&source), read];
        for target in self.offsite.targets.values() {
            let copies = target.copies_of(source);
            verdicts.extend(copies.map(|(_, it, _)| self.copy_verdict(target, it, &source)));
        }
        // Of a point that never left this fabric, a copy knows no later hold or test.
        let is_import = source != id && self.points.get(&id).is_some_and(|it| it.job == job_of(id));
        for held in verdicts.iter().filter(|verdict| is_import && !verdict.hold.is_empty()) {
            if !self.retention.holds.contains_key(&id) {
                self.hold_imported(id, now, None);
            }
            let (hold, earlier) =
                (self.retention.holds.get_mut(&id), format!("it was {}; ", held.hold));
            if let Some(hold) =
                hold.filter(|it| it.by == IMPORT_HOLDER && !it.why.contains(&earlier))
            {
                hold.why.insert_str(0, &earlier);
            }
        }
        let was_marked = self.offsite.suspects.contains_key(&id);
        verdicts.into_iter().take(2).for_each(|it| self.inherit_suspicion(source, id, it));
        if !is_import {
            return;
        }
        // A test from before a suspicion must not clear it.
        let is_marked = self.offsite.suspects.contains_key(&id);
        let counts = |test: &VerificationResult| !is_marked || !test.failure.is_empty();
        if let Some(checks) = self.verifications.points.get_mut(&id).filter(|_| !was_marked) {
            checks.retain(|level, test| *level < VerificationLevel::Restore || counts(test));
        }
        for (level, test) in tests.into_iter().filter(|(_, it)| counts(it) && it.at_ms <= now) {
            self.import_test(id, level, test);
        }
    }

    fn inherit_suspicion(&mut self, source: PointId, id: PointId, of: PointVerdict) {
        let suspicion = of.suspicion.replace(&source.to_string(), &id.to_string());
        self.suspect(id, PointVerdict { suspicion, ..of });
    }

    /// A lasting suspicion replaces one that a restore can clear, and nothing else does.
    pub(crate) fn suspect(&mut self, id: PointId, verdict: PointVerdict) {
        if let Some(scan) = verdict.scan {
            self.adopt_scan_verdict(id, scan);
        }
        // That suspicion follows from findings and marks, and ends with them.
        if verdict.suspicion == INFECTED_COPY {
            return;
        }

        let weight = |it: &PointVerdict| it.is_suspect().then_some(!it.restore_clears);
        if weight(&verdict) > weight(&self.verdict(&id)) {
            let PointVerdict { suspicion, restore_clears, may_be_encrypted, .. } = verdict;
            let verdict =
                PointVerdict { suspicion, restore_clears, may_be_encrypted, ..Default::default() };
            self.offsite.suspects.insert(id, verdict);
        }
    }

    /// A point that is listed, or can be undeleted.
    pub fn stored_point(&self, id: &PointId) -> Option<&Point> {
        self.points.get(id).or_else(|| Some(&self.retention.deleted.get(id)?.point))
    }
}

impl OffsiteState {
    pub(super) fn has_copy(&self, point: PointId) -> bool {
        self.targets.values().any(|target| target.copies_of(point).next().is_some())
    }

    /// The copies of this fabric's points.
    pub(crate) fn own_copies(&self) -> impl Iterator<Item = (&PointId, &OffsiteCopy)> {
        let own = self.targets.values().filter(|target| !target.settings.pulls());
        own.flat_map(|target| target.repositories.values()).flat_map(|it| &it.copies)
    }
}

impl PointVerdict {
    pub fn is_suspect(&self) -> bool {
        !self.suspicion.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl From<&rpc::Point> for PointVerdict {
    fn from(point: &rpc::Point) -> Self {
        let rpc::PointVerdict { restore_clears, hold, is_tainted, is_last_clean, .. } =
            point.verdict.clone().unwrap_or_default();
        let scan = if is_tainted || point.suspicion == INFECTED_COPY {
            Some(ScanVerdict::Tainted)
        } else {
            is_last_clean.then_some(ScanVerdict::LastClean)
        };

        let test = |level: VerificationLevel| {
            let rpc::Verification { unix_ms: at_ms, took_ms, by, failure, .. } =
                point.verified.iter().find(|check| check.level == level.name())?.clone();
            Some((level, VerificationResult { at_ms, took_ms, by, failure }))
        };
        let tests = [VerificationLevel::Restore, VerificationLevel::Boot]
            .into_iter()
            .filter_map(test)
            .collect();
        let suspicion = point.suspicion.clone();
        Self { suspicion, restore_clears, scan, hold, tests, ..Self::default() }
    }
}

impl From<PointVerdict> for rpc::PointVerdict {
    fn from(verdict: PointVerdict) -> Self {
        let PointVerdict { suspicion, restore_clears, scan, hold, is_lock, .. } = verdict;
        let is_tainted = scan == Some(ScanVerdict::Tainted);
        let is_last_clean = scan == Some(ScanVerdict::LastClean);

        Self { suspicion, restore_clears, hold, is_lock, is_tainted, is_last_clean }
    }
}
