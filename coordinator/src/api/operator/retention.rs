//! The retention policies of groups, and what the operations on recovery points share with them.

mod clock;
pub(super) mod effects;
mod last_clean;
mod lost_points;
mod preview;
mod unusual_change;
pub(super) mod verdicts;

use std::time::Duration;

use outrider_api as api;
use outrider_proto::ids::{GroupId, PointId, VmKey};
use outrider_settings::retention::{RetentionChanges, RetentionRule};
use outrider_state::retention::RetentionChange;
use outrider_state::retention::assignment::RetentionPolicy;
use outrider_state::{Change, State};
use serde_json::json;
use tonic::Status;
pub(super) use verdicts::RetentionContext;

use super::groups::facts::state_settings;
use super::names::NameError;
use super::refusals::named;
use super::{OperatorService, names};
use crate::api::facts::{Facts, decide};

/// Longest duration of a lock, which cannot be undone.
pub(super) const MAX_LOCK_MS: u64 = 10 * 366 * 24 * 3_600_000;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl OperatorService {
    pub fn list_retention(&self) -> api::GroupRetentionList {
        let groups = self
            .read(|state| state.groups.keys().filter_map(|id| group_view(state, *id)).collect());

        api::GroupRetentionList { groups }
    }

    pub async fn change_retention(
        &self,
        group: &str,
        changes: RetentionChanges,
    ) -> Result<api::RetentionChange, Status> {
        let group = self.visible_group(group)?;
        let state = self.read(State::clone);
        let rule = changes.applied_to(rule_of(&state, group));
        decide(|facts| self.state_rule_change(facts, &state, group, rule))?;

        let effect = self.set_rule(group, rule).await?;

        self.changed_durably(group, effect).await
    }

    pub async fn accept_retention(
        &self,
        group: &str,
        request: api::AcceptRetentionRequest,
    ) -> Result<api::RetentionChange, Status> {
        self.as_previewed(|state| self.preview_acceptance(state, group, &request.vm))?;

        let (group, vms) = self.read_copy(|state| unaccepted_vms(state, group, &request.vm))?;
        let keys: Vec<String> = vms.iter().map(ToString::to_string).collect();
        let what = format!("accept the retention policy of group {group} for {}", keys.join(" "));
        let change = RetentionChange::AcceptPolicy { group, vms: vms.clone() };

        let effect = self.keep_if_approved(&vms, change, &what, !vms.is_empty()).await?;
        let operator = &self.caller.name;
        tracing::info!(
            operator, group_id = %group, vms = vms.len(),
            "a retention policy was accepted"
        );

        self.changed_durably(group, effect).await
    }

    /// What [`Self::set_rule`] needs for this rule.
    pub(super) fn consent_to_rule(
        &self,
        state: &State,
        group: GroupId,
        rule: RetentionRule,
    ) -> Option<api::Consent> {
        self.second_operator().filter(|_| rule.keeps_less_than(rule_of(state, group)))
    }

    /// What a deletion needs.
    pub(super) fn second_operator(&self) -> Option<api::Consent> {
        self.leader.settings().retention.needs_approval().then_some(api::Consent::SecondOperator)
    }

    fn state_rule_change(
        &self,
        facts: &mut Facts,
        state: &State,
        id: GroupId,
        rule: RetentionRule,
    ) {
        let Some(group) = state.groups.get(&id) else { return };
        let policy = RetentionPolicy { group: Some(id), rule, zone: group.zone_name().to_owned() };
        let vms = state.with_logs(state.members(id));
        let expiry = effects::under_policy(state, &vms, &policy, self.now());

        let change = json!({
            "group_id": id.to_string(),
            "new_retention": rule.to_string(),
            "expiring_points": expiry.expire - expiry.already_due,
            "needs": self.consent_to_rule(state, id, rule),
        });
        facts.topic("retention change").add("change", &group.name, &change);
        state_settings(facts, state, id);
    }

    /// Gives a group this rule, without waiting for a state backup.
    pub(super) async fn set_rule(
        &self,
        group: GroupId,
        rule: RetentionRule,
    ) -> Result<api::RetentionEffect, Status> {
        let what = rule_identity(group, rule);
        let weakens = rule.keeps_less_than(self.read(|state| rule_of(state, group)));
        let vms = self.read_copy(|state| state.with_logs(state.members(group)));
        let change = RetentionChange::SetRule { group, rule };

        let effect = self.keep_if_approved(&vms, change, &what, weakens).await?;
        let operator = &self.caller.name;
        tracing::info!(operator, group_id = %group, ?rule, "the retention of a group changed");
        Ok(effect)
    }

    pub(super) fn now(&self) -> u64 {
        self.leader.member().clock().unix_millis()
    }

    pub(super) async fn keep(&self, change: RetentionChange) -> Result<(), Status> {
        self.propose(Change::Retention(Box::new(change))).await.map(drop)
    }

    /// The current state of these points.
    pub(super) fn shown(&self, points: &[PointId]) -> api::RetainedPoints {
        let seen = RetentionContext::new(self);
        let points = self
            .read(|state| points.iter().filter_map(|id| seen.one(state, id)).collect::<Vec<_>>());
        api::RetainedPoints { points, ..api::RetainedPoints::default() }
    }

    /// The same, once a state backup contains the change that was just made.
    pub(super) async fn shown_durably(
        &self,
        points: &[PointId],
        effect: api::RetentionEffect,
    ) -> api::RetainedPoints {
        api::RetainedPoints { effect: self.made_durable(effect).await, ..self.shown(points) }
    }

    /// Carries out a change of a group's retention, and reports what it does to the points of `vms`.
    /// If it `weakens`, a second operator may have to ask for the same `what`.
    async fn keep_if_approved(
        &self,
        vms: &[VmKey],
        change: RetentionChange,
        what: &str,
        weakens: bool,
    ) -> Result<api::RetentionEffect, Status> {
        let after = self.check(&change)?;
        let effect = effects::of_vms(&self.read(State::clone), &after, vms, self.now());

        if weakens {
            self.propose_approved(Change::Retention(Box::new(change)), what).await?;
        } else {
            self.keep(change).await?;
            self.settled(what).await?;
        }
        Ok(effect)
    }

    async fn changed_durably(
        &self,
        id: GroupId,
        effect: api::RetentionEffect,
    ) -> Result<api::RetentionChange, Status> {
        let effect = self.made_durable(effect).await;
        let group = self.read(|state| group_view(state, id));
        let group = group.ok_or_else(|| named(NameError::UnknownGroup(id.to_string())))?;

        Ok(api::RetentionChange { group, effect })
    }
}

