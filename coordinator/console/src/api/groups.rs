//! Protection groups: list, preview, create, change, pause and delete.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use outrider_api::groups::{
    DeleteGroupRequest, DeletedGroup, ExpiryCount, GroupAnswer, GroupDetails, GroupList,
    GroupMember, GroupMove, GroupPreview, GroupRisk, GroupWithRetention, PauseRequest, PlannedRun,
    PointDisposal, PreviewedMove, SavedGroup,
};
use outrider_api::text;
use outrider_control::protection::Condition;
use outrider_control::schedule::timing;
use outrider_control::wire;
use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::time::DAY_MS;
use outrider_proto::{model, rpc};
use outrider_settings::group::{GroupSettings, policy_of_member};
use outrider_settings::retention::RetentionRule;
use outrider_state::State;
use outrider_state::retention::assignment::RetentionPolicy;
use outrider_state::retention::policy::RetentionVerdict;

use super::retention;
use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

/// Of runs that are listed.
const DEFAULT_DAYS: u32 = 30;
const MAX_DAYS: u32 = 366;
/// Members and runs in an answer. The total number of members is always given.
const MAX_LISTED: usize = 200;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::group_calls!(Route)
}

async fn list(call: Call) -> ApiResult<GroupList> {
    let groups = call.operator().list_groups(rpc::ListGroupsRequest {}).await?.groups;
    let visible = call.visible();

    let mut at_risk = BTreeMap::new();
    for protection in visible.vms().filter_map(|(_, _, protection)| protection) {
        // A group that runs only on request is meant to have no schedule.
        let condition = protection.condition;
        if let Some(group) = protection.group
            && condition.is_at_risk()
            && condition != Condition::OnDemand
        {
            *at_risk.entry(group).or_default() += 1;
        }
    }

    Ok(GroupList {
        groups: call
            .console
            .read(|state| groups.iter().map(|group| with_retention(state, group)).collect()),
        last_runs: super::runs::latest_of_groups(&visible.state),
        at_risk: at_risk
            .into_iter()
            .map(|(id, count)| GroupRisk { group_id: id.to_string(), unprotected_members: count })
            .collect(),
    })
}

async fn show(call: Call) -> ApiResult<GroupDetails> {
    let (id, group) = call.operator().find_group(visible_id(&call)?)?;
    let (state, now) = (call.console.read(State::clone), call.console.now_ms());
    let until = now + u64::from(DEFAULT_DAYS) * DAY_MS;
    let stored = state.groups.get(&id);
    let runs =
        stored.map(|group| timing::planned(group, now, until, MAX_LISTED)).unwrap_or_default();
    let runs = runs.into_iter().map(|run| PlannedRun {
        at_unix_ms: run.at_ms,
        kind: text::backup_kind(wire::backup_kind(run.kind)),
    });
    let listed: Vec<VmKey> =
        stored.map(|group| group.vms.iter().cloned().collect()).unwrap_or_default();
    let vms = member_keys(&group);
    Ok(GroupDetails {
        group: with_retention(&state, &group),
        members: members(&state, &vms),
        listed: members(&state, &listed),
        runs: runs.collect(),
        retention: count_expiring(&state, &vms, rule_of(&state, &group), &group, now),
    })
}

async fn preview(call: Call, mut settings: GroupSettings) -> ApiResult<GroupPreview> {
    let group = std::mem::take(&mut settings.group);
    if group.is_empty() && settings.name.as_ref().is_none_or(|name| name.trim().is_empty()) {
        // A group that has no name yet has members and runs all the same.
        settings.name = Some(GroupId::random().to_string());
    }
    let keep = settings.keep;
    let reply = change(&call, group, settings, true).await?;
    let after = reply.group.unwrap_or_default();
    let state = call.console.read(State::clone);
    let current = rule_of(&state, &after);
    let rule = keep.map_or(current, |keep| keep.applied_to(current));
    let vms = member_keys(&after);
    let moved =
        reply.moves.iter().filter(|moved| !moved.from.is_empty()).take(MAX_LISTED).map(|moved| {
            // A new group may have a name that was made up above.
            let joins = moved.to == after.name;
            let to = if joins { String::new() } else { moved.to.clone() };
            PreviewedMove { moved: GroupMove { to, ..moved.into() }, joins }
        });
    Ok(GroupPreview {
        members: members(&state, &vms),
        total: vms.len(),
        moved: moved.collect(),
        copy_loss: reply.copy_loss.as_ref().map(Into::into),
        runs: outrider_api::list(reply.runs.iter().take(MAX_LISTED)),
        retention: count_expiring(&state, &vms, rule, &after, call.console.now_ms()),
        zone: after.zone,
    })
}

