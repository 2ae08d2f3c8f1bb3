//! How much incompressible data each VM usually writes, and the hold on the last recovery point before
//! it wrote far more.
//!
//! The leader assesses each backup (`outrider_control::unusual_change`), and the result is part of the
//! commit. So retention never sees the new point without the hold, and releases that assess
//! differently still apply the same log. Where the guest's files have to be compared, the commit
//! records a pending assessment instead, which stops the VM's retention and standby until it ends.
//! Only a result or an operator ends it. Later backups of the VM are assessed after it, in order.
//! If damage blocks it, one of them may raise its alarm ahead of its turn.

mod branches;
mod routine;

use std::collections::BTreeMap;

use imbl::OrdMap;
use outrider_proto::ids::{PointId, VmKey};
use serde::{Deserialize, Serialize};

pub use self::branches::Clearance;
pub use self::routine::{ChangeCause, MassDeletion, RoutineAlarm, RoutineProgress, RoutineResult};
use super::Point;
use super::ancestry::{Ancestry, LinePosition};
use crate::retention::Hold;
use crate::{Outcome, State};

/// Who holds the point before an unusual change.
const HOLDER: &str = "the change check";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VmChanges {
    #[serde(with = "crate::pairs")]
    pub histories: OrdMap<VmKey, ChangeHistory>,
    /// Changes that no operator has cleared, by the point that each holds. So they follow the point
    /// when another VM continues its history.
    pub unusual: BTreeMap<PointId, UnusualChange>,
    /// Backups whose files are still being compared, with what their figures alone show.
    #[serde(with = "crate::pairs", skip_serializing_if = "OrdMap::is_empty")]
    pub pending: OrdMap<VmKey, (PointId, ChangeAssessment)>,
    /// The later points of those VMs, oldest first.
    #[serde(with = "crate::pairs", skip_serializing_if = "OrdMap::is_empty")]
    pub queued: OrdMap<VmKey, Vec<PointId>>,
    /// Why the last attempt to end a pending assessment has failed.
    #[serde(with = "crate::pairs", skip_serializing_if = "OrdMap::is_empty")]
    pub failures: OrdMap<VmKey, String>,
    #[serde(with = "crate::pairs", skip_serializing_if = "OrdMap::is_empty")]
    pub routine: OrdMap<VmKey, RoutineProgress>,
}

/// What the backups of a VM have shown. It outlives their recovery points.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangeHistory {
    /// Bytes other than zeros on the disks, when they were last read in full.
    pub data_bytes: u64,
    /// All new data of usual backups, before and after compression.
    pub plain_bytes: u64,
    pub sent_bytes: u64,
    /// Incompressible bytes on the latest days with backups, by Unix day, oldest first.
    pub days: Vec<(u64, u64)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rise: Option<ChangeRise>,
}

/// A period in which a VM has written more incompressible data than usual.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRise {
    /// The last listed point before it, even if that is damaged.
    pub after: PointId,
    /// The parent of its first backup. Targets may have that point although the fabric has not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clean_until: Option<LinePosition>,
    /// The Unix day of its first backup.
    pub first_day: u64,
    /// Incompressible bytes beyond the usual.
    pub excess_bytes: u64,
}

/// A rise that has passed the limit of its VM, or a deletion of many files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnusualChange {
    pub noticed_ms: u64,
    pub excess_bytes: u64,
    pub limit_bytes: u64,
    /// The first changed point of each branch that has changed after the held point. Empty if the
    /// ancestry is unknown; all later points of the VM count then.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub beginnings: Vec<LinePosition>,
    /// The clean points after the held one that were no longer listed, one for each branch.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unlisted_clean: Vec<Ancestry>,
    /// Whether it was noticed while another change of the VM was not cleared yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_repeated: bool,
    /// Set if files were deleted rather than encrypted. Excess and limit are 0 then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deletion: Option<MassDeletion>,
}

/// The leader's assessment of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeAssessment {
    /// The VM's history with this backup.
    pub history: ChangeHistory,
    /// The limit that the history's rise has passed, bytes.
    pub passed_limit_bytes: Option<u64>,
    /// The result is open until the files have been compared with those of this point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compare_with: Option<PointId>,
}

impl ChangeHistory {
    /// Ends the rise, and forgets its days so that they do not raise the limit.
    pub fn discard_rise(&mut self) {
        if let Some(rise) = self.rise.take() {
            self.days.retain(|(day, _)| *day < rise.first_day);
        }
    }
}

impl ChangeRise {
    /// The path of the last point before the rise, given that of a later one.
    pub(super) fn clean_path(&self, later: Option<&Ancestry>) -> Option<Ancestry> {
        later?.up_to(self.clean_until?)
    }
}

