//! The recovery points with the state that a restore has discarded (docs/internals/way-back.md).
//!
//! They are in the catalogue, so that their ids mean them. They are in no VM's history, so no name, no
//! retention policy, no copy policy and no report sees them.

use std::sync::Arc;

use outrider_proto::ids::{CleanupTaskId, JobId, PointId};
use serde::{Deserialize, Serialize};

use super::Point;
use super::ancestry::LinePosition;
use crate::State;
use crate::jobs::WayBackJob;
use crate::retention::{Hold, PendingRemoval};

const HOLDER: &str = "--keep-replaced";

/// What makes a point a way back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WayBack {
    /// The job that has discarded this state.
    pub restore: JobId,
    /// Whether the guest was halted. Otherwise it has written more before the restore.
    pub is_halted: bool,
    /// The delete delay counts from this time, Unix milliseconds.
    pub since_ms: u64,
    /// Whether it was stored to be held. [`State::hold_of`] says whether it still is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_hold: bool,
}

impl State {
    /// The restore of a way back says nothing about the VM's backups.
    pub(super) fn is_way_back(&self, id: PointId) -> bool {
        self.points.get(&id).is_some_and(|point| point.way_back.is_some())
    }

    /// The points with the state that a restore has discarded, oldest first. A restore has several only
    /// if it has halted its VM in several attempts.
    pub fn ways_back_from(&self, restore: JobId) -> Vec<&Point> {
        let is_wanted = |point: &&Point| {
            point.way_back.is_some_and(|mark| mark.restore == restore && mark.is_halted)
        };

        super::order::sorted(self.points.ways_back().filter(is_wanted))
    }

    /// Adds a committed way back. It branches off the VM's disks, which go on as if it did not exist.
    pub(super) fn add_way_back(&mut self, mut point: Point, work: WayBackJob, now: u64) {
        let WayBackJob { restore, is_halted, is_held, .. } = work;

        let mut ancestry = self.ancestry_of_disks(&point.vm).unwrap_or_default();
        ancestry.path.push(LinePosition { line: point.id, index: 0 });
        point.ancestry = Some(Arc::new(ancestry));
        point.way_back = Some(WayBack { restore, is_halted, since_ms: now, wants_hold: is_held });

        self.workloads.pin(&point);
        self.list_way_back(point);
    }

    /// Also for one that only its root record still described.
    pub(crate) fn list_way_back(&mut self, point: Point) {
        if let Some(mark) = point.way_back.filter(|mark| mark.wants_hold) {
            let why = format!(
                "it has the state before restore {}; `outrider point release` ends the hold",
                mark.restore
            );
            let hold = Hold { by: HOLDER.to_owned(), why, at_ms: mark.since_ms, former_copy: None };
            self.retention.holds.insert(point.id, hold);
        }

        self.points.insert(point.id, Point { group: None, ..point });
    }

    /// Removes the points of the running VM once a job has stored the halted one. A point of the halted
    /// VM is never replaced: a later attempt might have stored disks that are already overwritten.
    pub(crate) fn drop_preliminary_ways_back(&mut self, id: JobId, now: u64) {
        let job = self.jobs.get(id).filter(|job| job.committed.is_some());
        let Some(&work) = job.and_then(|job| job.way_back()).filter(|work| work.is_halted) else {
            return;
        };

        let is_preliminary = |point: &&Point| {
            point.way_back.is_some_and(|mark| mark.restore == work.restore && !mark.is_halted)
        };
        let preliminary_points = self.points.ways_back().filter(is_preliminary);
        for point in Vec::from_iter(preliminary_points.map(|point| point.id)) {
            if !self.is_unconfirmed() && !self.is_way_back_in_use(&point, now) {
                self.remove_way_back(point, now);
            }
        }
    }

    /// Whether a way back may be removed once its delete delay is over.
    pub fn may_end_way_back(&self, point: &Point, now: u64) -> bool {
        let Some(mark) = point.way_back else { return false };
        let is_restoring = self.jobs.get(mark.restore).is_some_and(|job| !job.has_ended());

        !is_restoring && !self.is_way_back_in_use(&point.id, now)
    }

    fn is_way_back_in_use(&self, id: &PointId, now: u64) -> bool {
        let is_built_on = self
            .points
            .get(id)
            .is_some_and(|point| self.is_base(point) && self.jobs.backup_of(&point.vm).is_some());

        is_built_on || self.hold_of(id).is_some() || !self.may_remove(id, now)
    }

    /// Starts the removal. The point has had its delete delay, so it cannot be undeleted.
    pub(crate) fn remove_way_back(&mut self, id: PointId, now: u64) {
        let Some(point) = self.points.remove(&id) else { return };
        self.forget_scans(&point);

        // A job binds one base, so its number is free for one cleanup task.
        self.lose_base(&point, Some(CleanupTaskId(point.job.0)));

        let Point { vm, vm_name, .. } = point;
        self.retention
            .removing
            .insert(id, PendingRemoval { vm, vm_name, at_ms: now, expired: true });
    }

    /// A release must not remove a point at once.
    pub(crate) fn restart_delete_delay(&mut self, id: PointId, now: u64) {
        let Some(mark) = self.points.get(&id).and_then(|point| point.way_back) else { return };

        if let Some(point) = self.points.remove(&id) {
            let way_back = Some(WayBack { since_ms: now, ..mark });
            self.points.insert(id, Point { way_back, ..point });
        }
    }
}
