//! How the commands change one target.

use std::collections::BTreeSet;

use outrider_proto::ids::{ChunkId, PointId};
use outrider_proto::target::Usage;

use super::{CopyUpdate, OffsiteRefusal};
use crate::offsite::{
    CopyPolicySettings, NotedVerdict, OffsiteCopy, Repository, Retrieval, Target, TargetSettings,
};

/// Number of ended retrievals that a target remembers.
const MAX_ENDED_RETRIEVALS: usize = 100;

impl Target {
    pub(super) fn set(
        &mut self,
        settings: TargetSettings,
        repositories: BTreeSet<String>,
        now: u64,
    ) {
        // A longer lock period takes effect with the next maintenance. At a new address, that also
        // finds the packs and the locks that have not arrived.
        let has_longer_locks = settings.immutable_for_ms > self.settings.immutable_for_ms;
        let has_moved = settings.url != self.settings.url;
        self.maintenance_requested |=
            !self.repositories.is_empty() && (has_longer_locks || has_moved);
        if settings.zone != self.settings.zone {
            self.policies.values_mut().for_each(|policy| policy.weakened_ms = Some(now));
        }
        self.settings = settings;
        self.repositories.retain(|identity, _| repositories.contains(identity));
        for identity in repositories {
            let new =
                || Repository { verified_ms: now, is_outdated: true, ..Repository::default() };
            self.repositories.entry(identity).or_insert_with(new);
        }
    }

    pub(super) fn set_policy(
        &mut self,
        name: String,
        settings: CopyPolicySettings,
        next_run_ms: Option<u64>,
        points: impl Iterator<Item = PointId>,
        now: u64,
    ) {
        let is_new = !self.policies.contains_key(&name);
        let policy = self.policies.entry(name).or_default();
        if !is_new && settings.keep.keeps_less_than(policy.settings.keep) {
            policy.weakened_ms = Some(now);
        }
        (policy.settings, policy.next_run_ms) = (settings, next_run_ms);
        points.for_each(|point| _ = policy.queue.entry(point).or_default());
        if policy.settings.schedule.is_empty() {
            policy.release_queue(now);
        }
    }

    /// Its copies are detached from all policies: another one must not expire what this one kept.
    pub(super) fn remove_policy(&mut self, name: String) -> Result<(), OffsiteRefusal> {
        if self.policies.remove(&name).is_none() {
            return Err(OffsiteRefusal::UnknownPolicy(name));
        }
        for Repository { copies, .. } in self.repositories.values_mut() {
            let own = copies.iter().filter(|(_, copy)| copy.policies.contains(&name));
            for id in own.map(|(id, _)| *id).collect::<Vec<_>>() {
                copies.edit(&id, |copy| copy.policies.clear());
            }
        }
        Ok(())
    }

    pub(super) fn delete_copies(&mut self, points: &[PointId]) -> Result<(), OffsiteRefusal> {
        if let Some(unknown) = points.iter().find(|id| self.copies_of(**id).next().is_none()) {
            return Err(OffsiteRefusal::UnknownCopy(unknown.to_string()));
        }
        for Repository { copies, .. } in self.repositories.values_mut() {
            for id in points {
                copies.edit(id, |copy| copy.deleted = true);
            }
        }
        self.maintenance_requested = true;
        Ok(())
    }

    pub(super) fn retrieve(&mut self, point: PointId, now: u64) -> Result<(), OffsiteRefusal> {
        let vm_name = self.copies_of(point).next().map(|(_, _, copy)| copy.vm_name.clone());
        let vm_name = vm_name.ok_or_else(|| OffsiteRefusal::UnknownCopy(point.to_string()))?;
        if self.retrievals.get(&point).is_none_or(|known| known.end.is_some()) {
            let usage = Usage::default();
            self.retrievals
                .insert(point, Retrieval { vm_name, requested_ms: now, usage, end: None });
        }
        let ended = self.retrievals.iter().filter(|(_, retrieval)| retrieval.end.is_some());
        let mut ended: Vec<_> =
            ended.map(|(id, retrieval)| (retrieval.requested_ms, *id)).collect();
        ended.sort_unstable();
        for (_, id) in ended.iter().rev().skip(MAX_ENDED_RETRIEVALS) {
            self.retrievals.remove(id);
        }
        Ok(())
    }

