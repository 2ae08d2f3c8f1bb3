//! Protection groups: list, preview, create, change, pause and delete.
//!
//! The fields of a request have the names that answers use. To add a field that chooses VMs, add it
//! to [`Wanted`] and to [`Wanted::changes`].

mod policy;
mod retention;

use axum::http::StatusCode;
use outrider_control::schedule::timing;
use outrider_control::wire;
use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::rpc::groups_server::Groups;
use outrider_proto::rpc::operator_server::Operator;
use outrider_proto::rpc::retention_server::Retention;
use outrider_proto::{json, model, rpc};
use outrider_state::State;
use outrider_state::retention::policy::Rule;
use policy::PolicyChange;
use retention::Keep;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::http::call::Call;
use crate::http::error::{Answer, Failure, json_of};

/// Default and maximum number of days for which runs are listed.
const DAYS: u32 = 30;
const MOST_DAYS: u32 = 366;
const DAY_MS: u64 = 24 * 3_600_000;
/// Maximum number of members and runs in an answer. The total number of members is always given.
const LISTED: usize = 200;

/// A new group, or changes of one. Omitted fields keep their values.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Wanted {
    /// The group to change, for a preview. Empty: a new one.
    group: String,
    /// Number of days for which a preview lists runs.
    days: Option<u32>,
    name: Option<String>,
    remarks: Option<String>,
    order: Option<u32>,
    add_vms: Vec<String>,
    remove_vms: Vec<String>,
    /// Take the VMs in `add_vms` out of other groups that list them.
    #[serde(rename = "move")]
    take: bool,
    name_patterns: Option<Vec<String>>,
    host_patterns: Option<Vec<String>>,
    cluster_patterns: Option<Vec<String>>,
    except_patterns: Option<Vec<String>>,
    label_patterns: Option<Vec<String>>,
    folder_patterns: Option<Vec<String>>,
    cluster_group_patterns: Option<Vec<String>>,
    except_label_patterns: Option<Vec<String>>,
    schedule: Times,
    policy: Option<PolicyChange>,
    keep: Option<Keep>,
    /// How long each new recovery point is locked. 0: not at all.
    lock_for_ms: Option<u64>,
    /// Whether the backups have encryption keys of their own.
    own_keys: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Times {
    rules: Option<Vec<String>>,
    zone: Option<String>,
    hours: Option<Vec<String>>,
    blackouts: Option<Vec<String>>,
    first_full_hours: Option<Vec<String>>,
    stop_at_end: Option<bool>,
}

fn texts(wish: Option<Vec<String>>) -> Option<rpc::Texts> {
    wish.map(|texts| rpc::Texts { texts })
}

impl Wanted {
    /// The changes, without those of the retention. `now` is the group's present policy.
    fn changes(self, now: Option<rpc::Policy>) -> Result<rpc::GroupChanges, Failure> {
        let policy = self.policy.map(|change| change.applied(now.unwrap_or_default()));
        Ok(rpc::GroupChanges {
            name: self.name,
            remarks: self.remarks,
            rank: self.order,
            add_vms: self.add_vms,
            remove_vms: self.remove_vms,
            take: self.take,
            name_patterns: texts(self.name_patterns),
            host_patterns: texts(self.host_patterns),
            realm_patterns: texts(self.cluster_patterns),
            except_patterns: texts(self.except_patterns),
            label_patterns: texts(self.label_patterns),
            folder_patterns: texts(self.folder_patterns),
            cluster_group_patterns: texts(self.cluster_group_patterns),
            except_label_patterns: texts(self.except_label_patterns),
            rules: texts(self.schedule.rules),
            zone: self.schedule.zone,
            hours: texts(self.schedule.hours),
            blackouts: texts(self.schedule.blackouts),
            first_full_hours: texts(self.schedule.first_full_hours),
            stop_at_end: self.schedule.stop_at_end,
            lock_for_ms: self.lock_for_ms,
            own_keys: self.own_keys,
            policy: policy.transpose()?,
            ..rpc::GroupChanges::default()
        })
    }
}

/// Applies the changes to `group`, or to a new group if it is empty.
async fn change(
    call: &Call,
    group: &str,
    wanted: Wanted,
    preview: bool,
) -> Result<rpc::ChangeGroupReply, Failure> {
    let operator = &call.console.operator;
    let days = wanted.days.unwrap_or(DAYS).min(MOST_DAYS);
    let now = match group {
        "" => None,
        group => operator.find_group(call.ask(group.to_owned())).await?.1.policy,
    };
    let changes = Some(wanted.changes(now)?);
    let group = group.to_owned();
    let request = rpc::ChangeGroupRequest { group, changes, preview, days, delete: false };
    Ok(operator.change_group(call.ask(request)).await?.into_inner())
}

