//! What the fabric knows about its own dates. All machines may share one wrong clock, so the only
//! evidence is the order of commits, and the time that leaders have counted while they ran.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdSet;
use outrider_proto::ids::PointId;
use serde::{Deserialize, Serialize};

use crate::offsite::Repository;
use crate::{Outcome, State};

/// Clocks and dates that differ by no more than this agree.
pub const MAX_TRUSTED_SKEW_MS: u64 = 600_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DateEvidence {
    /// Points, and their off-site copies, whose dates cannot be trusted.
    pub misdated: OrdSet<PointId>,
    pub timers: SavedTimers,
}

/// The running time that leaders have counted. It is a lower bound, also in a state that was set back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedTimers {
    /// The leader's wall clock when it saved them; 0: never.
    pub at_ms: u64,
    /// For the date of each event that a delay counts from, the milliseconds that have passed since.
    pub elapsed: BTreeMap<u64, u64>,
    /// The dates to which the clock has jumped ahead within `delete_delay`. Downtime looks the same.
    pub jumps: BTreeSet<u64>,
}

/// Dates that contradict the clock or each other, of points that are not known as misdated yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DateConflicts {
    /// The latest date of any such point, conflicting or not.
    pub newest_ms: u64,
    /// Points that are dated after the clock, with their dates.
    pub future: BTreeMap<PointId, u64>,
    /// Points that are dated before one that was committed earlier.
    pub backdated: BTreeSet<PointId>,
}

impl DateEvidence {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl DateConflicts {
    pub fn is_empty(&self) -> bool {
        self.future.is_empty() && self.backdated.is_empty()
    }
}

/// Whether a date is later than another by more than clocks may differ.
pub fn is_after(date_ms: u64, other_ms: u64) -> bool {
    date_ms > other_ms.saturating_add(MAX_TRUSTED_SKEW_MS)
}

impl State {
    /// Searches all points, and the off-site copies that a policy may expire.
    pub fn date_conflicts(&self, now: u64) -> DateConflicts {
        let mut found = DateConflicts::default();
        let mut points: Vec<_> =
            self.points.backups().filter(|p| !self.is_misdated(&p.id)).collect();
        let copies = self.repositories().flat_map(|repository| &repository.copies);
        let copies =
            copies.filter(|(id, c)| !c.deleted && !c.policies.is_empty() && !self.is_misdated(id));
        let dates = points.iter().map(|point| (point.id, point.taken_ms.max(point.committed_ms)));
        for (id, date_ms) in copies.map(|(id, copy)| (*id, copy.taken_ms)).chain(dates) {
            found.newest_ms = found.newest_ms.max(date_ms);
            if is_after(date_ms, now) {
                found.future.insert(id, date_ms);
            }
        }
        points.retain(|point| point.number > 0);
        points.sort_unstable_by_key(|point| point.number);
        // Backups of different VMs overlap, so only their commits are in order.
        let (mut committed_ms, mut taken) = (0, BTreeMap::new());
        for point in points {
            let taken_ms = taken.entry(&point.vm).or_insert(0);
            *taken_ms = point.taken_ms.max(*taken_ms);
            committed_ms = point.committed_ms.max(committed_ms);
            if is_after(committed_ms, point.committed_ms) || is_after(*taken_ms, point.taken_ms) {
                found.backdated.insert(point.id);
            }
        }
        found
    }

    pub fn is_misdated(&self, point: &PointId) -> bool {
        self.retention.dates.misdated.contains(point)
    }

    /// An expired copy cannot be undeleted, so a date that follows a jump of the clock counts only after
    /// `delete_delay`.
    pub(crate) fn is_copy_misdated(&self, point: &PointId, taken_ms: u64) -> bool {
        let jump = self.retention.dates.timers.jumps.first();
        self.is_misdated(point) || jump.is_some_and(|jump_ms| !is_after(*jump_ms, taken_ms))
    }

    /// Also forgets the marks of points that no longer exist anywhere.
    pub(super) fn mark_misdated(&mut self, points: Vec<PointId>) -> Outcome {
        let exists = |id: &PointId| {
            self.points.contains_key(id)
                || self.retention.has_ended(id)
                || self.repositories().any(|repository| repository.copies.contains_key(id))
        };
        let known = self.retention.dates.misdated.iter().copied().filter(exists);
        self.retention.dates.misdated = known.chain(points).collect();
        Outcome::Done
    }

    /// The repositories of all targets.
    pub fn repositories(&self) -> impl Iterator<Item = &Repository> {
        self.offsite.targets.values().flat_map(|target| target.repositories.values())
    }
}
