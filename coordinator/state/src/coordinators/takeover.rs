//! Takes over a state backup that holds what this state lacks.
//!
//! The leader sends the backup through the log in parts. A backup that descends from this state
//! replaces it. If both went on separately, this state stays and gets what is needed to read and to
//! keep the other's recovery points. Either way, nothing is deleted until an operator confirms.

use std::collections::BTreeMap;

use outrider_proto::ids::{DomainId, LayoutEpoch};
use serde::{Deserialize, Serialize};

use super::recovery::Recovery;
use super::state_backups::{BackupPosition, BackupStamp};
use crate::access::keys::DedupDomain;
use crate::offsite::TargetEvidence;
use crate::parts::StatePart;
use crate::points::Point;
use crate::{Outcome, State};

/// Bytes of text in one log entry. Raft sends up to 64 entries in one message.
const PART_BYTES: usize = 128 << 10;

/// A step of a takeover.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum TakeoverStep {
    /// A part of the backup's text. Number 0 discards the parts of an interrupted takeover.
    Part { number: usize, text: String },
    /// Replaces the state with the backup. [`State::recover`] has been applied to the backup.
    Replace { position: BackupPosition },
    /// Merges the backup into the state.
    Merge { position: BackupPosition },
    /// Storage shows that the state missed changes, and no readable backup contains them.
    Missed(MissedChanges),
    /// A target shows that the state missed changes.
    Target(Box<TargetEvidence>),
}

/// What is known of changes that no readable state backup contains.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MissedChanges {
    /// Keys from key records.
    pub domains: BTreeMap<DomainId, DedupDomain>,
    /// The damaged backups.
    pub stamps: Vec<BackupStamp>,
    /// Whether there is a newer backup of which not even the head can be read.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unreadable_head: bool,
    /// The highest position among the damaged backups.
    pub position: BackupPosition,
    /// The epoch of a layout that is not known: data may lie on any storage node.
    pub layout: Option<LayoutEpoch>,
}

impl TakeoverStep {
    /// The steps that carry a backup through the log.
    pub fn parts(backup: &State) -> Vec<Self> {
        let mut json = Vec::new();
        backup.write_json(&mut json).expect("the state has text keys only");
        let text = String::from_utf8(json).expect("JSON is UTF-8");
        let (mut parts, mut rest) = (Vec::new(), text.as_str());
        while !rest.is_empty() {
            let mut end = rest.len().min(PART_BYTES);
            while !rest.is_char_boundary(end) {
                end -= 1;
            }
            let (text, after) = rest.split_at(end);
            parts.push(Self::Part { number: parts.len(), text: text.to_owned() });
            rest = after;
        }
        parts
    }
}

impl State {
    /// Whether operators have put nothing into the state that could be lost.
    pub fn is_blank(&self) -> bool {
        self.groups.is_empty() && self.stored_points().next().is_none()
    }

    pub(crate) fn take_over(&mut self, step: TakeoverStep, now: u64) -> Outcome {
        let mut newer_target = String::new();
        let position = match step {
            TakeoverStep::Target(evidence) => {
                let Some(target) = self.offsite.targets.get(&evidence.target) else {
                    return Outcome::Superseded("the target was removed".to_owned());
                };
                newer_target.clone_from(&target.settings.name);
                self.adopt_evidence(*evidence, now);
                BackupPosition::default()
            }
            TakeoverStep::Part { number, text } => {
                self.state_backups.staged.truncate(number);
                self.state_backups.staged.push(text.into());
                return Outcome::Done;
            }
            TakeoverStep::Replace { position } | TakeoverStep::Merge { position } => {
                let text = std::mem::take(&mut self.state_backups.staged).concat();
                match State::read_json(&mut text.as_bytes()) {
                    Ok(backup) if matches!(step, TakeoverStep::Replace { .. }) => {
                        self.replace(backup);
                    }
                    Ok(backup) => self.merge(backup),
                    Err(_) => return Outcome::Superseded("parts are missing".to_owned()),
                }
                position
            }
            TakeoverStep::Missed(missed) => {
                let MissedChanges { domains, stamps, has_unreadable_head, position, layout } =
                    missed;
                if has_unreadable_head || !stamps.is_empty() {
                    self.keep_all_after_lost_backup();
                }

                self.add_domains(domains);
                stamps.into_iter().for_each(|stamp| self.state_backups.include(stamp));
                if let Some(epoch) = layout {
                    self.gather_from_all(epoch);
                }
                position
            }
        };
        self.state_backups.floor = self.state_backups.floor.max(position);
        self.state_backups.taken_over_ms = Some(now);
        self.state_backups.newer_target = newer_target;
        self.doubt_copy_lists();
        let (state_ms, voided) =
            self.recovery.take().map_or((now, [].into()), |last| (last.state_ms, last.voided));
        self.recovery = Some(Recovery { at_ms: now, state_ms, voided, confirmed_by: None });
        Outcome::Done
    }

