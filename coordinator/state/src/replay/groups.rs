//! The two commands with which the releases up to 0.6 create and edit simple groups.

use outrider_proto::ids::GroupId;

use crate::groups::{BackupPolicy, Group, NewGroup};
use crate::{Outcome, Refusal, State};

pub(crate) fn create_group(state: &mut State, new: NewGroup) -> Outcome {
    let next_run_ms = first_run_ms(&new.policy, new.created_ms);
    let group = Group {
        vms: new.vms,
        patterns: new.patterns,
        next_run_ms,
        ..Group::new(new.name, new.policy, new.created_ms)
    };

    state.regrouping(|state| state.add_group(new.id, group, false))
}

/// Replaces the policy. A changed interval replaces the schedule and starts now.
pub(crate) fn edit_group(
    state: &mut State,
    id: GroupId,
    policy: BackupPolicy,
    now: u64,
) -> Outcome {
    let Some(group) = state.groups.get_mut(&id) else { return Refusal::UnknownGroup(id).into() };

    if policy.every_ms != group.policy.every_ms {
        group.schedule = None;
        group.next_run_ms = first_run_ms(&policy, now);
    }
    group.policy = policy;

    state.prune_dropouts();
    Outcome::Group(id)
}

fn first_run_ms(policy: &BackupPolicy, now: u64) -> Option<u64> {
    (policy.every_ms > 0).then(|| now.saturating_add(policy.every_ms))
}
