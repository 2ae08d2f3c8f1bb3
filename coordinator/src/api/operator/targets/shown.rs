//! The facts that bind a change of a target or a copy policy to its form and its preview.

use outrider_api as api;
use outrider_proto::ids::TargetId;
use outrider_settings::retention::RetentionRule;
use outrider_settings::target::{CopySelection, TargetChanges};
use outrider_state::State;
use outrider_state::offsite::{CopyPolicySettings, Target, TargetSettings};
use serde::Serialize;

use super::settings::given;
use crate::api::facts::{Facts, fingerprint};
use crate::spellings::limits_in_words;

#[derive(Serialize)]
struct TargetFacts<'s> {
    address: &'s str,
    credentials: String,
    ca_certificate: String,
    proxy: &'s str,
    storage_node: &'s str,
    immutable_for_ms: u64,
    min_billed_age_ms: u64,
    bandwidth: Vec<String>,
    zone: &'s str,
    verify_every_ms: u64,
    verify_percent: u32,
    pull_from: &'s [String],
    pull_identity: &'s str,
    disks: Vec<&'s str>,
}

#[derive(Serialize)]
struct PolicyFacts<'s> {
    target: &'s str,
    group: &'s str,
    schedule: &'s [String],
    select: CopySelection,
    keep: RetentionRule,
    alarm_after_ms: u64,
    hold_for_ms: u64,
}

#[derive(Serialize)]
struct CopyFacts<'p> {
    in_fabric: bool,
    is_damaged: bool,
    suspicion: &'p str,
    hold: &'p str,
}

impl<'s> TargetFacts<'s> {
    fn of(settings: &'s TargetSettings) -> Self {
        let sealed = settings.credentials.as_ref();

        Self {
            address: &settings.url,
            credentials: sealed.map(|sealed| fingerprint(&sealed.0)).unwrap_or_default(),
            ca_certificate: fingerprint(&settings.ca_pem),
            proxy: &settings.proxy,
            storage_node: &settings.node,
            immutable_for_ms: settings.immutable_for_ms,
            min_billed_age_ms: settings.min_billed_age_ms,
            bandwidth: limits_in_words(&settings.bandwidth),
            zone: &settings.zone,
            verify_every_ms: settings.verify_every_ms,
            verify_percent: settings.verify_percent,
            pull_from: &settings.pull_from,
            pull_identity: &settings.pull_identity,
            disks: Vec::new(),
        }
    }
}

impl<'s> PolicyFacts<'s> {
    fn of(state: &'s State, target: &'s Target, settings: &'s CopyPolicySettings) -> Self {
        let group = settings.group.and_then(|id| state.groups.get(&id));

        Self {
            target: &target.settings.name,
            group: group.map_or("", |group| &group.name),
            schedule: &settings.schedule,
            select: settings.select,
            keep: settings.keep,
            alarm_after_ms: settings.alarm_after_ms,
            hold_for_ms: settings.hold_for_ms,
        }
    }
}

/// The settings of a target, as its form shows them.
pub(super) fn stored_target(facts: &mut Facts, id: TargetId, target: &Target) {
    let name = &target.settings.name;
    let labels = target.repositories.keys().map(|identity| target.disk_label(identity));
    let disks = labels.filter(|label| !label.is_empty()).collect();

    let stored = TargetFacts { disks, ..TargetFacts::of(&target.settings) };
    facts.topic(&format!("target {name}")).add(&id.to_string(), name, &stored);
}

/// The settings that a target gets.
pub(super) fn planned_target(facts: &mut Facts, new: &TargetSettings, changes: &TargetChanges) {
    // The same credentials are sealed differently each time.
    let credentials = if changes.credentials.is_some() { "new" } else { "" };
    let planned = TargetFacts { credentials: credentials.to_owned(), ..TargetFacts::of(new) };
    let disks = serde_json::json!({
        "add_disk": given(changes.add_disk.as_ref()),
        "disk_label": given(changes.disk_label.as_ref()),
        "forget_disk": given(changes.forget_disk.as_ref()),
    });

    let topic = facts.topic(&format!("change of target {}", new.name));
    topic.add("settings", &new.name, &planned).add("disks", &new.name, &disks);
}

/// The settings of a policy, as its form shows them. The topic is empty if there is no such policy.
pub(super) fn stored_policy(facts: &mut Facts, state: &State, target: &Target, name: &str) {
    let topic = facts.topic(&format!("copy policy {name}"));

    if let Some(policy) = target.policies.get(name) {
        topic.add(name, name, &PolicyFacts::of(state, target, &policy.settings));
    }
}

/// The settings that a policy has in `state`, and how many copies they expire.
pub(super) fn planned_policy(
    facts: &mut Facts,
    state: &State,
    target: &Target,
    name: &str,
    newly_expiring: usize,
) {
    let planned = PolicyFacts::of(state, target, &target.policies[name].settings);
    let effect = serde_json::json!({ "expiring_copies": newly_expiring });

    let topic = facts.topic(&format!("change of copy policy {name}"));
    topic.add("settings", name, &planned).add("effect", name, &effect);
}

pub(super) fn policy_removal(facts: &mut Facts, state: &State, target: &Target, name: &str) {
    let removed = PolicyFacts::of(state, target, &target.policies[name].settings);

    facts.topic(&format!("removal of copy policy {name}")).add(name, name, &removed);
}

/// The copies on which an operation acts.
pub(super) fn copies(facts: &mut Facts, topic: &str, points: &[api::OffsitePoint]) {
    let topic = facts.topic(topic);

    for point in points {
        let taken = outrider_state::retention::moment(point.taken_unix_ms);
        let name = format!("{} {taken} {}", point.vm_name, point.disk_label);
        let copy = CopyFacts {
            in_fabric: point.in_fabric,
            is_damaged: point.state == "damaged",
            suspicion: &point.suspicion,
            hold: &point.hold,
        };
        topic.add(&format!("{} {}", point.point_id, point.repository), name.trim(), &copy);
    }
}
