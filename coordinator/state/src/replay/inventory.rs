//! Hosts and VMs, before 0.6.

use outrider_proto::ids::{VmIncarnation, VmKey};
use outrider_proto::model::{Capabilities, HostFeature};

use super::{V0_1, V0_3, V0_4, V0_5};
use crate::inventory::forget::{ORPHANS_REASON, kept};
use crate::jobs::Work;
use crate::parts::Handover;
use crate::parts::rules::pass_on;
use crate::{Change, Outcome, Refusal, State};

pub(super) fn apply(state: &mut State, before: &State, change: Change, now: u64) -> Outcome {
    match change {
        Change::Enrol(request) if state.predates(V0_1) => {
            let outcome = state.enrol(*request, now);
            state.enrolment.revoked.clone_from(&before.enrolment.revoked);
            outcome
        }
        Change::HostAttached(mut host) if state.predates(V0_3) => {
            host.capabilities.iter_mut().for_each(|reported| reported.features.clear());
            state.host_attached(host, now)
        }
        Change::VmSeen(ref report) => {
            let key = report.vm.clone();
            let outcome = state.change(change, now);
            drop_later_facts(state, before, &key);
            outcome
        }
        Change::VmPlaced { vm, host } if state.predates(V0_5) => {
            place(state, before, &vm, &host, now)
        }
        Change::VmPlaced { .. } | Change::VmRelocated { .. } => {
            relocate(state, before, change, now)
        }
        Change::RoleLeft { vm } if state.predates(V0_5) => state.leave_role(&vm, now),
        Change::ForgetVm { vm } if state.predates(V0_5) => forget(state, before, &vm, now),

        // No restored VM takes the place of the one that has gone.
        Change::VmAbsent { .. } if state.predates(V0_1) => keep_places(state, before, change, now),
        Change::ForgetHost { .. } | Change::Distrust(_) if state.predates(V0_4) => {
            keep_places(state, before, change, now)
        }
        // The last point of the one that has gone is not held.
        Change::VmAbsent { .. } | Change::ForgetHost { .. } | Change::Distrust(_)
            if state.predates(V0_5) =>
        {
            let outcome = state.change(change, now);
            state.retention.holds.clone_from(&before.retention.holds);
            outcome
        }

        // A clone takes the place of a VM whose waiting backup has a checkpoint.
        Change::InheritVm { ref vm, ref from }
            if state.predates(V0_3) && state.is_clone_of(vm, from) =>
        {
            let tasks = std::mem::take(&mut state.cleanup_tasks);
            let outcome = state.change(change, now);
            let new_tasks = std::mem::replace(&mut state.cleanup_tasks, tasks);
            state.cleanup_tasks.extend(new_tasks);
            outcome
        }
        change => state.change(change, now),
    }
}

fn drop_later_facts(state: &mut State, before: &State, key: &VmKey) {
    let earlier = before.vms.get(key);
    let Some(vm) = state.vms.get_mut(key) else { return };

    if before.predates(V0_1) && earlier.is_none() {
        vm.incarnation = VmIncarnation(1);
    }
    vm.started_ms = earlier.and_then(|earlier| earlier.started_ms);
}

/// No return is recorded, no restore follows the VM, and no group follows a reversed replication.
fn place(state: &mut State, before: &State, key: &VmKey, host: &str, now: u64) -> Outcome {
    let outcome = state.noting_dropout(key, now, |state| state.vm_placed(key, host, now));

    if let (Some(vm), Some(earlier)) = (state.vms.get_mut(key), before.vms.get(key)) {
        vm.returned_ms = earlier.returned_ms;
        vm.moved_back_ms = earlier.moved_back_ms;
    }

    for earlier in before.jobs.restores().filter(|job| matches!(job.work, Work::Restore(_))) {
        if let Some(job) = state.jobs.get_mut(earlier.id) {
            job.followed_vm.clone_from(&earlier.followed_vm);
            job.work.clone_from(&earlier.work);
        }
    }
    outcome
}

fn relocate(state: &mut State, before: &State, change: Change, now: u64) -> Outcome {
    let outcome = match change {
        // Only the place in a group moves.
        Change::VmRelocated { vm, from } if state.predates(V0_4) => {
            let target = state.relocation_target(&from).filter(|_| state.group_of(&from).is_some());
            if target.as_ref() != Some(&vm) {
                let why = "it has changed since it seemed to have moved".to_owned();
                return Refusal::NotHeir { vm, why }.into();
            }
            state.pass_group_on(&from, &vm);
            Outcome::Done
        }
        change => state.change(change, now),
    };

    // The VM that has moved away stays paused.
    let paused_vms = before.vms.iter().filter(|(_, vm)| vm.paused.is_some());
    for (key, earlier) in paused_vms.filter(|(_, vm)| vm.relocated_to.is_none()) {
        if let Some(vm) = state.vms.get_mut(key).filter(|vm| vm.relocated_to.is_some()) {
            vm.paused.clone_from(&earlier.paused);
        }
    }
    outcome
}

/// Any cleanup task keeps a VM on the list.
fn forget(state: &mut State, before: &State, key: &VmKey, now: u64) -> Outcome {
    let is_gone = state.vms.get(key).is_some_and(|vm| vm.gone_since_ms.is_some());
    let is_former_instance = is_gone && state.workloads.current(key) != key;

    if !is_former_instance {
        if let Some(refusal) = state.stays_on_the_list(key) {
            return refusal.into();
        }
        if state.cleanup_tasks.values().any(|task| task.vm == *key) {
            return kept(key, ORPHANS_REASON).into();
        }
    }

    // The log of a database stays listed.
    if state.predates(V0_4) {
        state.yield_to_restored(key, now);
        state.take_off_the_list(key);
        return Outcome::Done;
    }

    let outcome = state.forget_vm(key, now);
    state.retention.holds.clone_from(&before.retention.holds);
    outcome
}

fn keep_places(state: &mut State, before: &State, change: Change, now: u64) -> Outcome {
    let outcome = state.change(change, now);

    for (id, earlier) in &before.groups {
        if let Some(group) = state.groups.get_mut(id) {
            group.vms.clone_from(&earlier.vms);
            group.own_policies.clone_from(&earlier.own_policies);
        }
    }
    state.exclusions.clone_from(&before.exclusions);
    state.offsite.histories.clone_from(&before.offsite.histories);
    outcome
}

/// See [`super::OldRule::HistoriesFollowNames`].
pub(crate) fn pass_history(state: &mut State, from: &VmKey, to: &VmKey, now: u64) {
    if !state.predates(V0_4) {
        return state.succeed(from, to, now);
    }

    state.edit_points(from, |point| point.pass_to(to));
    pass_on::copied(&mut state.test_restores, Handover { from, to, overwrites: false });
    state.stand_in(from, to);
    state.take_off_the_list(from);
}

/// Of a host whose record has only the name of its hypervisor, until its agent attaches again.
pub(crate) fn capabilities_of(hypervisor: &str) -> Capabilities {
    let is_hyperv = hypervisor == "hyperv";
    let hyperv_features = [
        HostFeature::DiskAttachment,
        HostFeature::GuestFileCopy,
        HostFeature::CheckpointTrees,
        HostFeature::ClusterRoles,
    ];
    let features = hyperv_features.into_iter().filter(|_| is_hyperv);

    Capabilities {
        lists_stopped_vms: hypervisor != "qemu",
        shared_storage: is_hyperv,
        restores: vec![hypervisor.to_owned()],
        stable_disk_ids: false,
        features: features.map(|feature| feature.as_str().to_owned()).collect(),
    }
}
