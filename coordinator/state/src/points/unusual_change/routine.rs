//! How far the leader has compared each VM's backups in the background.
//!
//! The deletion of files leaves no trace in the figures of a backup, so every backup is compared.
//! That is the usual state after a commit. It therefore blocks nothing, and only keeps one point.

use outrider_proto::ids::PointId;
use serde::{Deserialize, Serialize};

use super::{ChangeRise, UnusualChange};
use crate::points::Point;
use crate::{Outcome, State};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutineProgress {
    /// The [`Point::number`] of the last compared backup.
    pub number: u64,
    /// The point with which the next backup is compared: that one, or an earlier one while a folder
    /// loses more files with each backup.
    pub baseline: PointId,
    /// How many files that folder has lost since the baseline.
    pub deleted_files: u64,
}

/// The result of comparing a backup in the background.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutineResult {
    pub point: PointId,
    pub progress: RoutineProgress,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<RoutineAlarm>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutineAlarm {
    /// The point to hold.
    pub after: PointId,
    pub cause: ChangeCause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeCause {
    Encryption { excess_bytes: u64, limit_bytes: u64 },
    Deletion(MassDeletion),
}

/// A folder has lost most of its files. Its name stays out of the state, which more users may read
/// than may list files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MassDeletion {
    pub deleted_files: u64,
    /// How many it had before.
    pub folder_files: u64,
}

impl State {
    /// Whether a later backup will be compared with this point.
    pub fn is_routine_baseline(&self, point: &Point) -> bool {
        let progress = self.changes.routine.get(&point.vm);
        progress.is_some_and(|progress| progress.baseline == point.id)
            && self.missing(&point.id) == 0
            && self.latest(&point.vm).is_some_and(|latest| latest.number > point.number)
    }

    pub(crate) fn end_routine_comparison(&mut self, result: &RoutineResult, now: u64) -> Outcome {
        let Some(Point { vm, ancestry, .. }) = self.points.get(&result.point).cloned() else {
            return Outcome::Done;
        };
        // A repeated proposal must not bring back an alarm that was cleared.
        let known = self.changes.routine.get(&vm);
        if known.is_some_and(|known| known.number >= result.progress.number) {
            return Outcome::Done;
        }
        self.changes.routine.insert(vm.clone(), result.progress);

        if let Some(RoutineAlarm { after, cause }) = result.alarm {
            let rise = ChangeRise { after, clean_until: None, first_day: 0, excess_bytes: 0 };
            self.hold_before(&vm, ancestry.as_deref(), &rise, cause, now);
        }
        Outcome::Done
    }
}

impl UnusualChange {
    pub(super) fn caused_by(cause: ChangeCause) -> Self {
        match cause {
            ChangeCause::Encryption { excess_bytes, limit_bytes } => {
                Self { excess_bytes, limit_bytes, ..Self::default() }
            }
            ChangeCause::Deletion(deletion) => Self { deletion: Some(deletion), ..Self::default() },
        }
    }
}
