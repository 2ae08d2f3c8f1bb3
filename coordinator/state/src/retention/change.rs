//! The commands that change what is kept: their stored form, audit entries and effects.

use outrider_proto::ids::{CleanupTaskId, GroupId, PointId, VmGuid, VmKey, VmRole};
use outrider_proto::root::Root;
use outrider_settings::retention::RetentionRule;
use serde::{Deserialize, Serialize};

use super::approvals::ApprovalRequest;
use super::dates::SavedTimers;
use super::locks::ReportedLock;
use super::{DeleteMode, Hold};
use crate::{Outcome, Refusal, State};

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
        /// See [`ApprovalRequest::operation`].
        #[serde(default, skip_serializing_if = "String::is_empty")]
        operation: String,
    },
    /// Ends a request that was carried out, rejected or replaced.
    Settle {
        what: String,
    },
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
}

impl State {
    pub(crate) fn release_holds(&mut self, points: Vec<PointId>, now: u64) {
        for point in points {
            if self.retention.holds.remove(&point).is_some() {
                self.restart_delete_delay(point, now);
            }
        }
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
                let log = self.log_of(&points);
                self.release_holds([points, log].concat(), now);
                Outcome::Done
            }
            RetentionChange::Lock { mut points, by, until_ms } => {
                let log = self.log_of(&points);
                let is_shorter = |id: &_| self.lock_of(id).is_none_or(|it| it.until_ms < until_ms);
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
                    if let Some(point) = self.stored_point(&id).cloned() {
                        self.forget_scans(&point);
                    }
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
            RetentionChange::Ask { what, by, operation } => {
                self.retention.approvals.ask(what, ApprovalRequest { by, at_ms: now, operation });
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
}
