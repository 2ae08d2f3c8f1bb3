//! Locks, holds and deletions.

use outrider_proto::ids::PointId;

use super::{V0_2, V0_4};
use crate::retention::RetentionChange;
use crate::retention::locks::PointLock;
use crate::{Change, Outcome, State};

/// Before 0.4, the log of a database does not share the fate of its base backup.
pub(super) fn apply(state: &mut State, change: RetentionChange, now: u64) -> Outcome {
    if !state.predates(V0_4) {
        return state.change_retention(change, now);
    }

    match change {
        RetentionChange::Lock { points, by, until_ms } => {
            state.lock_points(&points, &by, until_ms, now)
        }
        RetentionChange::Release { points } => {
            if let Some(refusal) = state.not_listed(&points) {
                return refusal.into();
            }
            state.release_holds(points, now);
            Outcome::Done
        }
        RetentionChange::Delete { points, by, why, mode } => {
            match state.deletable_points(points, mode, now) {
                Ok(going) => {
                    for (id, task) in going {
                        state.delete_point(id, Some(task), &by, &why, mode, now);
                    }
                    Outcome::Done
                }
                Err(refusal) => refusal.into(),
            }
        }
        change => state.change_retention(change, now),
    }
}

/// Before 0.2, the clock ends a lock. Returns those that it has ended and that stay in the state.
pub(super) fn hide_expired_locks(
    state: &mut State,
    change: &Change,
    now: u64,
) -> Vec<(PointId, PointLock)> {
    let mut locks = take_expired_locks(state, now);

    if let Change::Retention(change) = change
        && let RetentionChange::Removed { points } = &**change
    {
        locks.retain(|(id, _)| !points.contains(id));
    }
    locks
}

/// Each new lock removes the expired ones from the state.
pub(super) fn return_expired_locks(
    state: &mut State,
    before: &State,
    locks: Vec<(PointId, PointLock)>,
    now: u64,
) {
    if state.retention.locks_revision == before.retention.locks_revision {
        state.retention.locks.extend(locks);
    } else {
        take_expired_locks(state, now);
    }
}

fn take_expired_locks(state: &mut State, now: u64) -> Vec<(PointId, PointLock)> {
    if !state.predates(V0_2) {
        return Vec::new();
    }

    let locks = &mut state.retention.locks;
    let expired = locks.iter().filter(|(_, lock)| lock.until_ms <= now);
    let ids = Vec::from_iter(expired.map(|(id, _)| *id));
    ids.iter().filter_map(|id| locks.remove_with_key(id)).collect()
}
