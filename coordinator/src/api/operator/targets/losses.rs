//! Tells operators which off-site copies and other protection a change ends, and takes their word
//! that the copies are meant to stop.

use std::collections::{BTreeMap, BTreeSet};

use outrider_api::copy_loss::{check_losses, describe_losses};
use outrider_control::protection;
use outrider_proto::ids::{TargetId, VmKey};
use outrider_proto::rpc;
use outrider_proto::rpc::preview_copy_loss_request::Change as PlannedChange;
use outrider_state::groups::change::GroupChange;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::offsite::{CopyPolicySettings, OffsiteRefusal, StoppedCopy, TargetChange};
use outrider_state::{Change, Command, Outcome, State};
use tonic::Status;

use super::refusal;
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names};
use crate::api::refused;

impl OperatorService {
    /// What a change would stop.
    pub(in crate::api::operator) fn copy_loss(
        &self,
        change: Change,
    ) -> Result<rpc::CopyLoss, Status> {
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
        r: &rpc::ConfirmCopyStopRequest,
    ) -> Result<(BTreeSet<StoppedCopy>, BTreeSet<VmKey>), Status> {
        let state = self.read(State::clone);
        let is_past_name = state.offsite.histories.values().any(|history| history.name == r.target);
        let name =
            if is_past_name { r.target.clone() } else { self.target(&r.target)?.1.settings.name };
        let vms = r.vms.iter().map(|vm| names::vm(&state, vm).map_err(named));
        let vms = vms.collect::<Result<BTreeSet<_>, _>>()?;
        let mut stopped = state.stopped_copies();
        stopped.retain(|copy| {
            r.target.parse().map_or(copy.target_name == name, |id: TargetId| id == copy.target)
                && (vms.is_empty() || vms.contains(&copy.vm))
        });
        Ok((stopped, vms))
    }

    pub async fn confirm_copy_stop(
        &self,
        r: rpc::ConfirmCopyStopRequest,
    ) -> Result<rpc::CopyLoss, Status> {
        let (stopped, vms) = self.stops_to_confirm(&r)?;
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
    pub(super) fn planned_command(&self, planned: PlannedChange) -> Result<Change, Status> {
        let state = &self.read(State::clone);
        let policy = |name: &str| {
            let unknown = || refusal(OffsiteRefusal::UnknownPolicy(name.to_owned()));
            state.offsite.find_policy(name).ok_or_else(unknown)
        };
        Ok(match planned {
            PlannedChange::DeleteGroup(group) => {
                let id = names::group(state, &group).map_err(named)?;
                Change::Group(Box::new(GroupChange::Delete { id }))
            }
            PlannedChange::RemoveTarget(name) => {
                let name = names::target_spelling(state, &name).map_err(named)?;
                let target = state.offsite.find(&name);
                let (id, _) = target.ok_or_else(|| refusal(OffsiteRefusal::UnknownTarget(name)))?;
                TargetChange::Remove.of(id)
            }
            PlannedChange::RemovePolicy(name) => {
                let name = names::copy_policy_spelling(state, &name).map_err(named)?;
                let (id, ..) = policy(&name)?;
                TargetChange::RemovePolicy { name }.of(id)
            }
            PlannedChange::MovePolicy(rpc::CopyPolicyMove { policy: name, group }) => {
                let name = names::copy_policy_spelling(state, &name).map_err(named)?;
                let (id, _, old) = policy(&name)?;
                let group = Some(names::group(state, &group).map_err(named)?);
                let settings = CopyPolicySettings { group, ..old.settings.clone() };
                TargetChange::SetPolicy { name, settings, next_run_ms: None, points: Vec::new() }
                    .of(id)
            }
            PlannedChange::ForgetVm(vm) => {
                Change::ForgetVm { vm: names::vm_to_forget(state, &vm).map_err(named)? }
            }
            PlannedChange::InheritVm(request) => {
                let (change, _) = self.inheritance_change(&request)?;
                change.unwrap_or(Change::Many(Vec::new()))
            }
        })
    }
}

/// What stops when one state changes into the other.
pub(in crate::api::operator) fn between(before: &State, after: &State) -> rpc::CopyLoss {
    let [old, new] = [before, after].map(|state| {
        let targets = state.offsite.targets.values();
        targets.flat_map(|target| state.orphaned_policies(target)).collect::<BTreeSet<_>>()
    });

    rpc::CopyLoss {
        protections: protection::losses::between(before, after),
        ..message(before.copies_stopped_by(after), &new - &old)
    }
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
    let loss = rpc::CopyLoss {
        protections: protection::losses::of_workloads(before, after, is_moved),
        ..message(stopped, [])
    };
    Ok(check_losses(&describe_losses(&loss), false)?)
}

/// What has stopped on a target.
pub(super) fn of_target(state: &State, id: TargetId) -> rpc::CopyLoss {
    let orphaned = state.offsite.targets.get(&id).map(|target| state.orphaned_policies(target));
    let stopped = state.stopped_copies().into_iter().filter(|copy| copy.target == id);
    message(stopped, orphaned.unwrap_or_default())
}

fn message<'s>(
    stopped: impl IntoIterator<Item = StoppedCopy>,
    orphaned: impl IntoIterator<Item = &'s String>,
) -> rpc::CopyLoss {
    let vms = stopped.into_iter().map(|copy| rpc::StoppedCopy {
        vm: Some((&copy.vm).into()),
        name: copy.vm_name,
        target: copy.target_name,
    });
    rpc::CopyLoss {
        vms: vms.collect(),
        orphaned_policies: orphaned.into_iter().cloned().collect(),
        protections: Vec::new(),
    }
}
