//! Decides between VMs of one name in a request. Pure.
//!
//! A VM that is restored gets a new id, and its predecessor stays on the list with its recovery
//! points. After a second loss, both are lost and have the same name.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::ids::VmKey;
use outrider_proto::shell::quote;
use outrider_state::State;
use outrider_state::inventory::vms::is_primary;
use outrider_state::points::order;

use super::chosen::SelectedVm;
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
/// and it was restored from the other, or the other was gone by then.
fn replaces(state: &State, new: &VmKey, old: &VmKey) -> bool {
    let (first, last) = (state.history(new).first().copied(), state.history(old).pop());
    let (Some(first), Some(last), Some(vm)) = (first, last, state.vms.get(old)) else {
        return false;
    };
    let is_lost = vm.gone_since_ms.is_some()
        || vm.host.as_ref().and_then(|host| state.hosts.get(host)).is_none_or(|host| !host.up);
    let was_gone =
        vm.gone_since_ms.is_some_and(|since| since <= first.committed_ms) && !state.is_off(vm);
    let restored =
        || state.jobs.iter().any(|job| job.vm == *old && job.restored_vm.as_ref() == Some(new));
    order::is_later(first, last) && (was_gone || is_lost && restored())
}

/// For each VM, why it cannot have its name: another VM of the request, with a later recovery
/// point, is to have it.
pub(super) fn name_conflicts(state: &State, all: &[SelectedVm<'_>]) -> Vec<Option<String>> {
    let mut owners = BTreeMap::new();
    for (at, chosen) in all.iter().enumerate() {
        let Ok(point) = chosen.point else { continue };
        let owner = owners.entry(&chosen.name).or_insert((at, point));
        if order::is_later(point, owner.1) {
            *owner = (at, point);
        }
    }
    let conflict = |(at, chosen): (usize, &SelectedVm<'_>)| {
        let (_, other) = owners.get(&chosen.name).filter(|(owner, _)| *owner != at)?;
        Some(format!(
            "another VM of this request is restored as {:?}, too: {}; give this one, {}, another name in a map",
            chosen.name,
            with_latest_point(state, &other.vm),
            with_latest_point(state, chosen.vm.as_ref()?)
        ))
    };
    all.iter().enumerate().map(conflict).collect()
}
