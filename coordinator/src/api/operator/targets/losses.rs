//! Tells operators which off-site copies and other protection a change ends, and takes their word
//! that the copies are meant to stop.

mod facts;

use std::collections::{BTreeMap, BTreeSet};

use outrider_api as api;
use outrider_control::protection;
use outrider_proto::ids::{TargetId, VmKey};
use outrider_state::groups::change::GroupChange;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::offsite::{CopyPolicySettings, StoppedCopy, TargetChange};
use outrider_state::{Change, Command, Outcome, State};
use tonic::Status;

pub(in crate::api::operator) use self::facts::state_facts;
use super::policies::NamedPolicy;
use super::settings::invalid;
use crate::api::facts::decide;
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names};
use crate::api::refused;

impl OperatorService {
    pub fn preview_copy_loss(
        &self,
        request: &api::CopyLossRequest,
    ) -> Result<api::CopyLoss, Status> {
        let change = self.planned_command(request)?;
        let loss = self.copy_loss(change.clone())?;

        decide(|facts| self.read(|state| state_facts(facts, state, &change, &loss)))?;
        Ok(loss)
    }

    /// What a change would stop.
    pub(in crate::api::operator) fn copy_loss(
        &self,
        change: Change,
    ) -> Result<api::CopyLoss, Status> {
        let before = self.read(State::clone);
        let mut after = before.clone();
        match after.apply(Command { at_ms: self.now(), change }) {
            Outcome::Refused(refusal) => Err(refused(&refusal)),
            _ => Ok(between(&before, &after)),
        }
    }

    /// The stopped copies that a request confirms, and the VMs that it names.
    pub(in crate::api::operator) fn stops_to_confirm(
        &self,
        target: &str,
        vms: &[String],
    ) -> Result<(BTreeSet<StoppedCopy>, BTreeSet<VmKey>), Status> {
        let state = self.read(State::clone);
        let is_past_name = state.offsite.histories.values().any(|history| history.name == target);
        let name =
            if is_past_name { target.to_owned() } else { self.target(target)?.1.settings.name };
        let vms = vms.iter().map(|vm| names::vm(&state, vm).map_err(named));
        let vms = vms.collect::<Result<BTreeSet<_>, _>>()?;
        let mut stopped = state.stopped_copies();
        stopped.retain(|copy| {
            target.parse().map_or(copy.target_name == name, |id: TargetId| id == copy.target)
                && (vms.is_empty() || vms.contains(&copy.vm))
        });
        Ok((stopped, vms))
    }

    pub async fn confirm_copy_stop(
        &self,
        target: &str,
        request: api::ConfirmCopyStopRequest,
    ) -> Result<api::CopyLoss, Status> {
        self.as_previewed(|_| self.preview_copy_stop(target, &request.vms))?;

        let (stopped, vms) = self.stops_to_confirm(target, &request.vms)?;
        // Removed targets may have had the same name.
        let mut by_target: BTreeMap<TargetId, Vec<VmKey>> = BTreeMap::new();
        for copy in &stopped {
            by_target.entry(copy.target).or_default().push(copy.vm.clone());
        }
        let which = Vec::from_iter(vms.iter().map(ToString::to_string));
        let which = if which.is_empty() { "all VMs".to_owned() } else { which.join(", ") };
        for (id, vms) in by_target {
            let what = format!("confirm the stopped copies of {which} on target {id}");
            self.change(id, TargetChange::ConfirmStop { vms }, Some(&what)).await?;
        }
        Ok(message(stopped, []))
    }