    /// Continues from a backup that descends from this state. Points that only this state lists
    /// return from their root records.
    fn replace(&mut self, backup: Self) {
        let own = std::mem::replace(self, backup);
        self.state_backups.staged.clear();
        self.state_backups.include_all(&own.state_backups);
        self.raise_level(own.members.level);
        // These describe the coordinators that run now.
        self.generation = own.generation;
        self.members = own.members;
        self.advertised = own.advertised;
        self.alerts = own.alerts;
        self.add_keys(own.keys);
        self.adopt_unusual_changes(own.changes);
        self.merge_workloads(&own.workloads);
        // Nodes that have restarted since the backup have registered with this state.
        for node in own.storage.nodes.values() {
            self.storage_seen(node.clone());
        }
        // Storage nodes that followed this state's layout would ignore an earlier one.
        if own.storage.layout.epoch >= self.storage.layout.epoch {
            self.gather_from(&own.storage);
        }
        // What operators protected or revoked while the storage nodes were away remains so.
        let backup_ms = self.recovery.as_ref().map_or(0, |recovery| recovery.state_ms);
        self.adopt_findings(&own.findings, backup_ms);
        for (id, hold) in own.retention.holds {
            if hold.at_ms > backup_ms && self.points.contains_key(&id) {
                self.retention.holds.entry(id).or_insert(hold);
            }
        }
        for (entry, revoked) in own.enrolment.revoked {
            if revoked.at_ms > backup_ms {
                self.enrolment.revoked.entry(entry).or_insert(revoked);
            }
        }
    }

    /// Adds the keys, recovery points, holds and revocations of a state that went on separately,
    /// and has its data copied to the replicas of this layout.
    pub fn merge(&mut self, other: Self) {
        self.state_backups.include_all(&other.state_backups);
        self.gather_from(&other.storage);
        let first = |state: &Self| state.keys.as_ref().map(|keys| keys.default_domain);
        let (own_first, other_first) = (first(self), first(&other));
        for point in other.points.values() {
            let (id, hold) = (point.id, other.retention.holds.get(&point.id));
            if hold.is_some() || other.retention.locks.contains_key(&id) {
                self.retention.deleted.remove(&id);
                self.retention.removing.remove(&id);
                self.retention.superseded.remove(&id);
            }
            if self.retention.has_ended(&id) {
                continue;
            }
            let domain = point.domain.or(other_first).filter(|domain| Some(*domain) != own_first);
            // The numbers of its commits have no meaning here.
            let mut point = Point { domain, number: 0, ..point.clone() };
            self.workloads.place_point(&mut point);
            self.points.insert(id, point);
            if let Some(hold) = hold {
                self.retention.holds.entry(id).or_insert_with(|| hold.clone());
            }
        }
        self.spare_points_of_longer_rules(&other);
        self.merge_part(&other);
        self.add_keys(other.keys);
        self.merge_offsite(other.offsite);
        self.adopt_unusual_changes(other.changes);
        self.adopt_findings(&other.findings, 0);
        self.merge_workloads(&other.workloads);
    }
}

#[cfg(test)]
mod tests;
