//! Imports of recovery points from folders.
//!
//! An import runs on an operator's machine, which may disappear at any time. So a GC run does not
//! wait for it as it does for a backup. It supersedes the attempt instead: the next attempt asks the
//! storage nodes again for everything that it relies on. What an open import has sent is kept.

use outrider_proto::ids::{JobId, LayoutEpoch, LeaseEpoch, NodeIncarnation, PointId};
use serde::{Deserialize, Serialize};

use super::Point;
use crate::offsite::PointVerdict;
use crate::retention::Hold;
use crate::{Outcome, State};

/// How long an import stays open after its last attempt began, milliseconds.
pub const IMPORT_TIMEOUT_MS: u64 = 14 * 24 * 3_600_000;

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
        epoch: LeaseEpoch,
        point: Box<Point>,
        layout: LayoutEpoch,
        witnesses: Vec<(String, NodeIncarnation)>,
        /// As the folder or target has it.
        #[serde(default, skip_serializing_if = "PointVerdict::is_empty")]
        verdict: PointVerdict,
    },
    /// Supersedes all attempts before a sweep, and closes abandoned imports.
    Fence,
}

impl ImportChange {
    pub(crate) fn has_verdict(&self) -> bool {
        matches!(self, Self::Commit { verdict, .. } if !verdict.is_empty())
    }

    /// Action and object for the audit log.
    pub fn describe(&self) -> (&'static str, String) {
        match self {
            Self::Begin { source, .. } => ("begin import", source.to_string()),
            Self::Commit { point, .. } => {
                ("import recovery point", format!("{} of {}", point.id, point.vm_name))
            }
            Self::Fence => ("supersede imports", String::new()),
        }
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
            ImportChange::Commit { source, epoch, mut point, layout, witnesses, verdict } => {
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
                let group = self.group_for_new_point(&point.vm);
                self.points.insert(id, Point { group, ..*point });
                self.hold_imported(id, now);
                self.inherit_verdict(source, id, verdict);
                Outcome::Committed(id)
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

    /// An imported point is usually old, so retention would delete it within minutes.
    pub(crate) fn hold_imported(&mut self, point: PointId, at_ms: u64) {
        let why = "`outrider point release` hands it over to retention".to_owned();
        self.retention.holds.insert(point, Hold { by: "its import".to_owned(), why, at_ms });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Change;
    use crate::testing::{World, backed_up};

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