/// Identifies the request for a rule that needs a second operator.
pub(super) fn rule_identity(group: GroupId, rule: RetentionRule) -> String {
    format!("keep rule of group {group}: {rule:?}")
}

/// Without a rule, a group keeps everything.
pub(super) fn rule_of(state: &State, group: GroupId) -> RetentionRule {
    state.retention.rules.get(&group).copied().unwrap_or_default()
}

/// The group, and those of its VMs whose earlier points its policy does not expire yet. An empty
/// `wanted_vm` stands for all.
pub(super) fn unaccepted_vms(
    state: &State,
    wanted_group: &str,
    wanted_vm: &str,
) -> Result<(GroupId, Vec<VmKey>), Status> {
    let group = names::group(state, wanted_group).map_err(named)?;
    let mut vms = state.members(group);
    if !wanted_vm.is_empty() {
        let vm = names::vm(state, wanted_vm).map_err(named)?;
        if !state.with_logs(vms).contains(&vm) {
            return Err(Status::failed_precondition(format!(
                "VM {wanted_vm:?} is not in protection group {wanted_group:?}; `outrider vm list` \
                 shows its group"
            )));
        }
        vms = vec![vm];
    }

    vms = state.with_logs(vms);
    let heirs = state.unaccepted_heirs();
    vms.retain(|vm| state.has_foreign_points(vm, group) || heirs.contains(vm));
    Ok((group, vms))
}

fn group_view(state: &State, id: GroupId) -> Option<api::GroupRetention> {
    Some(api::GroupRetention {
        group_id: id.to_string(),
        name: state.groups.get(&id)?.name.clone(),
        keep: rule_of(state, id),
    })
}
