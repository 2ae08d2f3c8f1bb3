//! Protection groups. One call creates, changes and deletes them, and can preview the effect.
//!
//! Each request is first applied to a clone of the state. The clone shows which VMs would move to
//! another group, so that none changes its group unnoticed. A preview returns the result from the
//! clone.

pub(super) mod changes;
mod schedules;

use outrider_control::schedule::timing;
use outrider_control::wire;
use outrider_proto::ids::GroupId;
use outrider_proto::rpc;
use outrider_proto::time::DAY_MS;
use outrider_settings::ranges::check_lock;
use outrider_state::access::keys::GroupKeys;
use outrider_state::groups::Group;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::{Change, Command, Outcome, State};
use tonic::Status;

use super::names::NameError;
use super::refusals::named;
use super::retention::effects;
use super::targets::losses;
use super::{OperatorService, names, no_keys, view};
use crate::api::refused;

/// Maximum number of runs in a preview.
const MAX_PREVIEWED_RUNS: usize = 1_000;

impl OperatorService {
    fn keys_of_group(&self, own: bool) -> Result<GroupKeys, Status> {
        if !own {
            return Ok(GroupKeys::Shared);
        }
        let keys = self.leader.keys().ok_or_else(no_keys)?;
        let (id, domain) =
            self.read(|state| keys.new_domain(state.keys.as_ref())).map_err(|_| no_keys())?;
        Ok(GroupKeys::Own(id, Box::new(domain)))
    }

    /// The group with the requested name or id.
    pub fn find_group(&self, wanted: String) -> Result<(GroupId, rpc::Group), Status> {
        self.read(|state| {
            let id = names::group(state, &wanted).map_err(named)?;
            let group = view::group(state, id);
            group.map(|group| (id, group)).ok_or_else(|| named(NameError::UnknownGroup(wanted)))
        })
    }

    pub async fn change_group(
        &self,
        request: rpc::ChangeGroupRequest,
    ) -> Result<rpc::ChangeGroupReply, Status> {
        let peer = self.caller.clone();
        let (preview, days) = (request.preview, request.days);
        let now_ms = self.leader.member().clock().unix_millis();
        let own_keys = request.changes.as_ref().and_then(|changes| changes.own_keys);
        let keys = own_keys.map(|own| self.keys_of_group(own)).transpose()?;
        let before = self.read(State::clone);
        let changes = request.changes.clone().unwrap_or_default();
        let may_reduce_protection = changes.reduce_protection || request.delete;
        let change = changes::plan(&before, request, keys, &peer.name, now_ms)?;
        let mut after = before.clone();
        let id = match after.apply(Command { at_ms: now_ms, change: change.clone() }) {
            Outcome::Group(id) => id,
            Outcome::Refused(refusal) => return Err(refused(&refusal)),
            other => return Err(Status::internal(format!("the state answered {other:?}"))),
        };
        let mut retention = effects::of_group_change(&before, &after, id, now_ms);
        if !preview {
            check_lock_period(&before, id, &changes)?;
            if !may_reduce_protection {
                losses::check_moves(&before, &after, &changes.remove_vms)?;
            }

            self.propose(change).await?;
            tracing::info!(operator = peer.name, group = %id, "a protection group was changed");
            if effects::concerns_retention(&before, &after, id) {
                retention = self.made_durable(retention).await;
            }
        }
        let until_ms = now_ms.saturating_add(u64::from(days).saturating_mul(DAY_MS));
        let (shown, runs) = match after.groups.get(&id) {
            Some(group) => (
                view::group(&after, id),
                timing::planned(group, now_ms, until_ms, MAX_PREVIEWED_RUNS),
            ),
            None => (view::group(&before, id), Vec::new()),
        };
        let holder = if after.groups.contains_key(&id) { &after } else { &before };
        let points = holder.members(id).iter().map(|vm| holder.points.of(vm).count() as u64).sum();
        Ok(rpc::ChangeGroupReply {
            group: shown,
            unchanged: before.groups == after.groups,
            moves: moves(&before, &after),
            runs: runs
                .into_iter()
                .map(|run| rpc::PlannedRun {
                    at_unix_ms: run.at_ms,
                    kind: wire::backup_kind(run.kind).into(),
                })
                .collect(),
            points,
            retention: Some(retention),
            copy_loss: Some(losses::between(&before, &after)),
        })
    }

    pub async fn forget_vm(
        &self,
        request: rpc::ForgetVmRequest,
    ) -> Result<rpc::ForgetVmReply, Status> {
        let wanted = request.vm;
        // A former instance has left the list by itself, and its id must not forget the workload.
        let passed_on = self.read(|state| {
            let (key, vm) = state.vms.get_key_value(names::successor(state, &wanted)?)?;
            let (name, successor) = (vm.name.clone(), Some(key.into()));
            Some(rpc::ForgetVmReply { name, successor, ..Default::default() })
        });
        if let Some(reply) = passed_on {
            return Ok(reply);
        }
        let (vm, name, points, successor) = self
            .read(|state| {
                let vm = names::vm_to_forget(state, &wanted)?;
                let name = state.vms.get(&vm).map(|vm| vm.name.clone()).unwrap_or_default();
                let points = state.points.of(&vm).count() as u64;
                let successor = state.successor(&vm);
                Ok((vm, name, points, successor))
            })
            .map_err(named)?;
        self.read(|state| state.check_no_clone_follows(&vm)).map_err(|why| refused(&why))?;
        let change = Change::ForgetVm { vm: vm.clone() };
        let copy_loss = self.copy_loss(change.clone()).ok();
        self.propose(change).await?;
        tracing::info!(operator = self.caller.name, %vm, name, "a VM that is gone was forgotten");
        let successor = successor.as_ref().map(Into::into);
        Ok(rpc::ForgetVmReply { name, points, successor, copy_loss })
    }
}

/// Refuses to lengthen the locks of a group to an unusual time, unless that is accepted.
fn check_lock_period(
    state: &State,
    id: GroupId,
    changes: &rpc::GroupChanges,
) -> Result<(), Status> {
    let old_ms = state.groups.get(&id).map_or(0, |group| group.lock_for_ms);
    let new_ms = changes.lock_for_ms.unwrap_or(old_ms);

    Ok(check_lock(new_ms, changes.long_lock || new_ms <= old_ms)?)
}

/// VMs that are in different groups in the two states.
fn moves(before: &State, after: &State) -> Vec<rpc::GroupMove> {
    let (old, new) = (MembershipIndex::of(before), MembershipIndex::of(after));
    let name = |group: Option<(GroupId, &Group)>| group.map_or("", |(_, g)| &g.name).to_owned();
    let moved = after.vms.iter().filter_map(|(key, vm)| {
        let (from, to) = (old.group_of(key, vm), new.group_of(key, vm));
        let same = from.map(|(id, _)| id) == to.map(|(id, _)| id);
        (!same && !key.is_log()).then(|| rpc::GroupMove {
            vm: Some(key.into()),
            name: vm.name.clone(),
            from: name(from),
            to: name(to),
        })
    });
    moved.collect()
}
