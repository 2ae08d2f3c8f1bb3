//! Keeps and removes recovery points: holds, locks, deletion and removal.
//!
//! A deleted point leaves the catalogue at once, so that nothing new starts from it. It can be
//! undeleted until its removal begins. During removal, the storage nodes replace its root record.
//! The leader determines which points expire. Each command names the points, and each member checks
//! again that nothing protects them.

pub mod approvals;
pub mod assignment;
pub mod dates;
mod inherited;
pub mod locks;
mod missing_disks;
pub mod policy;
mod protection;

use std::collections::BTreeMap;

use imbl::{OrdMap, OrdSet};
use outrider_proto::ids::{CleanupTaskId, GroupId, PointId, VmGuid, VmKey, VmRole};
use outrider_proto::root::Root;
use outrider_settings::retention::RetentionRule;
use serde::{Deserialize, Serialize};

pub use self::protection::PointProtection;
use crate::jobs::{Job, JobEnd, JobStage, Work};
use crate::points::Point;
use crate::retention::approvals::Approvals;
use crate::retention::dates::{DateEvidence, SavedTimers, is_after};
use crate::retention::locks::{PointLock, ReportedLock};
use crate::retention::policy::{MIN_POINTS, RetentionCandidate};
use crate::{Outcome, Refusal, State, levels};

/// Who deletes points that have expired.
pub const RETENTION: &str = "retention";
/// The reason of the hold on an undeleted point.
pub const UNDELETED: &str = "it was undeleted; `outrider point release` ends the hold";

/// What the state keeps besides the catalogue.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RetentionState {
    /// Number of the last commit. It orders points independently of clocks.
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
    pub deleted: OrdMap<PointId, DeletedPoint>,
    /// Points whose root records the storage nodes are removing.
    pub removing: OrdMap<PointId, PendingRemoval>,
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

/// Changes of what is kept.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RetentionChange {
    /// Deletes points. Each comes with an id for the cleanup task to remove its reference point, if
    /// it has one.
    Delete {
        points: Vec<(PointId, CleanupTaskId)>,
        by: String,
        why: String,
        mode: DeleteMode,
    },
    Undelete {
        points: Vec<PointId>,
        /// Holds the points in this name, so that retention does not delete them again.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        hold_by: Option<String>,
    },
    Hold {
        points: Vec<PointId>,
        by: String,
        why: String,
    },
    Release {
        points: Vec<PointId>,
    },
    Lock {
        points: Vec<PointId>,
        by: String,
        until_ms: u64,
    },
    /// Records locks that storage nodes enforce. Their points return to the catalogue if they were
    /// deleted.
    AdoptLocks {
        locks: Vec<ReportedLock>,
    },
    /// Ends locks that have expired on all storage nodes. Each point comes with the expiry time that
    /// was checked, so that an extension in the meantime stays.
    EndLocks {
        locks: Vec<(PointId, u64)>,
    },
    /// Applies a group's retention policy to the points that these VMs brought along.
    AcceptPolicy {
        group: GroupId,
        vms: Vec<VmKey>,
    },
    /// Records that an operator's machine reads the point.
    Read {
        point: PointId,
        until_ms: u64,
    },
    /// Starts the removal of points that can no longer be undeleted.
    Remove {
        points: Vec<PointId>,
    },
    /// Starts the removal of a point that the catalogue has lost, and that cannot return: its data
    /// is incomplete, or a storage node has removed it.
    RemoveLost {
        point: PointId,
        vm: VmKey,
    },
    /// Records that no storage node has a root record of the points any more. Also used for points
    /// that only an old state still lists.
    Removed {
        points: Vec<PointId>,
    },
    /// Removes runs of WAL files. The leader has seen all files of each in the second point.
    Supersede {
        runs: Vec<(PointId, PointId)>,
    },
    /// The leader has found these files of a run intact, which lacked records at `missing` places.
    IntactFiles {
        point: PointId,
        missing: u64,
        files: Vec<u8>,
    },
    SetRule {
        group: GroupId,
        rule: RetentionRule,
    },
    /// Records that the dates of these points cannot be trusted.
    MarkMisdated {
        points: Vec<PointId>,
    },
    SaveTimers(SavedTimers),
    /// Records that an operator asks for something that a second one has to ask for, too.
    Ask {
        what: String,
        by: String,
    },
    /// Two operators asked for it, and it was carried out.
    Settle {
        what: String,
    },
}

