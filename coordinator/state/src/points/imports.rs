//! Imports of recovery points from folders.
//!
//! An import runs on an operator's machine, which may disappear at any time. So a GC run does not
//! wait for it as it does for a backup. It supersedes the attempt instead: the next attempt asks the
//! storage nodes again for everything that it relies on. What an open import has sent is kept.

use std::collections::BTreeSet;

use outrider_proto::ids::{FabricId, JobId, LayoutEpoch, LeaseEpoch, NodeIncarnation, PointId};
use serde::{Deserialize, Serialize};

use super::Point;
use super::test_restores::{TestRestoreRecord, TestRestoreResult};
use super::verification::{VerificationLevel, VerificationResult};
use crate::offsite::PointVerdict;
use crate::retention::Hold;
use crate::{Outcome, State};

/// How long an import stays open after its last attempt began, milliseconds.
pub const IMPORT_TIMEOUT_MS: u64 = 14 * 24 * 3_600_000;
pub(crate) const IMPORT_HOLDER: &str = "its import";

/// The off-site copy from which a point was imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FormerCopy {
    Mutable,
    Immutable,
}

/// An import that is not committed yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenImport {
    /// The id in this fabric. It is new, because storage nodes never accept a removed point again.
    pub point: PointId,
    /// Only the attempt with this epoch may commit.
    pub epoch: LeaseEpoch,
    pub created_ms: u64,
    pub attempted_ms: u64,
}

/// Steps of imports. `source` is the id of the point in its folder.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ImportChange {
    /// Begins an attempt. An import that is open keeps its point id.
    Begin { source: PointId, point: PointId },
    /// Adds a point whose receipts were verified against this layout and these nodes.
    Commit {
        source: PointId,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        former_copy: Option<FormerCopy>,
        epoch: LeaseEpoch,
        point: Box<Point>,
        layout: LayoutEpoch,
        witnesses: Vec<(String, NodeIncarnation)>,
        /// As the folder or target has it.
        #[serde(default, skip_serializing_if = "PointVerdict::is_empty")]
        verdict: PointVerdict,
    },
    /// A point that is listed already is suspect, held or tested at its source.
    Suspect { source: PointId, point: PointId, verdict: PointVerdict },
    /// All points of another fabric are being imported, so this one takes its place.
    ReplaceFabric { fabric: FabricId },
    /// Supersedes all attempts before a sweep, and closes abandoned imports.
    Fence,
}

impl ImportChange {
    pub(crate) fn carries_alarm(&self) -> bool {
        matches!(self, Self::Commit { verdict, .. } | Self::Suspect { verdict, .. }
            if verdict.may_be_encrypted || verdict.scan.is_some())
    }
}

/// The job id under which an import writes. It equals the point id, so that a recovery recognizes the
/// root record of an import, for which no job exists.
pub fn job_of(point: PointId) -> JobId {
    JobId::from_bytes(point.to_bytes())
}

impl State {
    pub(crate) fn change_import(&mut self, change: ImportChange, now: u64) -> Outcome {
        match change {
            ImportChange::Begin { source, point } => {
                let new =
                    OpenImport { point, epoch: LeaseEpoch(0), created_ms: now, attempted_ms: now };
                let import = self.imports.entry(source).or_insert(new);
                (import.epoch, import.attempted_ms) = (import.epoch.next(), now);
                Outcome::Leased(import.epoch)
            }
            ImportChange::Commit {
                source,
                former_copy,
                epoch,
                mut point,
                layout,
                witnesses,
                verdict,
            } => {
                let id = point.id;
                if let Some(outcome) = self.import_settled(source, id, epoch) {
                    return outcome;
                }
                if !self.receipts_hold(layout, &witnesses) {
                    return Outcome::ReceiptsVoid;
                }
                self.note_disks_in_use(&witnesses);
                self.imports.remove(&source);
                self.workloads.place_point(&mut point);
                point.ancestry = self.ancestry_of_copy(source);
                let group = self.group_for_new_point(&point.vm);
                self.points.insert(id, Point { group, ..*point });
                self.hold_imported(id, now, former_copy);
                self.inherit_verdict(source, id, verdict, now);
                Outcome::Committed(id)
            }
            ImportChange::Suspect { source, point, verdict } => {
                self.inherit_verdict(source, point, verdict, now);
                Outcome::Done
            }
            ImportChange::ReplaceFabric { fabric } => {
                self.former_fabrics.insert(fabric);
                Outcome::Done
            }
            ImportChange::Fence => {
                self.imports.retain(|_, import| {
                    now.saturating_sub(import.attempted_ms) < IMPORT_TIMEOUT_MS
                });
                for import in self.imports.values_mut() {
                    import.epoch = import.epoch.next();
                }
                Outcome::Done
            }
        }
    }

