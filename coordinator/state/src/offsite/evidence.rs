//! Takes over what a target has received from a later state of this fabric.
//!
//! If a server is put back to an old image, its storage node is as old as its coordinator, and only
//! the targets remember what happened since. Everything here keeps more, and nothing keeps less.

use std::collections::BTreeMap;

use outrider_proto::ids::{DomainId, PointId, TargetId};
use outrider_settings::retention::RetentionRule;
use serde::{Deserialize, Serialize};

use super::NotedVerdict;
use crate::State;
use crate::access::keys::{DedupDomain, KeyRotation};

/// What a repository holds that this state has not written.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TargetEvidence {
    pub target: TargetId,
    pub repository: String,
    /// The notes that are newer than the known ones.
    pub notes: Vec<(PointId, NotedVerdict)>,
    pub settings: Option<LaterSettings>,
    /// The keys of the dedup domains that only its roots have.
    #[serde(default)]
    pub domains: BTreeMap<DomainId, DedupDomain>,
}

/// The parts of the sealed settings that keep data. Objects are known by their names.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LaterSettings {
    /// The key that has sealed them, if it is newer than the active one.
    pub rotated_key: Option<String>,
    pub group_rules: BTreeMap<String, RetentionRule>,
    /// For how long each group locks its new points, milliseconds.
    pub group_locks_ms: BTreeMap<String, u64>,
    pub copy_rules: BTreeMap<String, RetentionRule>,
    /// For how long each target locks its copies, milliseconds.
    pub target_locks_ms: BTreeMap<String, u64>,
}

impl State {
    pub(crate) fn adopt_evidence(&mut self, evidence: TargetEvidence, now: u64) {
        let TargetEvidence { target, repository: identity, notes, settings, domains } = evidence;
        let Some(known) = self.offsite.targets.get(&target) else { return };
        // After a recovery, the state backups have had all holds. Otherwise nothing tells which
        // points without a copy were held.
        if known.repositories.get(&identity).is_some_and(|known| !known.is_outdated) {
            self.keep_all_after_lost_backup();
        }

        self.add_domains(domains);
        for (id, note) in notes {
            if !note.verdict.hold.is_empty() {
                self.keep_held(id);
            }
            self.adopt_verdict(id, note.verdict, now);
        }
        if let Some(settings) = settings {
            self.adopt_settings(settings, now);
        }
    }

    /// Lists a point again, so that it can be held. If it is gone, no policy may expire its copies.
    fn keep_held(&mut self, id: PointId) {
        if let Some(deleted) = self.retention.deleted.remove(&id) {
            self.points.insert(id, deleted.point);
        }
        if self.points.contains_key(&id) {
            return;
        }

        for target in self.offsite.targets.values_mut() {
            for repository in target.repositories.values_mut() {
                repository.copies.edit(&id, |copy| {
                    copy.policies.clear();
                    copy.deleted = false;
                });
            }
        }
    }

    fn adopt_settings(&mut self, later: LaterSettings, now: u64) {
        if let Some((keys, key_id)) = self.keys.as_mut().zip(later.rotated_key) {
            keys.rotate(KeyRotation { key_id, by: "recovery".to_owned(), at_ms: now });
        }

        for (id, group) in &mut self.groups {
            let lock_ms = later.group_locks_ms.get(&group.name).copied().unwrap_or_default();
            group.lock_for_ms = group.lock_for_ms.max(lock_ms);

            let rules = self.retention.rules.get(id).zip(later.group_rules.get(&group.name));
            match rules.map(|(own, later)| own.joined(*later)) {
                Some(rule) if rule.keeps_all() => _ = self.retention.rules.remove(id),
                Some(rule) => _ = self.retention.rules.insert(*id, rule),
                None => {}
            }
        }

        for target in self.offsite.targets.values_mut() {
            let settings = &mut target.settings;
            let lock_ms = later.target_locks_ms.get(&settings.name).copied().unwrap_or_default();
            settings.immutable_for_ms = settings.immutable_for_ms.max(lock_ms);

            for (name, policy) in &mut target.policies {
                if let Some(rule) = later.copy_rules.get(name) {
                    policy.settings.keep = policy.settings.keep.joined(*rule);
                }
            }
        }
    }
}
