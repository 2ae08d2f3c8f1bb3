//! Creates, changes, pauses and deletes protection groups, and previews that.

pub(super) mod changes;
pub(super) mod facts;
mod schedules;
mod transition;
pub(super) mod view;

use outrider_api as api;
use outrider_proto::error_code::{self, BAD_REQUEST};
use outrider_proto::ids::{GroupId, PointId};
use outrider_proto::rpc::ErrorDetail;
use outrider_proto::status::{detail, detailed, status};
use outrider_settings::group::GroupSettings;
use outrider_settings::ranges::check_lock;
use outrider_state::access::keys::GroupKeys;
use outrider_state::groups::change::GroupChange;
use outrider_state::retention::assignment::RetentionPolicy;
use outrider_state::{Change, Outcome, State};
use tonic::Status;
use transition::GroupTransition;

use super::retention::{effects, rule_of};
use super::targets::losses;
use super::{OperatorService, group_named, no_keys};
use crate::api::facts::decide;

/// The state is locked while it applies a change, so the points of a large group take several.
const POINTS_PER_CHANGE: usize = 2_000;
/// Days of runs that are listed unless a request says otherwise.
const DEFAULT_DAYS: u32 = 30;
const MAX_SHOWN_RUNS: usize = 200;
const MAX_PREVIEWED_RUNS: usize = 1_000;

impl OperatorService {
    /// The groups that the caller may see.
    pub fn list_groups(&self) -> Vec<api::GroupWithRetention> {
        self.read_copy(view::groups)
    }

    pub fn show_group(&self, group: &str) -> Result<api::GroupDetails, Status> {
        let id = self.visible_group(group)?;
        let state = &self.read(State::clone);
        let stored = changes::stored(state, id)?;
        let members = state.members(id);
        let rule = rule_of(state, id);
        let policy = RetentionPolicy { group: Some(id), rule, zone: stored.zone_name().to_owned() };
        let now_ms = self.now();

        decide(|facts| {
            facts::state_settings(facts, state, id);
            for vm in stored.own_policies.keys() {
                facts::state_own_policy(facts, state, id, vm);
            }
        })?;

        Ok(api::GroupDetails {
            group: view::group(state, id, stored, &members),
            members: view::members(state, &members),
            listed: view::members(state, &stored.vms),
            runs: view::runs(stored, now_ms, DEFAULT_DAYS, MAX_SHOWN_RUNS),
            retention: effects::under_policy(state, &members, &policy, now_ms),
        })
    }

    pub fn preview_group(&self, mut settings: GroupSettings) -> Result<api::GroupPreview, Status> {
        let group = std::mem::take(&mut settings.group);
        let id = (!group.is_empty()).then(|| self.visible_group(&group)).transpose()?;
        if id.is_none() && settings.name.as_ref().is_none_or(|name| name.trim().is_empty()) {
            // A group that has no name yet has members and runs all the same.
            settings.name = Some(GroupId::random().to_string());
        }
        let days = settings.days.unwrap_or(DEFAULT_DAYS);
        let transition = self.try_settings(id, settings.clone())?;
        let needs = self.needed_consents(&transition, &settings);
        decide(|facts| facts::state_change(facts, &transition, &settings, &needs))?;

        let GroupTransition { before, after, id, now_ms, .. } = &transition;
        let stored = changes::stored(after, *id)?;
        let members = after.members(*id);
        let group = view::group(after, *id, stored, &members);
        let effect = transition.effect();

        let mut runs = view::runs(stored, *now_ms, days, MAX_PREVIEWED_RUNS + 1);
        let has_more_runs = runs.len() > MAX_PREVIEWED_RUNS;
        runs.truncate(MAX_PREVIEWED_RUNS);

        Ok(api::GroupPreview {
            members: view::members(before, &members),
            total: members.len(),
            moved: view::previewed_moves(&effect.moves, &stored.name),
            copy_loss: Some(losses::between(before, after)),
            runs,
            has_more_runs,
            zone: group.group.zone.clone(),
            retention: transition.expiry(),
            group,
            effect,
            overlaps: transition.overlaps(),
            needs,
        })
    }

    pub async fn create_group(&self, settings: GroupSettings) -> Result<api::SavedGroup, Status> {
        Box::pin(self.save_settings(None, settings)).await
    }

    pub async fn edit_group(
        &self,
        group: &str,
        settings: GroupSettings,
    ) -> Result<api::SavedGroup, Status> {
        Box::pin(self.save_settings(Some(self.visible_group(group)?), settings)).await
    }