    /// The answer to an attempt that has committed already, or may not commit any more.
    pub fn import_settled(
        &self,
        source: PointId,
        point: PointId,
        epoch: LeaseEpoch,
    ) -> Option<Outcome> {
        if self.points.contains_key(&point) {
            return Some(Outcome::Committed(point));
        }
        let open = self.imports.get(&source).map(|import| (import.point, import.epoch));
        let why = "space was collected meanwhile, or another import of the point has begun";
        (open != Some((point, epoch))).then(|| Outcome::Superseded(why.to_owned()))
    }

    /// The held points that came from an off-site target, and for which this fabric neither has
    /// nor has queued a copy that is as safe. Nothing renews the locks of another fabric.
    pub fn uncopied_imports(&self) -> Vec<&Point> {
        let holds = &self.retention.holds;
        let held = holds.iter().filter(|(_, hold)| hold.former_copy.is_some());
        let mut open: Vec<_> = held.filter_map(|(id, _)| self.points.get(id)).collect();
        for target in self.offsite.targets.values() {
            // A fabric that pulls is out of this one's reach.
            let locks = target.settings.immutable_for_ms > 0 || target.settings.reader().is_some();
            let suits =
                |point: &Point| locks || holds[&point.id].former_copy == Some(FormerCopy::Mutable);
            let has = |id| target.is_queued(&id) || target.copies_of(id).any(|it| !it.2.deleted);
            open.retain(|point| !(suits(point) && has(point.id)));
            if open.is_empty() {
                break;
            }
            // This fabric's own copy has the former id.
            let copies = target.repositories.values().flat_map(|it| it.copies.values());
            let kept: BTreeSet<_> =
                copies.filter(|it| !it.deleted).map(|it| (it.taken_ms, &it.vm)).collect();
            open.retain(|point| {
                let vms = [&point.vm, point.origin()];
                !(suits(point) && vms.iter().any(|vm| kept.contains(&(point.taken_ms, *vm))))
            });
        }
        open
    }

    /// Takes over the result of a test for a point and its workload, unless they have a later one.
    pub(crate) fn import_test(
        &mut self,
        id: PointId,
        level: VerificationLevel,
        test: VerificationResult,
    ) {
        let Some(vm) = self.points.get(&id).map(|point| point.vm.clone()) else { return };
        let checks = self.verifications.points.entry(id).or_default();
        if checks.get(&level).is_some_and(|known| known.at_ms >= test.at_ms) {
            return;
        }
        checks.insert(level, test.clone());
        let (last, has_passed) = (self.test_restores.remove(&vm), test.failure.is_empty());
        if has_passed {
            self.record_proof(&vm, id, test.at_ms);
        }
        let passed_ms =
            last.as_ref().and_then(|it| it.passed_ms).max(has_passed.then_some(test.at_ms));
        let record =
            last.filter(|last| last.ended_ms > test.at_ms).unwrap_or_else(|| TestRestoreRecord {
                job: job_of(id),
                point: id,
                began_ms: test.at_ms.saturating_sub(test.took_ms),
                ended_ms: test.at_ms,
                boot: level == VerificationLevel::Boot,
                result: if has_passed {
                    TestRestoreResult::Passed
                } else {
                    TestRestoreResult::Failed(test.failure)
                },
                passed_ms,
            });
        self.test_restores.insert(vm, TestRestoreRecord { passed_ms, ..record });
    }

