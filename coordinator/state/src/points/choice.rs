//! Which recovery point the name of a workload means when its data is brought back. Restores,
//! rollbacks, exports, file restores and failovers all ask this rule.
//!
//! A point that is known to be worse than an earlier one is passed over: it is damaged or suspect, or
//! a restore has discarded its data. Where only the operator knows which of two points is better, the
//! name means neither, and the refusal names both. So it is with a point that has or follows an open
//! finding, which may be false.

use std::fmt;

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::windows_names;

use super::{Point, order};
use crate::State;
use crate::findings::{CleanPoint, ScanVerdict, UnknownCleanPoint};
use crate::retention::moment;

/// The newest point that nothing is known to be better than.
#[derive(Debug, Clone)]
pub struct PointChoice<'s> {
    pub point: &'s Point,
    /// Why the operator has to choose by id.
    pub doubt: Option<PointDoubt>,
    /// The newest of the later points that were passed over, and why.
    passed_over: Option<(PointId, &'static str)>,
}

/// Why a name does not decide on a recovery point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PointDoubt {
    pub vm_name: String,
    pub reason: DoubtReason,
    pub newest: DatedPoint,
    /// The last point without this flaw.
    pub earlier: Option<DatedPoint>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DoubtReason {
    /// What the point has or follows, as a predicate.
    Finding(String),
    /// The alarm may be false, and then an earlier point would lose data.
    UnusualChange,
    /// The check for an unusual change has not ended.
    OpenCheck,
    /// The suspicion. No point without one is intact.
    Suspect(String),
    /// What has become of a disk that an earlier point has.
    MissingDisk(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatedPoint {
    pub id: PointId,
    pub taken_ms: u64,
}

impl State {
    /// Chooses among the points that were taken before a time, Unix milliseconds; `u64::MAX` for all.
    /// `None` if there are none.
    pub fn choose_point(&self, vm: &VmKey, before_ms: u64) -> Option<PointChoice<'_>> {
        let history = self.history_before(vm, before_ms);
        let newest = *history.last()?;

        let mut candidates = self.present_line(vm, &history, before_ms);
        let is_newest_discarded = candidates.last().is_none_or(|last| last.id != newest.id);

        let flaws = |point: &&Point| (self.missing(&point.id), self.suspicion(point));
        if candidates.iter().all(|point| self.missing(&point.id) > 0) {
            candidates = history;
        }
        let point = *order::preferred(&candidates, flaws)?;

        // The fabric that had the alarm is gone, so nobody has said whether it was false.
        let last = *candidates.last()?;
        let carried = self.carried_suspicion(&last.id);
        if carried.is_some_and(|verdict| verdict.scan == Some(ScanVerdict::Tainted)) {
            let doubt = Some(PointDoubt::new(DoubtReason::noted_finding(), last, None));
            return Some(PointChoice { point: last, doubt, passed_over: None });
        }
        if carried.is_some_and(|verdict| verdict.may_be_encrypted) && !self.is_tainted(point) {
            let clean = Some(point).filter(|point| self.suspicion(point).is_none());
            let doubt = Some(PointDoubt::new(DoubtReason::UnusualChange, last, clean));
            return Some(PointChoice { point: last, doubt, passed_over: None });
        }

        let flaw = if is_newest_discarded {
            "has data that a restore or a rollback has discarded"
        } else {
            self.flaw_of(newest)
        };
        let passed_over = (newest.id != point.id).then_some((newest.id, flaw));

        candidates.truncate(candidates.iter().position(|other| other.id == point.id)?);
        candidates.retain(|earlier| flaws(earlier) == (0, None));
        Some(PointChoice { point, doubt: self.doubt_about(point, &candidates), passed_over })
    }

    /// What `--last-clean` means among the points that were taken before a time: the newest intact one
    /// of the VM's present line that precedes all open findings, suspect marks and unusual changes,
    /// and that is known to be clean.
    ///
    /// # Errors
    /// No such point is known.
    pub fn last_clean_point(
        &self,
        vm: &VmKey,
        before_ms: u64,
    ) -> Result<CleanPoint<'_>, UnknownCleanPoint> {
        let mut history = self.history_before(vm, before_ms);

        // Once the points after a restore are deleted, the newest one left is of another line.
        match self.ancestry_of_disks(vm).filter(|_| before_ms == u64::MAX) {
            Some(disks) => history.retain(|point| !disks.excludes(point)),
            None => history = self.present_line(vm, &history, before_ms),
        }
        self.last_clean_among(vm, &history)
    }

    /// Whether a VM's present data is what `--last-clean` is to replace.
    pub fn needs_clean_point(&self, vm: &VmKey) -> bool {
        self.infection_of_disks(vm).is_some()
            || self.last_clean_ms(vm, u64::MAX).is_some()
            || self.unassessed_point(vm).is_some()
    }

    /// A VM's history without the points whose data a restore had discarded by a time.
    fn present_line<'s>(
        &self,
        vm: &VmKey,
        history: &[&'s Point],
        before_ms: u64,
    ) -> Vec<&'s Point> {
        let is_left_behind = |point: &Point| {
            self.is_rolled_back(vm, point) && self.written_ms(vm).is_some_and(|ms| ms < before_ms)
        };
        let newest = history.last().filter(|newest| !is_left_behind(newest));
        let line = newest.and_then(|newest| newest.ancestry.as_deref());
        let is_discarded =
            |point: &Point| is_left_behind(point) || line.is_some_and(|line| line.excludes(point));

        history.iter().copied().filter(|point| !is_discarded(point)).collect()
    }

    /// When the last point before the unusual change was taken that the VM's disks have, or else the
    /// point that its name means. `None` for a VM that was repaired.
    pub fn last_clean_ms(&self, vm: &VmKey, before_ms: u64) -> Option<u64> {
        if let Some((held, _)) = self.change_on_disks(vm).filter(|(held, _)| held.vm == *vm) {
            return Some(self.last_intact(held).taken_ms);
        }

        let doubt = self.choose_point(vm, before_ms)?.doubt?;
        Some(doubt.earlier.filter(|_| doubt.reason == DoubtReason::UnusualChange)?.taken_ms)
    }

    /// The point to test or verify. That does no harm, so nothing is in doubt.
    pub fn newest_sound_point(&self, vm: &VmKey, before_ms: u64) -> Option<PointChoice<'_>> {
        let point = self.latest_before(vm, before_ms)?;
        let newest = self.history_before(vm, before_ms).pop().filter(|last| last.id != point.id);
        let passed_over = newest.map(|newest| (newest.id, self.flaw_of(newest)));

        Some(PointChoice { point, doubt: None, passed_over })
    }

    fn flaw_of(&self, unsound_point: &Point) -> &'static str {
        if self.missing(&unsound_point.id) > 0 { "is damaged" } else { "is suspect" }
    }

    /// `earlier_points` are sound, and the oldest comes first.
    fn doubt_about(&self, point: &Point, earlier_points: &[&Point]) -> Option<PointDoubt> {
        let (reason, earlier) = if let Some(cause) = self.infection_cause(point) {
            let clean = self.last_clean_point(&point.vm, point.taken_ms.saturating_add(1));
            (DoubtReason::Finding(cause.flaw), clean.ok().map(|clean| clean.point))
        } else if let Some((held, _)) = self.change_before(point) {
            (DoubtReason::UnusualChange, Some(self.last_intact(held)))
        } else if self.is_unassessed(point) {
            (DoubtReason::OpenCheck, self.point_before_unassessed(&point.vm))
        } else if let Some(suspicion) = self.suspicion(point) {
            (DoubtReason::Suspect(suspicion), None)
        } else {
            let (fate, earlier) = self.lost_disk(point, earlier_points)?;
            (DoubtReason::MissingDisk(fate), Some(earlier))
        };

        Some(PointDoubt::new(reason, point, earlier))
    }

    /// What has become of a disk that the point lacks, and the last point that has it. An operator
    /// accepts a disk that cannot be read in the VM's group, and one that was detached by releasing
    /// that point.
    fn lost_disk<'s>(
        &self,
        point: &Point,
        earlier_points: &[&'s Point],
    ) -> Option<(String, &'s Point)> {
        let omitted_disks = point.missing_disks();
        let is_accepted = self.policy_of(&point.vm).is_some_and(|policy| policy.accept_incomplete);
        if is_accepted && !omitted_disks.is_empty() {
            return None;
        }

        earlier_points.iter().rev().find_map(|earlier| {
            let has_disk = |slot: &str| {
                earlier.disks.iter().any(|disk| disk.slot == slot)
                    && !earlier.has_damaged_volume(slot)
            };

            let fate = match omitted_disks.iter().find(|disk| has_disk(&disk.slot)) {
                Some(disk) => {
                    format!(
                        "the disk at {} could not be backed up",
                        windows_names::slot(&disk.slot)
                    )
                }
                None => self.held_disks_missing(earlier, point)?,
            };
            Some((fate, *earlier))
        })
    }
}