impl VmChanges {
    pub(crate) fn is_empty(&self) -> bool {
        self.histories.is_empty()
            && self.unusual.is_empty()
            && self.pending.is_empty()
            && self.queued.is_empty()
            && self.failures.is_empty()
            && self.routine.is_empty()
    }
}

impl State {
    /// The unusual changes that no operator has cleared, each with the point that it holds.
    pub fn unusual_changes(&self) -> impl Iterator<Item = (&Point, &UnusualChange)> {
        let all = self.changes.unusual.iter();
        all.filter_map(|(held, change)| Some((self.points.get(held)?, change)))
    }

    /// The point of a VM that may still turn out to have an unusual change.
    pub fn unassessed_point(&self, vm: &VmKey) -> Option<PointId> {
        self.changes.pending.get(vm).map(|(point, _)| *point)
    }

    /// Whether a point is that one, or waits for its result.
    pub fn is_unassessed(&self, point: &Point) -> bool {
        let queued = self.changes.queued.get(&point.vm);
        self.unassessed_point(&point.vm) == Some(point.id)
            || queued.is_some_and(|queued| queued.contains(&point.id))
    }

    /// Whether a point is unassessed, or follows an unusual change that no operator has cleared.
    pub fn may_be_encrypted(&self, point: &Point) -> bool {
        self.is_unassessed(point) || self.change_before(point).is_some()
    }

    /// The point of the VM's pending assessment, and those that wait for it.
    pub(super) fn unassessed_points(&self, vm: &VmKey) -> impl Iterator<Item = &Point> {
        let queued = self.changes.queued.get(vm).into_iter().flatten().copied();
        self.unassessed_point(vm).into_iter().chain(queued).filter_map(|id| self.points.get(&id))
    }

    /// Why the last attempt to end the VM's pending assessment has failed.
    pub fn assessment_failure(&self, vm: &VmKey) -> Option<&str> {
        self.changes.failures.get(vm).map(String::as_str)
    }

    /// The point that will be held if the VM's pending assessment finds an unusual change.
    pub fn point_before_unassessed(&self, vm: &VmKey) -> Option<&Point> {
        self.points.get(&self.changes.pending.get(vm)?.1.compare_with?)
    }

    /// Records the assessment of a point that is about to be added.
    pub(crate) fn note_change(&mut self, point: &Point, assessment: ChangeAssessment, now: u64) {
        if self.changes.pending.contains_key(&point.vm) {
            self.changes.queued.entry(point.vm.clone()).or_default().push(point.id);
            return;
        }
        match assessment.compare_with {
            Some(_) => _ = self.changes.pending.insert(point.vm.clone(), (point.id, assessment)),
            None => self.apply_assessment(&point.vm, point.ancestry.as_deref(), assessment, now),
        }
    }

    pub(crate) fn end_assessment(
        &mut self,
        vm: &VmKey,
        point: PointId,
        assessment: ChangeAssessment,
        now: u64,
    ) -> Outcome {
        if self.unassessed_point(vm) != Some(point) {
            return self.note_queued_change(point, &assessment, now);
        }
        self.changes.pending.remove(vm);
        self.changes.failures.remove(vm);
        let history = assessment.history.clone();
        let ancestry = self.stored_point(&point).and_then(|point| point.ancestry.clone());
        self.apply_assessment(vm, ancestry.as_deref(), assessment, now);
        self.record_threats(now);

        let queued = self.changes.queued.remove(vm).unwrap_or_default();
        if let Some((next, later)) = queued.split_first() {
            // The leader derives the figures of the next point from the catalogue.
            let compare_with = Some(history.rise.map_or(point, |rise| rise.after));
            let open = ChangeAssessment { history, passed_limit_bytes: None, compare_with };
            self.changes.pending.insert(vm.clone(), (*next, open));
            if !later.is_empty() {
                self.changes.queued.insert(vm.clone(), later.to_vec());
            }
        }
        Outcome::Done
    }

    /// Raises the alarm for a point that waits behind a pending assessment. The point stays unassessed,
    /// and the VM's history stays as the pending assessment needs it.
    fn note_queued_change(
        &mut self,
        point: PointId,
        assessment: &ChangeAssessment,
        now: u64,
    ) -> Outcome {
        let queued = self.points.get(&point).filter(|point| self.is_unassessed(point));
        if let Some(Point { vm, ancestry, .. }) = queued.cloned() {
            self.hold_if_unusual(&vm, ancestry.as_deref(), assessment, now);
            self.record_threats(now);
        }
        Outcome::Done
    }

    pub(crate) fn note_assessment_failure(
        &mut self,
        vm: VmKey,
        point: PointId,
        reason: String,
    ) -> Outcome {
        if self.unassessed_point(&vm) == Some(point) {
            self.changes.failures.insert(vm, reason);
        }
        Outcome::Done
    }