/// The retention rule of a group. Without one, everything is kept.
fn rule_of(state: &State, group: &rpc::Group) -> Rule {
    let id: Option<GroupId> = group.group_id.parse().ok();
    id.and_then(|id| state.keeping.rules.get(&id).copied()).unwrap_or_default()
}

/// A group with its retention rule.
fn shown(state: &State, group: &rpc::Group) -> Value {
    let mut value = json::group(group);
    value["keep"] = retention::shown(rule_of(state, group));
    value
}

/// The members by name, as far as they are listed.
fn members(state: &State, vms: &[VmKey]) -> Vec<Value> {
    let known = vms.iter().filter_map(|key| Some((key, state.vms.get(key)?)));
    let mut known: Vec<_> = known.collect();
    known.sort_by_cached_key(|(key, vm)| (vm.name.to_lowercase(), (*key).clone()));
    let shown = known.into_iter().take(LISTED).map(|(key, vm)| {
        let points = state.points.of(key).count();
        json!({ "vm": key.to_string(), "name": vm.name, "host": vm.host, "points": points })
    });
    shown.collect()
}

fn keys(group: &rpc::Group) -> Vec<VmKey> {
    group.vms.iter().filter_map(|vm| model::vm_key("Group", Some(vm)).ok()).collect()
}

fn run(at_ms: u64, kind: &str) -> Value {
    json!({ "at_unix_ms": at_ms, "kind": kind })
}

/// The id of the group in the path, if the caller may see it.
async fn visible_id(call: &Call) -> Result<String, Failure> {
    Ok(call.sight().await?.group(&call.parameter("group"))?.to_string())
}

pub(crate) async fn list(call: Call) -> Answer {
    let request = call.ask(rpc::ListGroupsRequest {});
    let groups = call.console.operator.list_groups(request).await?.into_inner().groups;
    let shown: Vec<Value> =
        call.console.read(|state| groups.iter().map(|group| shown(state, group)).collect());
    Ok(json_of(json!({ "groups": shown })))
}

pub(crate) async fn one(call: Call) -> Answer {
    let wanted = call.ask(visible_id(&call).await?);
    let (id, group) = call.console.operator.find_group(wanted).await?;
    let state = call.console.read(State::clone);
    let now = call.console.now_ms();
    let until = now + u64::from(DAYS) * DAY_MS;
    let known = state.groups.get(&id);
    let runs = known.map(|group| timing::planned(group, now, until, LISTED)).unwrap_or_default();
    let runs: Vec<Value> = runs
        .into_iter()
        .map(|planned| run(planned.at_ms, json::kind(wire::backup_kind(planned.kind))))
        .collect();
    // Members that the group lists itself, whatever its patterns say.
    let listed: Vec<VmKey> =
        known.map(|group| group.vms.iter().cloned().collect()).unwrap_or_default();
    let vms = keys(&group);
    let rule = rule_of(&state, &group);
    Ok(json_of(json!({
        "group": shown(&state, &group), "members": members(&state, &vms), "listed": members(&state, &listed),
        "runs": runs, "retention": retention::effect(&state, &vms, rule, &group, now),
    })))
}

pub(crate) async fn preview(call: Call) -> Answer {
    let mut wanted: Wanted = call.json()?;
    let group = std::mem::take(&mut wanted.group);
    if group.is_empty() && wanted.name.as_ref().is_none_or(|name| name.trim().is_empty()) {
        // A group that has no name yet has members and runs all the same.
        wanted.name = Some(GroupId::random().to_string());
    }
    let keep = wanted.keep.take();
    let reply = change(&call, &group, wanted, true).await?;
    let after = reply.group.unwrap_or_default();
    let state = call.console.read(State::clone);
    let current = rule_of(&state, &after);
    let rule = keep.map_or(current, |keep| keep.applied(current));
    let vms = keys(&after);
    let moved: Vec<Value> = reply
        .moves
        .iter()
        .filter(|moved| !moved.from.is_empty())
        .take(LISTED)
        .map(|moved| {
            let vm = json::vm_key(moved.vm.as_ref());
            // A new group may have a name that was made up above.
            let to = if moved.to == after.name { "" } else { moved.to.as_str() };
            json!({ "vm": vm, "name": moved.name, "from": moved.from, "to": to, "joins": moved.to == after.name })
        })
        .collect();
    let runs = reply.runs.iter().take(LISTED).map(|r| run(r.at_unix_ms, json::kind(r.kind())));
    Ok(json_of(json!({
        "members": members(&state, &vms), "total": vms.len(), "moved": moved, "runs": runs.collect::<Vec<_>>(),
        "zone": after.zone,
        "retention": retention::effect(&state, &vms, rule, &after, call.console.now_ms()),
    })))
}

