//! What a form or a preview has shown of a group, and what saving it is compared with.

use outrider_api as api;
use outrider_proto::ids::{GroupId, VmKey};
use outrider_settings::group::GroupSettings;
use outrider_state::State;
use serde::Serialize;
use serde_json::json;

use super::transition::GroupTransition;
use super::view;
use crate::api::facts::Facts;
use crate::api::operator::names;
use crate::api::operator::targets::losses;

#[derive(Serialize)]
struct StoredSettings<'s> {
    #[serde(flatten)]
    group: api::GroupWithRetention,
    vms_with_own_policy: Vec<&'s str>,
}

#[derive(Serialize)]
struct SettingsChange<'s> {
    request: GroupSettings,
    /// Only those that expire because of the change.
    expiring_points: usize,
    needs: &'s [api::Consent],
}

/// The settings of a group, if it exists, without what changes as it runs.
pub(in crate::api::operator) fn state_settings(facts: &mut Facts, state: &State, id: GroupId) {
    let Some(stored) = state.groups.get(&id) else { return };

    let mut group = view::group(state, id, stored, &[]);
    group.group = api::Group {
        next_run_unix_ms: 0,
        skipped_runs: 0,
        paused_by: String::new(),
        paused_unix_ms: 0,
        own_policies: Vec::new(),
        ..group.group
    };
    let vms_with_own_policy = stored.own_policies.keys().map(|vm| name_of(state, vm)).collect();

    let topic = facts.topic(&format!("group {id}"));
    topic.add("settings", &stored.name, &StoredSettings { group, vms_with_own_policy });
    for vm in &stored.vms {
        topic.add(&vm.to_string(), name_of(state, vm), &());
    }
}

/// It is a topic of its own, so that it does not concern a form for another member.
pub(super) fn state_own_policy(facts: &mut Facts, state: &State, id: GroupId, vm: &VmKey) {
    let Some(policy) = state.groups.get(&id).and_then(|group| group.own_policies.get(vm)) else {
        return;
    };

    let policy = json!({ "policy": view::policy(policy) });
    facts.topic(&format!("policy of {vm}")).add("policy", name_of(state, vm), &policy);
}

/// The request, the settings that it changes, and all that follows from it.
pub(super) fn state_change(
    facts: &mut Facts,
    transition: &GroupTransition,
    settings: &GroupSettings,
    needs: &[api::Consent],
) {
    let GroupTransition { before, after, id, .. } = transition;
    state_settings(facts, before, *id);
    if !settings.only_for.is_empty()
        && let Ok(vm) = names::vm(before, &settings.only_for)
    {
        state_own_policy(facts, before, *id, &vm);
    }

    let request = GroupSettings {
        group: if before.groups.contains_key(id) { id.to_string() } else { String::new() },
        days: None,
        reduce_protection: false,
        long_lock: false,
        ..settings.clone()
    };
    let expiry = transition.expiry();
    let expiring_points = expiry.expire - expiry.already_due;

    let name = after.groups.get(id).map_or("", |group| &group.name);
    let change = SettingsChange { request, expiring_points, needs };
    facts.topic("group change").add("change", name, &change);
    state_effects(facts, transition, "group change");
}

/// A dry run need not say what becomes of the points, and their number only matters to a request
/// that deletes them.
pub(super) fn state_deletion(
    facts: &mut Facts,
    transition: &GroupTransition,
    disposal: api::PointDisposal,
    point_count: usize,
) {
    let GroupTransition { before, id, .. } = transition;
    let name = before.groups.get(id).map_or("", |group| &group.name);

    if disposal != api::PointDisposal::Unspecified {
        let choice = json!({ "points": disposal });
        facts.topic(&format!("disposal of group {id}")).add("choice", name, &choice);
    }
    if disposal != api::PointDisposal::Keep {
        let count = json!({ "deleted_points": point_count });
        facts.topic(&format!("points of group {id}")).add("count", name, &count);
    }
    state_effects(facts, transition, &format!("deletion of group {id}"));
}

fn state_effects(facts: &mut Facts, transition: &GroupTransition, topic: &str) {
    let GroupTransition { before, after, change, .. } = transition;

    let topic = facts.topic(topic);
    for api::GroupMove { vm, name, from, to } in transition.moves() {
        topic.add(&vm, &name, &json!({ "former_group": from, "new_group": to }));
    }
    losses::state_facts(facts, before, change, &losses::between(before, after));
}

fn name_of<'s>(state: &'s State, vm: &VmKey) -> &'s str {
    state.vms.get(vm).map_or("", |vm| &vm.name)
}
