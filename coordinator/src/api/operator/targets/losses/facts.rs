//! Binds a change to the losses that its preview has shown.

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_proto::ids::VmKey;
use outrider_state::groups::change::GroupChange;
use outrider_state::offsite::TargetChange;
use outrider_state::{Change, State};
use serde::Serialize;

use crate::api::facts::Facts;

#[derive(Default, Serialize)]
struct LossFacts<'l> {
    /// The names of VMs, by target.
    stopped_copies: BTreeMap<&'l str, Vec<&'l str>>,
    orphaned_policies: &'l [String],
    /// The names of VMs.
    lost: BTreeMap<api::ProtectionKind, Vec<&'l String>>,
    /// The VMs that the answer counts without naming them.
    further_losses: u64,
    shorter_retention: Vec<String>,
}

/// States what `change` takes away. `state` is the one before it.
pub(in crate::api::operator) fn state_facts(
    facts: &mut Facts,
    state: &State,
    change: &Change,
    loss: &api::CopyLoss,
) {
    let mut lost = LossFacts { orphaned_policies: &loss.orphaned_policies, ..LossFacts::default() };
    for copy in &loss.vms {
        lost.stopped_copies.entry(&copy.target).or_default().push(&copy.name);
    }
    for protection in &loss.protections {
        lost.lost.entry(protection.kind).or_default().extend(&protection.vm_names);
        lost.further_losses += protection.vm_count - protection.vm_names.len() as u64;

        if let Some(api::ShorterRetention { from, to }) = protection.retention {
            lost.shorter_retention.push(format!("{from} to {to}"));
        }
    }

    let (action, name) = action_and_name(state, change);
    facts.topic(&format!("losses by {action}")).add("losses", name, &lost);
}

/// The action keeps a preview from confirming another change. The name is that of the object.
fn action_and_name<'s>(state: &'s State, change: &'s Change) -> (String, &'s str) {
    let vm_name = |vm: &VmKey| state.vms.get(vm).map_or("", |vm| &vm.name);
    let group_name = |id| state.groups.get(id).map_or("", |group| &group.name);

    match change {
        Change::ForgetVm { vm } => (format!("forgetting {vm}"), vm_name(vm)),
        Change::InheritVm { vm, from } | Change::SupersedeVm { vm, from, .. } => {
            (format!("{vm} inheriting from {from}"), vm_name(vm))
        }
        Change::Group(change) => match &**change {
            GroupChange::Create { group, .. } => ("creating a group".into(), &group.name),
            GroupChange::Edit { id, .. } => (format!("editing group {id}"), group_name(id)),
            GroupChange::Delete { id } => (format!("deleting group {id}"), group_name(id)),
        },
        Change::Offsite(offsite) => {
            let id = offsite.target;
            match &offsite.change {
                TargetChange::RemovePolicy { name } => (format!("removing {name} of {id}"), name),
                TargetChange::SetPolicy { name, settings, .. } => {
                    (format!("giving {name} of {id} to {:?}", settings.group), name)
                }
                _ => {
                    let target = state.offsite.targets.get(&id);
                    (format!("removing {id}"), target.map_or("", |target| &target.settings.name))
                }
            }
        }
        _ => ("no change".into(), ""),
    }
}