    /// An imported point is usually old, so retention would delete it within minutes.
    pub(crate) fn hold_imported(
        &mut self,
        point: PointId,
        at_ms: u64,
        former_copy: Option<FormerCopy>,
    ) {
        let why = "`outrider point release` hands it over to retention".to_owned();
        self.retention
            .holds
            .insert(point, Hold { by: IMPORT_HOLDER.to_owned(), why, at_ms, former_copy });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Change;
    use crate::testing::{World, add_target, backed_up, store_copy};

    fn apply(w: &mut World, change: ImportChange) -> Outcome {
        w.apply(Change::Import(Box::new(change)))
    }

    /// Begins the import of a point that is older than all others.
    fn begun(w: &mut World) -> (PointId, Point) {
        let (_, source) = backed_up(w, 1, "hv1");
        let (id, like) = (PointId::random(), w.state.points.get(&source).expect("listed").clone());
        apply(w, ImportChange::Begin { source, point: id });
        (source, Point { id, job: job_of(id), number: 0, taken_ms: 0, ..like })
    }

    #[test]
    fn only_an_attempt_from_after_the_last_gc_commits() {
        let mut w = World::new();
        let (source, point) = begun(&mut w);
        let current = w.state.storage.layout.epoch;
        let commit = |epoch, layout| ImportChange::Commit {
            source,
            former_copy: Some(FormerCopy::Immutable),
            epoch,
            point: Box::new(point.clone()),
            layout,
            witnesses: Vec::new(),
            verdict: PointVerdict::default(),
        };
        apply(&mut w, ImportChange::Fence);
        assert!(matches!(apply(&mut w, commit(LeaseEpoch(1), current)), Outcome::Superseded(_)));
        let again = apply(&mut w, ImportChange::Begin { source, point: PointId::random() });
        let Outcome::Leased(epoch) = again else { panic!("{again:?}") };
        assert_eq!(apply(&mut w, commit(epoch, LayoutEpoch(99))), Outcome::ReceiptsVoid);
        for _ in 0..2 {
            assert_eq!(apply(&mut w, commit(epoch, current)), Outcome::Committed(point.id));
        }
        assert!(w.state.imports.is_empty() && w.state.retention.holds.contains_key(&point.id));
        assert_eq!(w.state.latest(&point.vm).map(|latest| latest.id), Some(source));

        assert_eq!(w.state.uncopied_imports().len(), 1);
        let target = add_target(&mut w, Default::default());
        store_copy(&mut w, target, point.id);
        assert_eq!(w.state.uncopied_imports().len(), 1, "the new copy has no lock");
        w.state.offsite.targets.get_mut(&target).expect("added").settings.immutable_for_ms = 1000;
        assert!(w.state.uncopied_imports().is_empty());
    }

    #[test]
    fn further_imports_add_holds_and_tests_and_no_imported_test_clears_a_suspicion() {
        let mut w = World::new();
        let (source, point) = begun(&mut w);
        let (id, vm) = (point.id, point.vm.clone());
        w.state.points.insert(id, point);
        let test =
            VerificationResult { at_ms: 5, took_ms: 1, by: "job".into(), failure: String::new() };
        let tests = [(VerificationLevel::Restore, test)].into();
        let held = PointVerdict { hold: "held by ann".into(), tests, ..Default::default() };
        let forged =
            PointVerdict { suspicion: "forged".into(), restore_clears: true, ..held.clone() };
        for (verdict, is_suspect) in [(held.clone(), false), (forged, true), (held, true)] {
            apply(&mut w, ImportChange::Suspect { source, point: id, verdict });
            assert_eq!(w.state.verdict(&id).is_suspect(), is_suspect);
            assert_eq!(w.state.retention.holds[&id].why.matches("held by ann").count(), 1);
            assert_eq!(w.state.test_restores[&vm].passed_ms, Some(5));
        }
    }

    #[test]
    fn an_abandoned_import_is_closed() {
        let mut w = World::new();
        begun(&mut w);
        w.now += IMPORT_TIMEOUT_MS;
        apply(&mut w, ImportChange::Fence);
        assert!(w.state.imports.is_empty());
    }

    #[test]
    fn a_recovery_takes_in_an_imported_point_however_old_it_is() {
        let mut w = World::new();
        let (_, point) = begun(&mut w);
        w.state.take_in(point.clone());
        assert!(!w.state.points.contains_key(&point.id), "an open import commits by itself");
        w.state.recover(1, 5, 9);
        w.state.take_in(point.clone());
        assert!(w.state.points.contains_key(&point.id));
        assert!(w.state.retention.holds.contains_key(&point.id));
    }
}