/// Carries out the changes, then sets the retention.
async fn save(call: Call, group: String) -> Answer {
    let mut wanted: Wanted = call.json()?;
    if !wanted.group.is_empty() || wanted.days.is_some() {
        return Err(Failure::bad("`group` and `days` are for previews"));
    }
    let keep = wanted.keep.take();
    let reply = change(&call, &group, wanted, false).await?;
    let (saved, mut effect) = (reply.group.unwrap_or_default(), reply.retention);
    if let Some(keep) = keep {
        let now = call.console.read(|state| rule_of(state, &saved));
        let (id, rule) = (saved.group_id.clone(), keep.applied(now));
        if now != rule {
            let request = rpc::SetRetentionRequest { group: id, rule: Some(retention::wire(rule)) };
            let set = call.console.operator.set_retention(call.ask(request)).await;
            let set = set.map_err(|status| {
                let name = &saved.name;
                Failure::from(status).during(&format!(
                    "the group {name:?} is saved, but not how many recovery points it keeps"
                ))
            })?;
            effect = set.into_inner().effect;
        }
    }
    let shown = call.console.read(|state| shown(state, &saved));
    let mut answer = json!({ "group": shown });
    let effect = effect.unwrap_or_default();
    answer["expiring"] = effect.expiring.into();
    if !effect.not_durable.is_empty() {
        answer["not_durable"] = effect.not_durable.into();
    }
    Ok(json_of(answer))
}

pub(crate) async fn create(call: Call) -> Answer {
    save(call, String::new()).await
}

pub(crate) async fn edit(call: Call) -> Answer {
    let group = call.parameter("group");
    save(call, group).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Pausing {
    paused: bool,
}

pub(crate) async fn pause(call: Call) -> Answer {
    let Pausing { paused } = call.json()?;
    let changes = rpc::GroupChanges { paused: Some(paused), ..rpc::GroupChanges::default() };
    let request = rpc::ChangeGroupRequest {
        group: visible_id(&call).await?,
        changes: Some(changes),
        ..rpc::ChangeGroupRequest::default()
    };
    let reply = call.console.operator.change_group(call.ask(request)).await?.into_inner();
    let group = reply.group.unwrap_or_default();
    Ok(json_of(json!({ "group": call.console.read(|state| shown(state, &group)) })))
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Removal {
    /// What becomes of the recovery points of the group's VMs: `keep` or `delete`.
    points: String,
}

pub(crate) async fn delete(call: Call) -> Answer {
    let Removal { points } = call.json()?;
    let operator = &call.console.operator;
    let (id, group) = operator.find_group(call.ask(call.parameter("group"))).await?;
    let all: Vec<String> = call.console.read(|state| {
        let members = state.members(id);
        let points = members.iter().flat_map(|vm| state.points.of(vm));
        points.map(|point| point.id.to_string()).collect()
    });
    let count = all.len();
    match points.as_str() {
        "keep" => {}
        "delete" if count > 0 => {
            let why = format!("deleted with protection group {:?}", group.name);
            let request = rpc::PointsRequest {
                point_ids: all,
                why,
                last: true,
                ..rpc::PointsRequest::default()
            };
            operator.delete_points(call.ask(request)).await?;
        }
        "delete" => {}
        "" if count == 0 => {}
        "" => {
            return Err(Failure::bad_as(
                StatusCode::CONFLICT,
                format!(
                    "there are recovery points ({count}) of the VMs of protection group {:?}; send `points`: `keep` or `delete`",
                    group.name
                ),
            ));
        }
        other => {
            return Err(Failure::bad(format!("`points` is `keep` or `delete`, not {other:?}")));
        }
    }
    let request = rpc::ChangeGroupRequest {
        group: id.to_string(),
        delete: true,
        ..rpc::ChangeGroupRequest::default()
    };
    operator.change_group(call.ask(request)).await?;
    let deleted = if points == "delete" { count } else { 0 };
    Ok(json_of(json!({ "points_deleted": deleted, "points_kept": count - deleted })))
}