    /// Changes nothing if the result has arrived meanwhile, because the operator has not seen it.
    pub(crate) fn accept_unassessed(
        &mut self,
        vm: &VmKey,
        point: PointId,
        expected: bool,
    ) -> Outcome {
        if self.unassessed_point(vm) != Some(point) {
            return Outcome::Done;
        }
        if !expected {
            self.suspect_abandoned_points(vm);
        }

        self.changes.queued.remove(vm);
        self.changes.failures.remove(vm);
        if let Some((_, by_figures)) = self.changes.pending.remove(vm)
            && expected
        {
            let history = ChangeHistory { rise: None, ..by_figures.history };
            self.changes.histories.insert(vm.clone(), history);
        }
        Outcome::Done
    }

    /// `ancestry` is that of the assessed point.
    pub(crate) fn apply_assessment(
        &mut self,
        vm: &VmKey,
        ancestry: Option<&Ancestry>,
        assessment: ChangeAssessment,
        now: u64,
    ) {
        self.hold_if_unusual(vm, ancestry, &assessment, now);
        self.changes.histories.insert(vm.clone(), assessment.history);
    }

    fn hold_if_unusual(
        &mut self,
        vm: &VmKey,
        ancestry: Option<&Ancestry>,
        assessment: &ChangeAssessment,
        now: u64,
    ) {
        if let Some(rise) = assessment.history.rise
            && let Some(limit_bytes) = assessment.passed_limit_bytes
        {
            let cause = ChangeCause::Encryption { excess_bytes: rise.excess_bytes, limit_bytes };
            self.hold_before(vm, ancestry, &rise, cause, now);
        }
    }

    /// Raises the alarm, unless data of this ancestry has one already.
    fn hold_before(
        &mut self,
        vm: &VmKey,
        ancestry: Option<&Ancestry>,
        rise: &ChangeRise,
        cause: ChangeCause,
        now: u64,
    ) {
        if self.change_in(vm, ancestry).is_none()
            && let Some(held) = self.point_to_hold(vm, rise, ancestry)
        {
            // The VM may have been restored from a held point, and then attacked again.
            let UnusualChange { mut beginnings, mut unlisted_clean, .. } =
                self.changes.unusual.get(&held.id).cloned().unwrap_or_default();
            let held_path = held.path();
            let clean =
                rise.clean_path(ancestry).filter(|clean| clean.path.last() != held_path.last());
            let last_clean = clean.as_ref().map_or(&held_path, |clean| &clean.path).last();
            beginnings
                .extend(ancestry.zip(last_clean).and_then(|(own, from)| own.step_after(*from)));
            unlisted_clean.extend(clean);

            let change = UnusualChange {
                noticed_ms: now,
                beginnings,
                unlisted_clean,
                is_repeated: self.unusual_change_of(vm).is_some(),
                ..UnusualChange::caused_by(cause)
            };
            self.changes.unusual.insert(held.id, change);
        }
    }

    /// An operator may have deleted the point before the rise.
    fn point_to_hold(
        &self,
        vm: &VmKey,
        rise: &ChangeRise,
        ancestry: Option<&Ancestry>,
    ) -> Option<&Point> {
        self.points
            .get(&rise.after)
            .or_else(|| self.last_listed_on(vm, &rise.clean_path(ancestry)?))
            .or_else(|| self.history(vm).first().copied())
    }

    pub(crate) fn hold_for_unusual_change(&self, id: &PointId) -> Option<Hold> {
        let at_ms = self.changes.unusual.get(id)?.noticed_ms;
        let why = "its VM changed unusually afterwards; `outrider vm clear-change` ends the hold";
        Some(Hold { by: HOLDER.to_owned(), why: why.to_owned(), at_ms, former_copy: None })
    }

    /// Keeps the holds of a state that is merged into this one, or that this one replaces.
    pub(crate) fn adopt_unusual_changes(&mut self, other: VmChanges) {
        for (vm, pending) in other.pending {
            let mut queued = self.changes.queued.remove(&vm).unwrap_or_default();
            let theirs = other.queued.get(&vm).into_iter().flatten().copied();
            let their_first = pending.0;
            let first = self.changes.pending.entry(vm.clone()).or_insert(pending).0;
            for point in [their_first].into_iter().chain(theirs) {
                if point != first && !queued.contains(&point) {
                    queued.push(point);
                }
            }
            if !queued.is_empty() {
                self.changes.queued.insert(vm, queued);
            }
        }
        for (held, change) in other.unusual {
            if self.points.contains_key(&held) {
                self.changes.unusual.entry(held).or_insert(change);
            }
        }
    }
}
