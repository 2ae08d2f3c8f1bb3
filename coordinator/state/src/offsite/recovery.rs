//! What becomes of targets when the state is recovered, or merged with one that went on separately.

use std::collections::BTreeSet;

use super::{OffsiteState, Target};
use crate::State;
use crate::replay::OldRule;

impl State {
    /// A state that has missed changes may lack copies. They have to be found before a policy copies
    /// their points, and takes them for its own.
    pub(crate) fn doubt_copy_lists(&mut self) {
        let targets = self.offsite.targets.values_mut();
        targets.flat_map(|t| t.repositories.values_mut()).for_each(|r| r.is_outdated = true);
    }

    /// Adds the other state's targets, and keeps whatever either state keeps, because either may be the
    /// later one.
    pub(crate) fn merge_offsite(&mut self, mut other: OffsiteState) {
        if self.replays(OldRule::MergesIgnoreCopies) {
            return self.offsite.merge(other);
        }
        for (id, own) in &mut self.offsite.targets {
            other.targets.retain(|their_id, theirs| {
                let is_same = own.has_address(&theirs.settings, theirs.repositories.keys());
                if is_same {
                    own.detach_disputed_copies(theirs, id == their_id);
                }
                !is_same || id == their_id
            });
        }
        // Each state has numbered its own commits.
        for repository in other.targets.values_mut().flat_map(|t| t.repositories.values_mut()) {
            for id in Vec::from_iter(repository.copies.keys().copied()) {
                repository.copies.edit(&id, |copy| copy.commit_number = 0);
            }
        }
        for (id, theirs) in std::mem::take(&mut other.histories) {
            self.offsite.histories.entry(id).or_insert_with(|| theirs.clone()).merge(theirs);
        }
        self.offsite.merge(other);
        let policies = self.offsite.targets.values().flat_map(|target| target.policies.values());
        let queued: BTreeSet<_> = policies.flat_map(|p| p.queue.keys().copied()).collect();
        for id in queued {
            if !self.points.contains_key(&id) {
                self.unqueue_copies(&id, false);
            }
        }
        self.complete_target_histories();
        self.doubt_copy_lists();
    }
}

impl OffsiteState {
    /// Of two retention policies, the longer one stays.
    fn merge(&mut self, other: Self) {
        self.sequence = self.sequence.max(other.sequence);
        self.suspects.extend(other.suspects);
        for (id, theirs) in other.targets {
            if let Some(own) = self.targets.get_mut(&id) {
                for (name, policy) in &mut own.policies {
                    let keep = theirs.policies.get(name).map(|policy| policy.settings.keep);
                    let longer = keep.filter(|keep| policy.settings.keep.keeps_less_than(*keep));
                    policy.settings.keep = longer.unwrap_or(policy.settings.keep);
                }
            } else if self.find(&theirs.settings.name).is_none() {
                self.targets.insert(id, theirs);
            }
        }
    }
}

impl Target {
    /// Detaches the copies that the other state keeps by another policy, or without any.
    fn detach_disputed_copies(&mut self, theirs: &Self, shares_policies: bool) {
        for (identity, repository) in &mut self.repositories {
            for (id, their_copy) in theirs.repositories.get(identity).iter().flat_map(|r| &r.copies)
            {
                let Some(copy) = repository.copies.get(id) else { continue };
                let policies = &their_copy.policies;
                if !shares_policies || policies.is_empty() || !policies.is_subset(&copy.policies) {
                    repository.copies.edit(id, |copy| copy.policies.clear());
                }
            }
        }
    }
}