async fn create(call: Call, settings: GroupSettings) -> ApiResult<SavedGroup> {
    save(&call, String::new(), settings).await
}

async fn edit(call: Call, settings: GroupSettings) -> ApiResult<SavedGroup> {
    save(&call, call.parameter("group"), settings).await
}

async fn pause(call: Call, PauseRequest { paused }: PauseRequest) -> ApiResult<GroupAnswer> {
    let changes = Some(rpc::GroupChanges { paused: Some(paused), ..Default::default() });
    let request =
        rpc::ChangeGroupRequest { group: visible_id(&call)?, changes, ..Default::default() };
    let group = call.operator().change_group(request).await?.group.unwrap_or_default();
    Ok(GroupAnswer { group: call.console.read(|state| with_retention(state, &group)) })
}

async fn delete(
    call: Call,
    DeleteGroupRequest { points }: DeleteGroupRequest,
) -> ApiResult<DeletedGroup> {
    let (id, group) = call.operator().find_group(call.parameter("group"))?;
    let point_ids: Vec<String> = call.console.read(|state| {
        let members = state.members(id);
        members
            .iter()
            .flat_map(|vm| state.points.of(vm))
            .map(|point| point.id.to_string())
            .collect()
    });
    let (count, name) = (point_ids.len(), group.name);
    let points_deleted = match points {
        PointDisposal::Unspecified if count > 0 => {
            let message = format!(
                "there are recovery points ({count}) of the VMs of protection group {name:?}; send `points`: `keep` or `delete`"
            );
            return Err(ApiError::with_status(StatusCode::CONFLICT, message));
        }
        PointDisposal::Delete if count > 0 => {
            let why = format!("deleted with protection group {name:?}");
            let request = rpc::PointsRequest { point_ids, why, last: true, ..Default::default() };
            call.operator().delete_points(request).await?;
            count
        }
        _ => 0,
    };
    let request =
        rpc::ChangeGroupRequest { group: id.to_string(), delete: true, ..Default::default() };
    let reply = call.operator().change_group(request).await?;
    Ok(DeletedGroup {
        points_deleted,
        points_kept: count - points_deleted,
        copy_loss: reply.copy_loss.as_ref().map(Into::into),
    })
}

/// Carries out the changes, then sets the retention policy.
async fn save(call: &Call, group: String, settings: GroupSettings) -> ApiResult<SavedGroup> {
    if !settings.group.is_empty() || settings.days.is_some() {
        return Err(ApiError::bad_request("`group` and `days` are for previews"));
    }
    let keep = settings.keep;
    let reply = change(call, group, settings, false).await?;
    let (saved, mut effect) = (reply.group.unwrap_or_default(), reply.retention);
    let current = call.console.read(|state| rule_of(state, &saved));
    if let Some(rule) = keep.map(|keep| keep.applied_to(current)).filter(|rule| *rule != current) {
        let request =
            rpc::SetRetentionRequest { group: saved.group_id.clone(), rule: Some(rule.into()) };
        let reply = call.operator().set_retention(request).await.map_err(|status| {
            ApiError::from(status).during(&format!(
                "the group {:?} is saved, but not its retention policy",
                saved.name
            ))
        })?;
        effect = reply.effect;
    }
    let rpc::RetentionEffect { expiring, not_durable, .. } = effect.unwrap_or_default();
    Ok(SavedGroup {
        group: call.console.read(|state| with_retention(state, &saved)),
        expiring,
        copy_loss: reply.copy_loss.as_ref().map(Into::into),
        not_durable: (!not_durable.is_empty()).then_some(not_durable),
    })
}

