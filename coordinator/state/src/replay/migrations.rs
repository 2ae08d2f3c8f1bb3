//! Derives what a stored state lacks, when its level rises.

use std::collections::BTreeMap;

use super::{Release, V0_2, V0_3, V0_4};
use crate::State;
use crate::parts::{Handover, StatePart};
use crate::workloads::{Branch, BranchKind, Lineage};

pub(crate) fn migrate(state: &mut State, level: u32) {
    let passes =
        |state: &State, release: Release| state.predates(release) && level >= release as u32;

    if passes(state, V0_2) {
        for (vm, group) in state.groups_of_vms_with_points() {
            state.points.regroup(&vm, group, |_| true);
        }
    }
    if passes(state, V0_3) {
        state.complete_target_histories();
    }
    if passes(state, V0_4) {
        derive_lineages(state);
    }
}

/// The lineages follow from inherited points and from failovers. No point changes its history.
fn derive_lineages(state: &mut State) {
    let branches = discarded_branches(state);
    let is_over = |key| {
        !state.vms.contains_key(key) && state.points.of(key).next().is_none()
            || branches.iter().any(|branch| branch.vm == *key)
    };
    let mut lineages = Vec::new();
    for key in state.vms.keys() {
        let origins = state.history(key).into_iter().filter_map(|point| point.taken_of.as_ref());
        let mut instances = Vec::from_iter(origins.filter(|key| is_over(*key)).cloned());
        instances.dedup();
        // A failover has moved the earlier points of the original to its standby.
        let side = (!instances.is_empty()).then(|| state.standbys.of(key)).flatten();
        instances.push(side.map_or(key, |(original, _)| original).clone());
        lineages.extend((instances.len() > 1).then_some(instances));
    }
    for instances in lineages {
        state.workloads.adopt(Lineage { instances, branches: Vec::new() });
    }
    for (from, to) in state.workloads.clone().former() {
        state.pass_on(Handover { from, to, overwrites: false });
        state.move_copies(from, to, |_| false);
    }
    for branch in branches {
        let Some(origin) = branch.origins.first().cloned() else { continue };
        // No point tells any longer which instance was the other side.
        if state.workloads.lineage(&origin).is_none() {
            let instances = vec![origin.clone(); 2];
            state.workloads.adopt(Lineage { instances, branches: Vec::new() });
        }
        state.move_copies(&origin, &branch.vm, |_| false);
        state.workloads.edit_branches(&origin, |branches| branches.push(branch));
    }
    for (original, standby) in state.standbys.vms.clone() {
        if let Some(failover) = &standby.failover {
            state.hand_to_standby(&original, &failover.active, failover.since_ms);
        }
    }
}

/// What the ended failovers have set aside. Only the names tell.
fn discarded_branches(state: &State) -> Vec<Branch> {
    let mut histories = BTreeMap::<_, Vec<_>>::new();
    for point in state.stored_points() {
        if BranchKind::of_label(&point.vm_name).is_some()
            && !state.vms.contains_key(&point.vm)
            && !state.is_failed_over(&point.vm)
        {
            histories.entry(&point.vm).or_default().push(point);
        }
    }
    let branches = histories.into_iter().map(|(vm, points)| Branch {
        origins: points.iter().map(|point| point.origin().clone()).collect(),
        until_ms: points.iter().map(|point| point.taken_ms).max(),
        ..Branch::new(vm, &points[0].vm_name, &points, u64::MAX)
    });
    branches.collect()
}
