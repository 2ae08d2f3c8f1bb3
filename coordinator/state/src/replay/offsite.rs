//! Targets and their copies, before 0.6.

use outrider_proto::ids::{PointId, TargetId};

use super::{V0_3, V0_4, V0_5};
use crate::offsite::{CopyUpdate, OffsiteChange, OffsiteCopy, TargetChange};
use crate::{Outcome, State};

pub(super) fn apply(
    state: &mut State,
    before: &State,
    mut change: OffsiteChange,
    now: u64,
) -> Outcome {
    let id = change.target;
    let original = change.change.clone();

    // A hold does not bring back a copy that was given up.
    if let TargetChange::Queue { points, .. } = &mut change.change
        && let Some(history) = state.offsite.histories.get(&id).filter(|_| state.predates(V0_4))
    {
        points.retain(|point| !history.given_up.contains(point));
    }

    let outcome = if state.predates(V0_4) && is_report(&original) {
        apply_as_to_a_bucket(state, change, now)
    } else {
        state.change_offsite(change, now)
    };

    match original {
        // The history of a target stays at its first address.
        TargetChange::Set { .. } if before.offsite.targets.contains_key(&id) => {
            state.offsite.histories.clone_from(&before.offsite.histories);
        }
        TargetChange::Update { repository, update: CopyUpdate::Stored(copies) }
            if state.predates(V0_3) =>
        {
            keep_copies_as_reported(state, before, id, &repository, copies);
        }
        _ => {}
    }

    drop_later_facts(state);
    outcome
}

fn is_report(change: &TargetChange) -> bool {
    matches!(
        change,
        TargetChange::Update { .. }
            | TargetChange::Maintained { .. }
            | TargetChange::Verified { .. }
    )
}

/// The first of several disks meets a request, and takes a point out of the queue.
fn apply_as_to_a_bucket(state: &mut State, change: OffsiteChange, now: u64) -> Outcome {
    let id = change.target;
    let target = state.offsite.targets.get_mut(&id);
    let url = target.map(|target| std::mem::take(&mut target.settings.url));

    let outcome = state.change_offsite(change, now);

    if let Some((target, url)) = state.offsite.targets.get_mut(&id).zip(url) {
        target.settings.url = url;
    }
    outcome
}

/// A copy lacks the number of its commit, and a policy takes over one that was found.
fn keep_copies_as_reported(
    state: &mut State,
    before: &State,
    id: TargetId,
    identity: &str,
    copies: Vec<(PointId, OffsiteCopy)>,
) {
    let Some(target) = state.offsite.targets.get_mut(&id) else { return };
    let Some(repository) = target.repositories.get_mut(identity) else { return };
    let known_copies = &before.offsite.targets[&id].repositories[identity].copies;

    for (point, reported) in copies {
        let known = known_copies.get(&point);
        let is_ignored = !reported.is_identified() && known.is_some_and(OffsiteCopy::is_identified);
        if is_ignored {
            continue;
        }

        let known_number = known.map_or(0, |own| own.commit_number);
        repository.copies.edit(&point, |copy| {
            copy.commit_number = reported.commit_number.max(known_number);
            let policies = reported.policies.into_iter();
            copy.policies.extend(policies.filter(|name| target.policies.contains_key(name)));
        });
    }
}

pub(super) fn drop_later_facts(state: &mut State) {
    let doubts_lists = !state.predates(V0_3);
    let remembers_damage = !state.predates(V0_4);
    let counts_damage = !state.predates(V0_5);

    for target in state.offsite.targets.values_mut() {
        for repository in target.repositories.values_mut() {
            repository.is_outdated &= doubts_lists;
            repository.found_damage &= remembers_damage;
            repository.damage_reports.take_if(|_| !counts_damage);
        }
    }
}