impl DoubtReason {
    /// For a copy, whose note tells no more than that it is tainted.
    pub fn noted_finding() -> Self {
        Self::Finding("has or follows a finding of a scan, or a point marked suspect".to_owned())
    }
}

impl<'s> PointChoice<'s> {
    /// The point, for a request that has named none.
    ///
    /// # Errors
    /// The operator has to choose.
    pub fn beyond_doubt(&self) -> Result<&'s Point, PointDoubt> {
        self.doubt.clone().map_or(Ok(self.point), Err)
    }

    /// Says why the newest point was not chosen.
    pub fn note(&self) -> Option<String> {
        let (newest, flaw) = self.passed_over?;

        Some(format!(
            "The newer recovery point {newest} {flaw}, so that of {} is used.",
            moment(self.point.taken_ms)
        ))
    }
}

impl PointDoubt {
    pub fn new(reason: DoubtReason, newest: &Point, earlier: Option<&Point>) -> Self {
        let dated = |point: &Point| DatedPoint { id: point.id, taken_ms: point.taken_ms };

        Self {
            vm_name: newest.vm_name.clone(),
            reason,
            newest: dated(newest),
            earlier: earlier.map(dated),
        }
    }

    fn write_finding(&self, f: &mut fmt::Formatter<'_>, flaw: &str) -> fmt::Result {
        write!(f, "the newest recovery point of {:?} {flaw}: ", self.vm_name)?;
        write!(f, "choose the last clean one with --last-clean")?;
        if let Some(DatedPoint { id, taken_ms }) = self.earlier {
            write!(f, " ({id}, taken {})", moment(taken_ms))?;
        }
        write!(f, ", or the newest one with {}", self.newest)
    }
}

impl fmt::Display for PointDoubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (flaw, alternative) = match &self.reason {
            DoubtReason::Finding(flaw) => return self.write_finding(f, flaw),
            DoubtReason::UnusualChange => (
                "follows an unusual change, and may have encrypted or missing files".to_owned(),
                "before the change",
            ),
            DoubtReason::OpenCheck => (
                "has changed much, and its check for encrypted files has not ended".to_owned(),
                "before the change",
            ),
            DoubtReason::Suspect(suspicion) => (format!("is suspect ({suspicion})"), "before it"),
            DoubtReason::MissingDisk(fate) => (format!("lacks data, as {fate}"), "with that data"),
        };

        write!(f, "the newest recovery point of {:?} {flaw}: choose ", self.vm_name)?;
        if let Some(earlier) = self.earlier {
            write!(f, "the last one {alternative} with {earlier}, or ")?;
        }
        write!(f, "the newest one with {}", self.newest)
    }
}

impl std::error::Error for PointDoubt {}

impl fmt::Display for DatedPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--point {} (taken {})", self.id, moment(self.taken_ms))
    }
}
