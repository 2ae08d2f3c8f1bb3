//! Decides which copies a target no longer keeps.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::{PointId, VmKey};

use super::{CopyPolicy, OffsiteCopy, Repository, Target};
use crate::State;
use crate::points::order;
use crate::retention::policy::{RetentionCandidate, kept_copies, rule_for};

/// A target keeps the WAL files from this long before its oldest base backup, in case a clock was set.
const WAL_MARGIN_MS: u64 = 24 * 3_600_000;

impl State {
    /// The copies in a repository that an operator has deleted, or that all of their policies
    /// expire. Only policies for which `applies` holds expire anything.
    pub fn expired_copies(
        &self,
        target: &Target,
        repository: &Repository,
        applies: impl Fn(&CopyPolicy) -> bool,
    ) -> BTreeSet<PointId> {
        let mut histories: BTreeMap<(&String, &VmKey), Vec<(PointId, &OffsiteCopy)>> =
            BTreeMap::new();
        for (id, copy) in repository.copies.iter().filter(|(_, copy)| !copy.deleted) {
            for policy in &copy.policies {
                histories.entry((policy, &copy.vm)).or_default().push((*id, copy));
            }
        }
        let zone = target.settings.time_zone();
        let mut kept = BTreeSet::from_iter(self.last_clean_copies(repository).into_keys());
        for ((name, vm), mut history) in histories {
            if let Some(stream) = vm.base_backups() {
                let superseded = self.superseded_copies(repository, vm);
                history.retain(|(id, _)| !superseded.contains(id));
                let bases = repository.copies.of(&stream);
                let since_ms = bases
                    .map(|(_, copy)| copy.taken_ms.saturating_sub(WAL_MARGIN_MS))
                    .min()
                    .unwrap_or(0);
                let is_needed =
                    |id| self.points.get(id).is_some_and(|point| self.is_needed_wal(point));
                kept.extend(
                    history
                        .iter()
                        .filter(|(id, copy)| copy.taken_ms >= since_ms || is_needed(id))
                        .map(|(id, _)| *id),
                );
            }
            if self.unassessed_point(vm).is_some() {
                kept.extend(history.iter().map(|(id, _)| *id));
            }
            let rule = target
                .policies
                .get(name)
                .filter(|p| applies(p))
                .map(|p| rule_for(vm, p.settings.keep));
            // No order is certain: a clock may be wrong, a copy may be late, or both.
            history.sort_by_key(|(_, copy)| copy.sequence);
            let (by_commit, mut by_date) = (self.in_commit_order(&history), history.clone());
            by_date.sort_by_key(|(_, copy)| copy.taken_ms);
            let mut by_right_date = by_date.clone();
            by_right_date.retain(|(id, _)| !self.is_misdated(id));
            // A later suspicion keeps trusted copies as well, and expires none.
            let mut trusted = by_date.clone();
            trusted.retain(|(id, _)| !self.copy_verdict(target, repository, id).is_suspect());
            for history in [history, by_date, by_right_date, by_commit, trusted] {
                let candidate = |&(id, copy): &(PointId, &OffsiteCopy)| RetentionCandidate {
                    id,
                    taken_ms: copy.taken_ms,
                    misdated: self.is_copy_misdated(&id, copy.taken_ms),
                    good: self.points.get(&id).map_or(copy.good, |point| self.is_good(point)),
                    partial: self
                        .points
                        .get(&id)
                        .map_or(copy.partial, |point| self.is_partial(point)),
                    full: copy.full,
                    protected: None,
                };
                let mut candidates: Vec<_> = history.iter().map(candidate).collect();
                kept.extend(kept_copies(&candidates, rule, &zone));

                // Damage keeps further copies, and expires none: a listing may only have been short.
                if !repository.damaged.is_empty() {
                    for candidate in &mut candidates {
                        candidate.good &= !repository.damaged.contains(&candidate.id);
                    }
                    kept.extend(kept_copies(&candidates, rule, &zone));
                }
            }
        }
        let noted = repository.notes.iter().filter(|_| target.settings.pulls());
        kept.extend(noted.filter(|(_, note)| !note.verdict.hold.is_empty()).map(|(id, _)| *id));
        kept.extend(self.retention.inherited.iter().copied());
        let has_expired = |id: &PointId, copy: &OffsiteCopy| {
            !copy.policies.is_empty() && !kept.contains(id) && self.copy_hold(id).is_none()
        };
        let is_in_use = |id: &PointId| {
            target.is_queued(id) || target.retrievals.get(id).is_some_and(|r| r.end.is_none())
        };
        let copies = repository.copies.iter().filter(|(id, _)| !is_in_use(id));
        let expired = copies.filter(|(id, copy)| copy.deleted || has_expired(id, copy));
        let expired = BTreeSet::from_iter(expired.map(|(id, _)| *id));
        &expired - &self.window_openers_in(repository, &expired)
    }

    /// What all policies expire among the copies of these VMs. Only their own histories decide that,
    /// and for a database those of its base backups and its WAL.
    pub fn expired_copies_of(
        &self,
        target: &Target,
        repository: &Repository,
        vms: &BTreeSet<&VmKey>,
    ) -> BTreeSet<PointId> {
        let mut deciding_vms = BTreeSet::new();
        for vm in vms {
            deciding_vms.insert((*vm).clone());
            if !vm.profile().has_disks {
                deciding_vms.insert(vm.base_backups().unwrap_or_else(|| vm.wal_archive()));
            }
        }

        let part =
            Repository { copies: repository.copies.only(&deciding_vms), ..repository.clone() };

        let mut expired = self.expired_copies(target, &part, |_| true);
        expired.retain(|id| vms.contains(&part.copies[id].vm));
        expired
    }

    /// Sorts the copies that have a commit number or a listed point. The others keep their places.
    fn in_commit_order<'c>(
        &self,
        copies: &[(PointId, &'c OffsiteCopy)],
    ) -> Vec<(PointId, &'c OffsiteCopy)> {
        let by_id: BTreeMap<PointId, &OffsiteCopy> = copies.iter().copied().collect();
        let listed = order::sorted(copies.iter().filter_map(|(id, _)| self.points.get(id)));
        let mut sorted = copies.to_vec();
        let mut numbered: Vec<_> = copies.iter().filter(|(_, c)| c.commit_number > 0).collect();
        numbered.sort_by_key(|(_, copy)| copy.commit_number);
        for (place, copy) in sorted.iter_mut().filter(|(_, c)| c.commit_number > 0).zip(numbered) {
            *place = *copy;
        }
        let places = sorted.iter_mut().filter(|(id, _)| self.points.contains_key(id));
        for (place, point) in places.zip(listed) {
            *place = (point.id, by_id[&point.id]);
        }
        sorted
    }
}