    pub async fn pause_group(
        &self,
        group: &str,
        request: api::PauseRequest,
    ) -> Result<api::SavedGroup, Status> {
        let id = self.visible_group(group)?;
        let state = self.read(State::clone);
        let change = changes::pause(&state, id, request.paused, &self.caller.name, self.now())?;

        Box::pin(self.save(GroupTransition::new(state, change, self.now())?)).await
    }

    /// Deletes all recovery points of its VMs if that is asked for, or nothing if one has to stay.
    pub async fn delete_group(
        &self,
        group: &str,
        request: api::DeleteGroupRequest,
    ) -> Result<api::DeletedGroup, Status> {
        let id = self.visible_group(group)?;
        let state = self.read(State::clone);
        let name = &changes::stored(&state, id)?.name;

        // A WAL archive goes with its base backups, and cannot be deleted before them.
        let mut vms = state.with_logs(state.members(id));
        vms.retain(|vm| vm.base_backups().is_none_or(|database| state.latest(&database).is_none()));
        let histories = vms.iter().map(|vm| state.points.of(vm).map(|point| point.id).collect());
        let batches = batches(histories);
        let point_count = batches.iter().map(Vec::len).sum();

        let change = Change::Group(Box::new(GroupChange::Delete { id }));
        let transition = GroupTransition::new(state.clone(), change, self.now())?;
        decide(|facts| facts::state_deletion(facts, &transition, request.points, point_count))?;

        let mut needs = Vec::new();
        match request.points {
            _ if point_count == 0 => {}
            api::PointDisposal::Keep => {}
            api::PointDisposal::Unspecified if request.dry_run => {}
            api::PointDisposal::Delete => {
                self.leader.wait_for_locks().await;
                let why = format!("deleted with protection group {name:?}");
                if request.dry_run {
                    self.check_point_deletion(&batches, &why, true).await?;
                    needs.extend(self.second_operator());
                } else {
                    self.delete_listed_points(&batches, &why, true).await?;
                }
            }
            api::PointDisposal::Unspecified => {
                return Err(Status::failed_precondition(format!(
                    "there are recovery points ({point_count}) of the VMs of protection group \
                     {name:?}; send `points`: `keep` or `delete`"
                )));
            }
        }

        let api::SavedGroup { group, copy_loss, effect, .. } = if request.dry_run {
            transition.answer()?
        } else {
            // The answer does not count the points that were just deleted.
            let state = self.read(State::clone);
            Box::pin(self.save(GroupTransition::new(state, transition.change, self.now())?)).await?
        };

        let deletes_points = request.points == api::PointDisposal::Delete;
        let points_deleted = if deletes_points { point_count } else { 0 };
        let points_kept = point_count - points_deleted;
        Ok(api::DeletedGroup { points_deleted, points_kept, copy_loss, group, effect, needs })
    }

    /// The command that gives a group these settings, apart from its retention policy. Without an
    /// id, the group is new.
    pub(super) fn plan_settings(
        &self,
        state: &State,
        id: Option<GroupId>,
        settings: GroupSettings,
    ) -> Result<Change, Status> {
        let keys = settings.own_keys.map(|own| self.keys_of_group(own)).transpose()?;

        match id {
            Some(id) => changes::edit(state, id, settings, keys, self.now()),
            None => changes::create(state, settings, keys, self.now()),
        }
    }

    /// Makes a change of a group, without waiting for a state backup.
    pub(super) async fn propose_group_change(&self, change: Change) -> Result<(), Status> {
        if let Outcome::Group(id) = self.propose(change).await? {
            let operator = &self.caller.name;
            tracing::info!(operator, group = %id, "a protection group was changed");
        }
        Ok(())
    }

    /// The group of this name or id, if the caller may see it.
    pub(super) fn visible_group(&self, group: &str) -> Result<GroupId, Status> {
        self.read_copy(|state| group_named(state, group))
    }

    fn keys_of_group(&self, own: bool) -> Result<GroupKeys, Status> {
        if !own {
            return Ok(GroupKeys::Shared);
        }
        let keys = self.leader.keys().ok_or_else(no_keys)?;
        let (id, domain) =
            self.read(|state| keys.new_domain(state.keys.as_ref())).map_err(|_| no_keys())?;
        Ok(GroupKeys::Own(id, Box::new(domain)))
    }

    fn try_settings(
        &self,
        id: Option<GroupId>,
        settings: GroupSettings,
    ) -> Result<GroupTransition, Status> {
        let is_for_one_vm = !settings.only_for.is_empty();
        if is_for_one_vm && id.is_none() {
            return Err(status(&BAD_REQUEST, "`only_for` is for a member of an existing group"));
        }
        if is_for_one_vm && !settings.policy.prove.is_empty() {
            let message = "test restores are set for the whole group; omit `only_for`";
            return Err(status(&BAD_REQUEST, message));
        }
        if is_for_one_vm && settings.scan_rules.is_some() {
            return Err(status(&BAD_REQUEST, "scans are set for the whole group; omit `only_for`"));
        }

        let state = self.read(State::clone);
        let keep = settings.keep;
        let change = self.plan_settings(&state, id, settings)?;
        Ok(GroupTransition::new(state, change, self.now())?.keeping(keep))
    }