    /// Whether queued points and requests wait for [`super::TargetChange::Served`].
    pub fn serves_each_disk(&self) -> bool {
        self.settings.has_disks()
    }

    pub(super) fn update(
        &mut self,
        identity: &str,
        update: CopyUpdate,
        sequence: &mut u64,
        now: u64,
    ) {
        let stays_queued = self.serves_each_disk();
        let Some(repository) = self.repositories.get_mut(identity) else { return };
        match update {
            CopyUpdate::Stored(copies) => {
                for (id, mut copy) in copies {
                    // A listing may end after the pull that it has overlapped.
                    if !copy.is_identified()
                        && repository.copies.get(&id).is_some_and(OffsiteCopy::is_identified)
                    {
                        continue;
                    }
                    copy.policies.retain(|name| self.policies.contains_key(name));
                    for (_, policy) in
                        self.policies.iter_mut().filter(|(name, _)| copy.policies.contains(*name))
                    {
                        if !stays_queued {
                            policy.queue.remove(&id);
                        }
                        (policy.last_copy_ms, policy.missed) = (now, 0);
                    }
                    let is_found =
                        |known: &OffsiteCopy| known.policies.is_empty() && !known.deleted;
                    if repository.copies.get(&id).is_some_and(is_found) {
                        copy.policies.clear();
                    }
                    *sequence += 1;
                    repository.store(id, OffsiteCopy { sequence: *sequence, ..copy });
                }
            }
            CopyUpdate::Locked(locks) => {
                for (id, until_ms) in locks {
                    repository.copies.edit(&id, |copy| copy.immutable_until_ms = until_ms);
                }
            }
            CopyUpdate::Damaged(points) => {
                repository.found_damage = true;
                *repository.damage_reports.get_or_insert(0) += 1;
                let known = points.into_iter().filter(|id| repository.copies.contains_key(id));
                repository.damaged.extend(known);
            }
            CopyUpdate::Intact(points) => {
                points.iter().for_each(|id| _ = repository.damaged.remove(id));
            }
            CopyUpdate::Findings(findings) => repository.set_findings(findings),
            CopyUpdate::Noted(notes) => {
                for (id, note) in notes {
                    if note == NotedVerdict::default() {
                        repository.notes.remove(&id);
                    } else if repository.copies.contains_key(&id) {
                        repository.notes.insert(id, note);
                    }
                }
            }
            CopyUpdate::Enrolled { label, is_local } => {
                (repository.label, repository.is_local) = (label, is_local);
            }
            CopyUpdate::Failing(failure) => repository.failure = failure,
            CopyUpdate::SettingsRevisions(revisions) => repository.settings_revisions = revisions,
            CopyUpdate::Listed => repository.is_outdated = false,
            CopyUpdate::Removed(points) => repository.forget(&points),
            CopyUpdate::Superseded(points) => {
                repository.forget(&points);
                repository.superseded.extend(points);
            }
        }
    }
}

impl Repository {
    fn forget(&mut self, points: &[PointId]) {
        for id in points {
            self.copies.remove(id);
            self.notes.remove(id);
            self.damaged.remove(id);
            self.superseded.remove(id);
        }
    }

    fn store(&mut self, id: PointId, mut copy: OffsiteCopy) {
        if let Some(known) = self.copies.get(&id) {
            copy.sequence = known.sequence;
            copy.has_change_warning |= known.has_change_warning;
            copy.commit_number = copy.commit_number.max(known.commit_number);
            copy.policies.extend(known.policies.iter().cloned());
        }
        let locks = [self.immutable_until_ms, copy.immutable_until_ms];
        self.immutable_until_ms = locks.into_iter().filter(|ms| *ms > 0).min().unwrap_or(0);
        self.damaged.remove(&id);
        self.superseded.remove(&id);
        let has_no_root = !copy.is_identified() && copy.manifest == ChunkId::HOLE;
        self.damaged.extend(has_no_root.then_some(id));
        self.copies.insert(id, copy);
    }
}