/// Applies the settings to `group`, or to a new group if it is empty.
async fn change(
    call: &Call,
    group: String,
    settings: GroupSettings,
    preview: bool,
) -> ApiResult<rpc::ChangeGroupReply> {
    let days = settings.days.unwrap_or(DEFAULT_DAYS).min(MAX_DAYS);
    let policy = match (group.as_str(), settings.only_for.as_str()) {
        ("", "") => None,
        ("", _) => {
            return Err(ApiError::bad_request("`only_for` is for a member of an existing group"));
        }
        (group, "") => call.operator().find_group(group.to_owned())?.1.policy,
        (_, _) if !settings.policy.prove.is_empty() => {
            return Err(ApiError::bad_request(
                "test restores are set for the whole group; omit `only_for`",
            ));
        }
        (group, vm) => {
            let member = rpc::VmKey::from(&call.visible().vm(vm)?);
            let (_, group) = call.operator().find_group(group.to_owned())?;
            policy_of_member(group, |vm| *vm == member)
        }
    };
    let request = rpc::ChangeGroupRequest {
        group,
        changes: Some(settings.into_changes(policy)),
        preview,
        days,
        delete: false,
    };
    Ok(call.operator().change_group(request).await?)
}

/// The id of the group in the path, if the caller may see it.
fn visible_id(call: &Call) -> ApiResult<String> {
    Ok(call.visible().group(&call.parameter("group"))?.to_string())
}

fn rule_of(state: &State, group: &rpc::Group) -> RetentionRule {
    retention::rule_of(state, group.group_id.parse().ok())
}

fn with_retention(state: &State, group: &rpc::Group) -> GroupWithRetention {
    GroupWithRetention { group: group.into(), keep: rule_of(state, group) }
}

fn member_keys(group: &rpc::Group) -> Vec<VmKey> {
    group.vms.iter().filter_map(|vm| model::vm_key("Group", Some(vm)).ok()).collect()
}

/// The first members by name.
fn members(state: &State, vms: &[VmKey]) -> Vec<GroupMember> {
    let mut known: Vec<_> = vms.iter().filter_map(|key| Some((key, state.vms.get(key)?))).collect();
    known.sort_by_cached_key(|(key, vm)| (vm.name.to_lowercase(), (*key).clone()));
    let members = known.into_iter().take(MAX_LISTED).map(|(key, vm)| GroupMember {
        vm: key.to_string(),
        name: vm.name.clone(),
        host: vm.host.clone(),
        points: state.points.of(key).count(),
    });
    members.collect()
}

/// What `rule` would remove now, as the rule of `group`.
fn count_expiring(
    state: &State,
    vms: &[VmKey],
    rule: RetentionRule,
    group: &rpc::Group,
    now: u64,
) -> ExpiryCount {
    let points = vms.iter().map(|vm| state.points.of(vm).count()).sum();
    if rule.keeps_all() {
        return ExpiryCount { points, expire: 0, already_due: 0 };
    }
    let failed = state.last_run_failed();
    let policy =
        RetentionPolicy { group: group.group_id.parse().ok(), rule, zone: group.zone.clone() };
    let mut count = ExpiryCount { points, expire: 0, already_due: 0 };
    for vm in vms {
        let [due, gone] = [&state.retention_of(vm), &policy].map(|policy| {
            let all = state.verdicts(vm, policy, failed.contains(vm), now).into_iter();
            let expiring = all.filter(|(_, verdict)| *verdict == RetentionVerdict::Expire);
            std::collections::BTreeSet::from_iter(expiring.map(|(id, _)| id))
        });
        count.expire += gone.len();
        count.already_due += gone.intersection(&due).count();
    }
    count
}