    fn needed_consents(
        &self,
        transition: &GroupTransition,
        settings: &GroupSettings,
    ) -> Vec<api::Consent> {
        let GroupTransition { before, after, id, new_rule, .. } = transition;
        let mut needs = Vec::new();

        if losses::check_moves(before, after, &settings.remove_vms).is_err() {
            needs.push(api::Consent::ReduceProtection);
        }
        if check_lock_period(transition, false).is_err() {
            needs.push(api::Consent::LongLock);
        }
        needs.extend(new_rule.and_then(|rule| self.consent_to_rule(before, *id, rule)));
        needs
    }

    async fn save_settings(
        &self,
        id: Option<GroupId>,
        settings: GroupSettings,
    ) -> Result<api::SavedGroup, Status> {
        if !settings.group.is_empty() || settings.days.is_some() {
            return Err(status(&BAD_REQUEST, "`group` and `days` are for previews"));
        }
        let transition = self.try_settings(id, settings.clone())?;
        decide(|facts| {
            let needs = self.needed_consents(&transition, &settings);
            facts::state_change(facts, &transition, &settings, &needs);
        })?;

        check_lock_period(&transition, settings.long_lock)?;
        if !settings.reduce_protection {
            losses::check_moves(&transition.before, &transition.after, &settings.remove_vms)?;
        }

        Box::pin(self.save(transition)).await
    }

    /// Makes the change, sets the retention policy, and waits for a state backup if either of them
    /// concerns retention.
    async fn save(&self, transition: GroupTransition) -> Result<api::SavedGroup, Status> {
        let GroupTransition { before, after, id, change, new_rule, .. } = &transition;
        let mut saved = transition.answer()?;
        self.propose_group_change(change.clone()).await?;

        if let Some(rule) = *new_rule {
            let name = &saved.group.group.name;
            saved.effect.retention = self.set_rule(*id, rule).await.map_err(|failure| {
                let step = format!("the group {name:?} is saved, but not its retention policy");
                during(&step, &failure)
            })?;
        }
        saved.expiring = saved.effect.retention.expiring.unwrap_or(0);

        if new_rule.is_some() || effects::concerns_retention(before, after, *id) {
            let reason = self.leader.await_durability().await;
            saved.effect.retention.not_durable = effects::durability_warning(&reason);
            saved.not_durable = (!reason.is_empty()).then_some(reason);
        }
        Ok(saved)
    }
}

fn check_lock_period(transition: &GroupTransition, is_accepted: bool) -> Result<(), Status> {
    let GroupTransition { before, after, id, .. } = transition;
    let [old_lock_ms, lock_ms] =
        [before, after].map(|state| state.groups.get(id).map_or(0, |group| group.lock_for_ms));

    Ok(check_lock(lock_ms, is_accepted || lock_ms <= old_lock_ms)?)
}

/// Joins whole histories of VMs, up to [`POINTS_PER_CHANGE`] unless one history is longer.
fn batches(histories: impl Iterator<Item = Vec<PointId>>) -> Vec<Vec<PointId>> {
    let mut batches: Vec<Vec<PointId>> = Vec::new();
    for history in histories.filter(|history| !history.is_empty()) {
        match batches.last_mut() {
            Some(batch) if batch.len() + history.len() <= POINTS_PER_CHANGE => {
                batch.extend(history);
            }
            _ => batches.push(history),
        }
    }

    batches
}

/// Puts what was being done before the message of a failure.
fn during(step: &str, failure: &Status) -> Status {
    let message = format!("{step}: {}", failure.message());
    let coded = detail(failure).and_then(|detail| Some((error_code::find(&detail.code)?, detail)));

    match coded {
        Some((code, detail)) => detailed(code, ErrorDetail { message, ..detail }),
        None => Status::new(failure.code(), message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_has_whole_histories_and_all_batches_have_each_point() {
        let histories = [1_500, 0, 500, 1, 2_500, 3]
            .map(|count| Vec::from_iter(std::iter::repeat_with(PointId::random).take(count)));

        let batches = batches(histories.clone().into_iter());

        assert_eq!(Vec::from_iter(batches.iter().map(Vec::len)), [2_000, 1, 2_500, 3]);
        assert_eq!(batches.concat(), histories.concat());
    }
}