    /// The command behind a change, as far as it decides which VMs are copied.
    fn planned_command(&self, request: &api::CopyLossRequest) -> Result<Change, Status> {
        let state = &self.read(State::clone);
        let changes = (
            &request.delete_group,
            &request.remove_target,
            &request.remove_policy,
            &request.move_policy,
            &request.forget_vm,
            &request.inherit_vm,
        );

        Ok(match changes {
            (Some(group), None, None, None, None, None) => {
                let id = names::group(state, group).map_err(named)?;
                Change::Group(Box::new(GroupChange::Delete { id }))
            }
            (None, Some(target), None, None, None, None) => {
                TargetChange::Remove.of(self.target(target)?.0)
            }
            (None, None, Some(policy), None, None, None) => {
                let NamedPolicy { name, target_id, .. } = NamedPolicy::find(state, policy)?;
                TargetChange::RemovePolicy { name }.of(target_id)
            }
            (None, None, None, Some(policy), None, None) => {
                let NamedPolicy { name, target_id, target } = NamedPolicy::find(state, policy)?;
                let group = Some(names::group(state, &request.group).map_err(named)?);
                let old = target.policies[&name].settings.clone();
                let settings = CopyPolicySettings { group, ..old };
                TargetChange::SetPolicy { name, settings, next_run_ms: None, points: Vec::new() }
                    .of(target_id)
            }
            (None, None, None, None, Some(vm), None) => {
                Change::ForgetVm { vm: names::vm_to_forget(state, vm).map_err(named)? }
            }
            (None, None, None, None, None, Some(vm)) => {
                let (change, _) = self.inheritance_change(vm, &request.from)?;
                change.unwrap_or(Change::Many(Vec::new()))
            }
            _ => return Err(invalid("name exactly one change")),
        })
    }
}

/// What stops when one state changes into the other.
pub(in crate::api::operator) fn between(before: &State, after: &State) -> api::CopyLoss {
    let [old, new] = [before, after].map(|state| {
        let targets = state.offsite.targets.values();
        targets.flat_map(|target| state.orphaned_policies(target)).collect::<BTreeSet<_>>()
    });

    api::CopyLoss {
        protections: protection::losses::between(before, after),
        ..message(before.copies_stopped_by(after), &new - &old)
    }
}

/// The same, only for the copies of VMs.
pub(in crate::api::operator) fn of_copies(before: &State, after: &State) -> api::CopyLoss {
    message(before.copies_stopped_by(after), [])
}

/// Refuses a change of a group by which VMs leave their group and lose protection. The operator has
/// asked for the losses of the VMs that stay, and of the `removed_vms`.
pub(in crate::api::operator) fn check_moves(
    before: &State,
    after: &State,
    removed_vms: &[String],
) -> Result<(), Status> {
    let removed = BTreeSet::from_iter(removed_vms.iter().flat_map(|vm| names::vms(before, vm)));
    let indexes = [before, after].map(|state| (state, MembershipIndex::of(state)));
    let is_moved = |key: &VmKey| {
        let [old, new] = indexes.each_ref().map(|(state, index)| {
            state.vms.get(key).and_then(|vm| index.group_of(key, vm)).map(|(id, _)| id)
        });
        old != new && !key.is_log() && !removed.contains(key)
    };

    let stopped = before.copies_stopped_by(after).into_iter().filter(|copy| is_moved(&copy.vm));
    let loss = api::CopyLoss {
        protections: protection::losses::of_workloads(before, after, is_moved),
        ..message(stopped, [])
    };
    Ok(api::check_losses(&api::describe_losses(&loss), false)?)
}

/// What has stopped on a target.
pub(super) fn of_target(state: &State, id: TargetId) -> api::CopyLoss {
    let orphaned = state.offsite.targets.get(&id).map(|target| state.orphaned_policies(target));
    let stopped = state.stopped_copies().into_iter().filter(|copy| copy.target == id);
    message(stopped, orphaned.unwrap_or_default())
}

fn message<'s>(
    stopped: impl IntoIterator<Item = StoppedCopy>,
    orphaned: impl IntoIterator<Item = &'s String>,
) -> api::CopyLoss {
    let vms = stopped.into_iter().map(|copy| api::StoppedCopy {
        vm: copy.vm.to_string(),
        name: copy.vm_name,
        target: copy.target_name,
    });
    api::CopyLoss {
        vms: vms.collect(),
        orphaned_policies: orphaned.into_iter().cloned().collect(),
        protections: Vec::new(),
    }
}
