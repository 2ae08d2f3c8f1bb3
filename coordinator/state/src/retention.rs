//! What the state records about keeping and removing recovery points.

pub mod approvals;
pub mod assignment;
mod change;
pub mod dates;
mod deletion;
pub mod ended;
mod inherited;
pub mod locks;
pub(crate) mod missing_disks;
pub mod policy;
mod protection;

use std::collections::BTreeMap;

use imbl::{OrdMap, OrdSet};
use outrider_proto::ids::{GroupId, PointId, VmKey};
use outrider_settings::retention::RetentionRule;
use serde::{Deserialize, Serialize};

pub use self::change::RetentionChange;
pub use self::deletion::DeleteMode;
pub use self::protection::PointProtection;
use crate::jobs::{Job, JobEnd, JobStage};
use crate::points::Point;
use crate::replay::OldRule;
use crate::retention::approvals::Approvals;
use crate::retention::dates::{DateEvidence, is_after};
use crate::retention::ended::EndedPoints;
use crate::retention::locks::PointLock;
use crate::retention::policy::RetentionCandidate;
use crate::{Refusal, State};

/// Who deletes points that have expired.
pub const RETENTION: &str = "retention";
/// The reason of the hold on an undeleted point.
const UNDELETED: &str = "it was undeleted; `outrider point release` ends the hold";

/// What the state keeps besides the catalogue.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RetentionState {
    /// Number of the last commit. It grows with each commit, whatever the clocks do.
    pub commits: u64,
    /// Retention rules. A group without a rule keeps everything.
    pub rules: BTreeMap<GroupId, RetentionRule>,
    pub holds: BTreeMap<PointId, Hold>,
    /// Points and off-site copies that have joined another history, or that a lost state backup may
    /// have held. They wait for an operator to accept their retention.
    #[serde(skip_serializing_if = "OrdSet::is_empty")]
    pub inherited: OrdSet<PointId>,
    pub locks: OrdMap<PointId, PointLock>,
    /// Grows with each lock that is set.
    pub locks_revision: u64,
    /// Points that operators' machines may read, and until when, Unix milliseconds.
    pub readers: BTreeMap<PointId, u64>,
    /// Deleted points that can be undeleted.
    pub deleted: EndedPoints<DeletedPoint>,
    /// Points whose root records the storage nodes are removing.
    pub removing: EndedPoints<PendingRemoval>,
    /// Runs of WAL files that a longer one has replaced, each with the end of its lock. The storage
    /// nodes keep their root records until then.
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub superseded: OrdMap<PointId, u64>,
    #[serde(skip_serializing_if = "Approvals::is_empty")]
    pub approvals: Approvals,
    #[serde(skip_serializing_if = "DateEvidence::is_empty")]
    pub dates: DateEvidence,
}

/// Keeps a point until the hold is released.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hold {
    pub by: String,
    pub why: String,
    pub at_ms: u64,
    /// For an imported point: it should have such a copy again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_copy: Option<crate::points::imports::FormerCopy>,
}

/// A deleted point. It is no longer in the catalogue.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DeletedPoint {
    pub point: Point,
    pub by: String,
    pub why: String,
    pub at_ms: u64,
}

/// What is recorded of a point until all storage nodes have removed it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PendingRemoval {
    pub vm: VmKey,
    pub vm_name: String,
    pub at_ms: u64,
    /// Whether retention deleted the point, and not an operator.
    #[serde(default)]
    pub expired: bool,
}

impl RetentionState {
    /// Whether the point was deleted and must not return from a root record.
    pub fn has_ended(&self, point: &PointId) -> bool {
        self.deleted.contains_key(point)
            || self.removing.contains_key(point)
            || self.superseded.contains_key(point)
    }
}

impl State {
    /// The points of a VM as retention sees them, oldest first.
    pub fn candidates(&self, vm: &VmKey, now: u64) -> Vec<RetentionCandidate> {
        let candidate = |point: &Point| RetentionCandidate {
            id: point.id,
            taken_ms: point.taken_ms,
            misdated: self.is_misdated(&point.id) || is_after(point.taken_ms, now),
            good: self.is_good(point),
            partial: self.is_partial(point),
            full: point.kind == crate::facts::BackupKind::Full,
            protected: self.protection(point, now).map(|protection| protection.to_string()),
        };
        self.history(vm).into_iter().map(candidate).collect()
    }

    /// Whether retention keeps a complete point beside this one.
    pub fn is_partial(&self, point: &Point) -> bool {
        !self.replays(OldRule::NoPointIsPartial) && !point.missing_disks().is_empty()
    }

    /// The number of the next commit.
    ///
    /// It is a hybrid logical clock. The count keeps the order when the clock goes back. The time
    /// keeps it when the state goes back, as in a recovery: off-site copies and standbys still have
    /// the numbers of the commits that the state has lost.
    pub(crate) fn next_number(&mut self, now: u64) -> u64 {
        self.retention.commits = now.max(self.retention.commits.saturating_add(1));
        self.retention.commits
    }

    /// Drops points whose root records were removed after this state was copied.
    pub fn forget_removed(&mut self, points: &[PointId]) {
        self.change_retention(RetentionChange::Removed { points: points.to_vec() }, 0);
    }

    /// VMs whose last backup failed. A lack of space does not count, because retention ends it.
    pub fn last_run_failed(&self) -> std::collections::BTreeSet<VmKey> {
        let failed = |job: &&Job| {
            matches!(job.stage, JobStage::Ended { end: JobEnd::Failed, .. })
                && job.error_code != outrider_proto::error_code::STORAGE_FULL.code
        };
        self.jobs.last_backups().filter(failed).map(|job| job.vm.clone()).collect()
    }

    pub(crate) fn not_listed(&self, points: &[PointId]) -> Option<Refusal> {
        let missing = points.iter().find(|point| !self.points.contains_key(point))?;
        Some(match self.retention.deleted.contains_key(missing) {
            true => Refusal::PointDeleted(*missing),
            false => Refusal::UnknownPoint(*missing),
        })
    }
}

/// Formats any time for display, also one beyond the calendar.
pub fn moment(unix_ms: u64) -> String {
    match i64::try_from(unix_ms).map(jiff::Timestamp::from_millisecond) {
        Ok(Ok(time)) => time.strftime("%F %T UTC").to_string(),
        _ => "a time after the year 9999".to_owned(),
    }
}