/// How a deletion treats points that are protected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeleteMode {
    /// Requested by an operator. One protected point refuses the whole request.
    Asked,
    /// Requested by an operator who agrees to delete even the last good point of a VM.
    EvenLast,
    /// Triggered by retention. Protected points are skipped.
    Expired,
}

impl RetentionChange {
    /// Removes the point of a root record. That has only the GUID of its VM, and the manifest may be lost.
    pub fn remove_lost(root: &Root, state: &State) -> Self {
        let is_its = |vm: &&VmKey| vm.guid == root.vm_guid && Root::vm_hash(vm) == root.vm_hash;
        let unknown = VmKey { realm: String::new(), guid: root.vm_guid, role: VmRole::Primary };
        let vm = state.vms.keys().find(is_its).cloned().unwrap_or(unknown);
        Self::RemoveLost { point: root.point, vm }
    }

    /// The same for a root record that cannot be read, so that its VM is unknown.
    pub fn remove_unreadable(point: PointId) -> Self {
        let guid = VmGuid::from_bytes([0; 16]);
        Self::RemoveLost { point, vm: VmKey { realm: String::new(), guid, role: VmRole::Primary } }
    }

    /// Action and object for the audit log.
    pub fn describe(&self, state: &State) -> (String, String) {
        let named = |id: &GroupId| state.groups.get(id).map(|g| g.name.clone()).unwrap_or_default();
        let deleted: Vec<PointId>;
        let (action, points) = match self {
            Self::Delete { points, .. } => {
                deleted = points.iter().map(|(point, _)| *point).collect();
                ("delete recovery point", &deleted)
            }
            Self::Undelete { points, .. } => ("undelete recovery point", points),
            Self::Hold { points, .. } => ("hold recovery point", points),
            Self::Release { points } => ("release recovery point", points),
            Self::MarkMisdated { points } => ("mark recovery point as misdated", points),
            Self::Supersede { .. } => return ("merge WAL files".to_owned(), String::new()),
            Self::IntactFiles { .. } => return ("check WAL files".to_owned(), String::new()),
            Self::SaveTimers(_) => return ("save timers".to_owned(), String::new()),
            Self::Lock { points, .. } => ("lock recovery point", points),
            Self::Remove { points } | Self::Removed { points } => ("remove recovery point", points),
            Self::Read { point, .. } => {
                deleted = vec![*point];
                ("open recovery point", &deleted)
            }
            Self::RemoveLost { point, .. } => {
                deleted = vec![*point];
                ("remove lost recovery point", &deleted)
            }
            Self::AdoptLocks { locks } => {
                deleted = locks.iter().map(|lock| lock.point).collect();
                ("recover lock", &deleted)
            }
            Self::EndLocks { locks } => {
                deleted = locks.iter().map(|(point, _)| *point).collect();
                ("end lock", &deleted)
            }
            Self::SetRule { group, .. } => return ("change retention".to_owned(), named(group)),
            Self::AcceptPolicy { group, .. } => {
                return ("accept retention".to_owned(), named(group));
            }
            Self::Ask { what, .. } => return ("ask a second operator".to_owned(), what.clone()),
            Self::Settle { what } => return ("approve".to_owned(), what.clone()),
        };
        let name = |id: &PointId| {
            let deleted = || state.retention.deleted.get(id).map(|deleted| &deleted.point);
            let point = state.points.get(id).or_else(deleted);
            point.map_or_else(|| id.to_string(), |point| format!("{id} of {}", point.vm_name))
        };
        let names: Vec<String> = points.iter().take(20).map(name).collect();
        (action.to_owned(), names.join(", "))
    }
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
            full: point.kind == crate::facts::BackupKind::Full,
            protected: self.protection(point, now).map(|protection| protection.to_string()),
        };
        self.history(vm).into_iter().map(candidate).collect()
    }

    /// The number of the next commit. Members of older releases do not number commits, so numbering
    /// starts only when all members support it.
    pub(crate) fn next_number(&mut self) -> u64 {
        if self.members.level < levels::HOLDS {
            return 0;
        }
        self.retention.commits += 1;
        self.retention.commits
    }

    /// Drops points whose root records were removed after this state was copied.
    pub fn forget_removed(&mut self, points: &[PointId]) {
        self.change_retention(RetentionChange::Removed { points: points.to_vec() }, 0);
    }

    /// VMs whose last backup failed.
    pub fn last_run_failed(&self) -> std::collections::BTreeSet<VmKey> {
        let failed = |job: &&Job| matches!(job.stage, JobStage::Ended { end: JobEnd::Failed, .. });
        self.jobs.last_backups().filter(failed).map(|job| job.vm.clone()).collect()
    }

    pub(crate) fn change_retention(&mut self, change: RetentionChange, now: u64) -> Outcome {
        match change {
            RetentionChange::Delete { points, by, why, mode } => {
                self.delete_points(points, &by, &why, mode, now)
            }
            RetentionChange::Undelete { points, hold_by } => {
                self.undelete_points(&points, hold_by.as_deref(), now)
            }
            RetentionChange::Hold { points, by, why } => {
                if let Some(refusal) = self.not_listed(&points) {
                    return refusal.into();
                }
                let hold = Hold { by, why, at_ms: now, former_copy: None };
                for point in points {
                    self.retention.holds.insert(point, hold.clone());
                }
                Outcome::Done
            }
            RetentionChange::Release { points } => {
                if let Some(refusal) = self.not_listed(&points) {
                    return refusal.into();
                }
                // An import holds the log, too. It stays for as long as its base backup.
                let log = if self.keeps_logs() { self.log_of(&points) } else { Vec::new() };
                for point in points.into_iter().chain(log) {
                    self.retention.holds.remove(&point);
                }
                Outcome::Done
            }
            RetentionChange::Lock { mut points, by, until_ms } => {
                let log = if self.keeps_logs() { self.log_of(&points) } else { Vec::new() };
                let is_shorter =
                    |id: &_| self.lock_of(id, now).is_none_or(|it| it.until_ms < until_ms);
                points.extend(log.into_iter().filter(is_shorter));
                self.lock_points(&points, &by, until_ms, now)
            }
            RetentionChange::Supersede { runs } => self.supersede(&runs, now),
            RetentionChange::IntactFiles { point, missing, files } => {
                self.note_intact_files(point, missing, files)
            }
            RetentionChange::AdoptLocks { locks } => self.adopt_locks(locks),
            RetentionChange::EndLocks { locks } => self.end_locks(&locks),
            RetentionChange::AcceptPolicy { group, vms } => self.accept_policy(group, &vms),
            RetentionChange::Read { point, until_ms } => {
                if !self.points.contains_key(&point) {
                    return Refusal::UnknownPoint(point).into();
                }
                self.retention.readers.retain(|_, until| *until > now);
                let until = self.retention.readers.get(&point).copied().unwrap_or(0);
                self.retention.readers.insert(point, until.max(until_ms));
                Outcome::Done
            }
            RetentionChange::Remove { points } => {
                for point in points {
                    self.leave_suspicion(point);
                    self.remove_point(point, now);
                }
                Outcome::Done
            }
            RetentionChange::RemoveLost { point, vm } => self.remove_lost(point, vm, now),
            RetentionChange::Removed { points } => {
                for id in points {
                    self.leave_suspicion(id);
                    if let Some(point) = self.points.remove(&id) {
                        self.lose_base(&point, None);
                        self.unqueue_copies(&id, false);
                    }
                    self.retention.removing.remove(&id);
                    self.retention.deleted.remove(&id);
                    self.retention.holds.remove(&id);
                    self.changes.unusual.remove(&id);
                    self.offsite.forget_point(&id);
                    self.verifications.points.remove(&id);
                    self.retention.locks.remove(&id);
                }
                Outcome::Done
            }
            RetentionChange::MarkMisdated { points } => self.mark_misdated(points),
            RetentionChange::SaveTimers(timers) => {
                self.retention.dates.timers = timers;
                Outcome::Done
            }
            RetentionChange::Ask { what, by } => {
                self.retention.approvals.ask(what, by, now);
                Outcome::Done
            }
            RetentionChange::Settle { what } => {
                self.retention.approvals.settle(&what);
                Outcome::Done
            }
            RetentionChange::SetRule { group, rule } => {
                if !self.groups.contains_key(&group) {
                    return Refusal::UnknownGroup(group).into();
                }
                self.spare_former_members(group, rule);
                if rule.keeps_all() {
                    self.retention.rules.remove(&group);
                } else {
                    self.retention.rules.insert(group, rule);
                }
                Outcome::Done
            }
        }
    }

    pub(crate) fn not_listed(&self, points: &[PointId]) -> Option<Refusal> {
        let missing = points.iter().find(|point| !self.points.contains_key(point))?;
        Some(match self.retention.deleted.contains_key(missing) {
            true => Refusal::PointDeleted(*missing),
            false => Refusal::UnknownPoint(*missing),
        })
    }

    fn delete_points(
        &mut self,
        points: Vec<(PointId, CleanupTaskId)>,
        by: &str,
        why: &str,
        mode: DeleteMode,
        now: u64,
    ) -> Outcome {
        if self.is_unconfirmed() {
            return Refusal::Unconfirmed.into();
        }
        let mut going: BTreeMap<PointId, CleanupTaskId> = BTreeMap::new();
        for (id, duty) in points {
            // The point is deleted already: the request was repeated.
            if self.retention.has_ended(&id) || going.contains_key(&id) {
                continue;
            }
            match self.may_delete(&id, &going, mode, now) {
                Ok(()) => drop(going.insert(id, duty)),
                Err(_) if mode == DeleteMode::Expired => {}
                Err(refusal) => return refusal.into(),
            }
        }
        let takes_log = self.keeps_logs() && mode != DeleteMode::Expired;
        let log = self.log_of(&Vec::from_iter(going.keys().copied().filter(|_| takes_log)));
        let going = going.into_iter().map(|(id, duty)| (id, Some(duty)));
        for (id, duty) in going.chain(log.into_iter().map(|id| (id, None))) {
            // The base backups have left by now, so only the others keep their log.
            if duty.is_none() && self.may_delete(&id, &BTreeMap::new(), mode, now).is_err() {
                continue;
            }
            let Some(point) = self.points.remove(&id) else { continue };
            self.lose_base(&point, duty);
            self.unqueue_copies(&id, mode == DeleteMode::Expired);
            let (by, why) = (by.to_owned(), why.to_owned());
            self.retention.deleted.insert(id, DeletedPoint { point, by, why, at_ms: now });
        }
        Outcome::Done
    }

    /// `going` lists the points that the same command deletes.
    fn may_delete(
        &self,
        id: &PointId,
        going: &BTreeMap<PointId, CleanupTaskId>,
        mode: DeleteMode,
        now: u64,
    ) -> Result<(), Refusal> {
        let point = self.points.get(id).ok_or(Refusal::UnknownPoint(*id))?;
        let kept = |why: String| Refusal::PointKept { point: *id, why };
        match self.protection(point, now) {
            // An operator may delete these. A point that is being read is removed later; after the
            // loss of a base, the next backup reads everything.
            Some(
                PointProtection::Read
                | PointProtection::Relocated
                | PointProtection::BeforeRise
                | PointProtection::AwaitsAssessment
                | PointProtection::AwaitsCopy { .. }
                | PointProtection::Base,
            ) if mode != DeleteMode::Expired => {}
            Some(PointProtection::NeededWal)
                if mode != DeleteMode::Expired
                    && point.vm.base_backups().is_some_and(|it| self.latest(&it).is_none()) => {}
            Some(protection) => return Err(kept(protection.to_string())),
            None => {}
        }
        // A running backup reuses pages of its base.
        let works = self.jobs.active(&point.vm).filter(|_| self.is_base(point));
        if let Some(job) = works.filter(|job| matches!(job.work, Work::Backup { .. })) {
            return Err(Refusal::Busy { vm: point.vm.clone(), job: job.id });
        }
        let left =
            || self.points.of(&point.vm).filter(|p| p.id != *id && !going.contains_key(&p.id));
        match mode {
            DeleteMode::Expired
                if left().count() < MIN_POINTS || !left().any(|point| self.is_good(point)) =>
            {
                Err(kept("it is among the VM's last points".to_owned()))
            }
            DeleteMode::Asked
                if self.exists(&point.vm) && !left().any(|point| self.is_good(point)) =>
            {
                Err(Refusal::LastPoint { point: *id, vm: point.vm_name.clone() })
            }
            _ => Ok(()),
        }
    }

    fn exists(&self, vm: &VmKey) -> bool {
        self.vms.get(vm).is_some_and(|vm| vm.gone_since_ms.is_none())
    }

    fn lose_base(&mut self, point: &Point, duty: Option<CleanupTaskId>) {
        if self.is_base(point) {
            let why = "the recovery point that it would start from was deleted";
            self.give_up_base(&point.vm, duty, why);
        }
    }

    fn undelete_points(&mut self, points: &[PointId], hold_by: Option<&str>, now: u64) -> Outcome {
        for id in points {
            if self.retention.removing.contains_key(id) {
                return Refusal::TooLate(*id).into();
            }
            if !self.retention.deleted.contains_key(id) && !self.points.contains_key(id) {
                return Refusal::UnknownPoint(*id).into();
            }
        }
        for id in points {
            if let Some(deleted) = self.retention.deleted.remove(id) {
                self.points.insert(*id, deleted.point);
                if let Some(by) = hold_by {
                    let hold = Hold {
                        by: by.to_owned(),
                        why: UNDELETED.to_owned(),
                        at_ms: now,
                        former_copy: None,
                    };
                    self.retention.holds.insert(*id, hold);
                }
            }
        }
        // A base backup returns with the WAL files that expired after it.
        let archives: Vec<VmKey> =
            points.iter().filter_map(|id| Some(self.points.get(id)?.vm.wal_archive())).collect();
        let deleted = self.retention.deleted.values().map(|deleted| &deleted.point);
        for file in deleted
            .filter(|it| archives.contains(&it.vm) && self.is_needed_wal(it))
            .cloned()
            .collect::<Vec<_>>()
        {
            self.retention.deleted.remove(&file.id);
            self.points.insert(file.id, file);
        }
        Outcome::Done
    }

    /// Starts the removal. From here on the point cannot be undeleted.
    fn remove_point(&mut self, id: PointId, now: u64) {
        if self.is_unconfirmed() || !self.may_remove(&id, now) {
            return;
        }
        if let Some(deleted) = self.retention.deleted.remove(&id) {
            let expired = deleted.by == RETENTION;
            let Point { vm, vm_name, .. } = deleted.point;
            self.retention.removing.insert(id, PendingRemoval { vm, vm_name, at_ms: now, expired });
        }
    }

    fn remove_lost(&mut self, point: PointId, vm: VmKey, now: u64) -> Outcome {
        let why = if self.points.contains_key(&point) || self.retention.has_ended(&point) {
            "it is listed or deleted already; see `outrider point why`".to_owned()
        } else if let Some(PointLock { by, until_ms, .. }) = self.lock_of(&point, now).cloned() {
            PointProtection::Locked { by, until_ms, overdue: until_ms <= now }.to_string()
        } else {
            let vm_name = self.vms.get(&vm).map_or_else(|| vm.guid.to_string(), |v| v.name.clone());
            let removal = PendingRemoval { vm, vm_name, at_ms: now, expired: false };
            self.retention.removing.insert(point, removal);
            return Outcome::Done;
        };
        Refusal::PointKept { point, why }.into()
    }

    /// Whether a deleted point is neither locked nor read any more.
    pub fn may_remove(&self, id: &PointId, now: u64) -> bool {
        self.lock_of(id, now).is_none() && !self.is_being_read(id, now)
    }

    pub(crate) fn is_being_read(&self, id: &PointId, now: u64) -> bool {
        self.restored_by(id).is_some()
            || self.retention.readers.get(id).is_some_and(|until| *until > now)
    }
}

/// Formats any time for display, also one beyond the calendar.
pub fn moment(unix_ms: u64) -> String {
    match i64::try_from(unix_ms).map(jiff::Timestamp::from_millisecond) {
        Ok(Ok(time)) => time.strftime("%F %T UTC").to_string(),
        _ => "a time after the year 9999".to_owned(),
    }
}
