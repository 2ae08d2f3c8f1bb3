//! Decides between VMs of one name in a request. Pure.
//!
//! A VM that is restored gets a new id, and its predecessor stays on the list with its recovery
//! points. After a second loss, both are lost and have the same name.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::VmKey;
use outrider_proto::shell::quote;
use outrider_state::State;
use outrider_state::inventory::vms::is_primary;
use outrider_state::jobs::{Continuation, Work};
use outrider_state::points::order;

use super::selection::SelectedVm;
use crate::api::operator::names::with_latest_point;

/// Leaves out the members of a group that another member has replaced, and blocks those that a VM
/// outside the group has replaced.
pub(super) fn drop_predecessors(state: &State, chosen: &mut Vec<SelectedVm<'_>>, before_ms: u64) {
    let mut by_name: BTreeMap<&str, Vec<&VmKey>> = BTreeMap::new();
    for (key, vm) in
        state.vms.iter().filter(|(key, vm)| is_primary(key) && !vm.duplicate && !vm.is_clone)
    {
        by_name.entry(&vm.name).or_default().push(key);
    }
    let members: BTreeMap<VmKey, usize> =
        chosen.iter().enumerate().filter_map(|(at, c)| Some((c.vm.clone()?, at))).collect();
    let mut dropped = BTreeSet::new();
    for (old, at) in &members {
        let namesakes = by_name.get(chosen[*at].vm_name.as_str()).into_iter().flatten().copied();
        let heirs = namesakes.filter(|new| *new != old && replaces(state, new, old));
        let newest =
            order::sorted(heirs.filter_map(|new| state.latest_before(new, before_ms))).pop();
        let Some(new) = newest.map(|point| &point.vm) else { continue };
        if let Some(heir) = members.get(new) {
            dropped.insert(old);
            chosen[*heir].remarks.push(format!(
                "an earlier VM of this name is left out: {}; `outrider restore --vm {} --name NAME` restores it",
                with_latest_point(state, old),
                quote(old)
            ));
        } else {
            chosen[*at].point = Err(format!(
                "a later VM of this name is not in the group: {}; choose with `outrider restore --vm {}` or `--vm {}`",
                with_latest_point(state, new),
                quote(new),
                quote(old)
            ));
        }
    }
    chosen.retain(|chosen| chosen.vm.as_ref().is_none_or(|vm| !dropped.contains(vm)));
}

/// Whether a VM continues another one of its name: its history begins after the other's has ended,
/// and it was restored for the other, or appeared when the other was gone.
fn replaces(state: &State, new: &VmKey, old: &VmKey) -> bool {
    let Some(first_point) = state.history(new).first().copied() else { return false };
    let Some(last_point) = state.history(old).pop() else { return false };
    let (Some(new_vm), Some(old_vm)) = (state.vms.get(new), state.vms.get(old)) else {
        return false;
    };

    let old_host = old_vm.host.as_ref().and_then(|host| state.hosts.get(host));
    let is_lost = old_vm.gone_since_ms.is_some() || old_host.is_none_or(|host| !host.up);
    let came_later = !state.is_off(old_vm)
        && old_vm.gone_since_ms.is_some_and(|gone_ms| gone_ms <= new_vm.first_seen_ms);

    order::is_later(first_point, last_point)
        && (came_later || is_lost && was_restored_for(state, new, old))
}

/// The copy of a drill was restored from its original, but not for it.
fn was_restored_for(state: &State, new: &VmKey, old: &VmKey) -> bool {
    state.jobs.iter().any(|job| {
        let Work::Restore(restore) = &job.work else { return false };

        job.vm == *old
            && job.restored_vm.as_ref() == Some(new)
            && restore.options.continues != Continuation::Nothing
    })
}
