//! The VMs that a request names, each with its recovery point. Pure.

use std::collections::BTreeSet;

use outrider_api as api;
use outrider_control::restores::Selection;
use outrider_proto::ids::VmKey;
use outrider_proto::workload::WorkloadAction;
use outrider_state::State;
use outrider_state::inventory::vms::Vm;
use outrider_state::points::Point;
use outrider_state::points::choice::{DoubtReason, PointChoice, PointDoubt};
use tonic::Status;

use super::namesakes::drop_predecessors;
use crate::MAX_RESTORES;
use crate::api::operator::names;
use crate::api::operator::refusals::named;

/// A VM of the request.
#[derive(Debug)]
pub(super) struct SelectedVm<'s> {
    pub(super) wanted: api::BulkRestoreVm,
    pub(super) selection: Selection,
    /// The VM's name, or what was typed if there is no such VM.
    pub(super) vm_name: String,
    pub(super) vm: Option<VmKey>,
    /// The recovery point, or why there is none.
    pub(super) point: Result<&'s Point, String>,
    /// The key of the request that would give it a point.
    pub(super) option: Option<&'static str>,
    pub(super) remarks: Vec<String>,
}

/// What the points of a request are for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PointUse {
    Restore {
        now_ms: u64,
    },
    /// Their files are read.
    Reading,
    /// They are tested or verified, which does no harm with a doubtful point.
    Inspection,
}

impl PointUse {
    fn is_restore(self) -> bool {
        matches!(self, Self::Restore { .. })
    }
}

/// The VMs of a request. One that cannot be found is among them, with the reason.
///
/// # Errors
/// What is wrong with the request as a whole.
pub(super) fn select<'s>(
    state: &'s State,
    request: &api::BulkRestoreRequest,
    point_use: PointUse,
) -> Result<Vec<SelectedVm<'s>>, Status> {
    if request.vms.len() > MAX_RESTORES {
        return Err(Status::invalid_argument(format!(
            "a request names at most {MAX_RESTORES} VMs, not {}: split it",
            request.vms.len()
        )));
    }

    let is_alone = request.vms.len() == 1 && request.group.is_empty();
    let mut selected_vms = Vec::new();
    for wanted in &request.vms {
        let selection = if is_alone {
            Selection::Only
        } else if request.before_unix_ms > 0 || !wanted.point_id.is_empty() {
            Selection::ListedWithPoint
        } else {
            Selection::Listed
        };
        selected_vms.push(select_point(state, request, wanted.clone(), selection, point_use));
    }

    if !request.group.is_empty() {
        for wanted in members(state, request, point_use)? {
            selected_vms.push(select_point(
                state,
                request,
                wanted,
                Selection::GroupMember,
                point_use,
            ));
        }
        drop_successors(state, &mut selected_vms);
        if !request.test {
            drop_predecessors(state, &mut selected_vms, requested_time(request));
        }
    }

    if selected_vms.is_empty() {
        return Err(Status::invalid_argument("name the VMs to restore, or a group that has some"));
    }
    Ok(selected_vms)
}

/// The time before which the points must have been taken, Unix milliseconds.
fn requested_time(request: &api::BulkRestoreRequest) -> u64 {
    if request.before_unix_ms == 0 { u64::MAX } else { request.before_unix_ms }
}

fn members(
    state: &State,
    request: &api::BulkRestoreRequest,
    point_use: PointUse,
) -> Result<Vec<api::BulkRestoreVm>, Status> {
    let group = &request.group;
    let id = names::group(state, group).map_err(named)?;
    let mut members = state.members(id);
    let action = match (request.disks_only, request.hosts.is_empty()) {
        (true, _) => WorkloadAction::TestRestore,
        (false, true) => WorkloadAction::BootTest,
        (false, false) => WorkloadAction::RestoreVm,
    };
    // Such a caller only looks for the recovery points.
    let takes_all = !request.test && !point_use.is_restore();
    members.retain(|key| {
        takes_all
            || !request.test && !key.is_log()
            || state.kind_of(key).supports(action)
            || request.test && request.hosts.is_empty() && state.log_key(key).is_some()
    });
    members.sort_by_key(|key| state.vms.get(key).map(|vm| &vm.name));
    let wanted = members
        .into_iter()
        .map(|key| api::BulkRestoreVm { vm: key.to_string(), ..api::BulkRestoreVm::default() });
    let wanted: Vec<_> = wanted.collect();
    if wanted.is_empty() {
        return Err(Status::failed_precondition(format!("protection group {group:?} has no VMs")));
    }
    Ok(wanted)
}

/// Removes members without recovery points that have the name of another one: they were restored
/// from it, and a pattern of the group takes them in.
fn drop_successors(state: &State, chosen: &mut Vec<SelectedVm<'_>>) {
    let restorable: BTreeSet<String> = chosen
        .iter()
        .filter(|chosen| chosen.point.is_ok())
        .map(|chosen| chosen.vm_name.clone())
        .collect();
    chosen.retain(|chosen| {
        let has_points = chosen.vm.as_ref().is_some_and(|vm| state.points.of(vm).next().is_some());
        has_points || !restorable.contains(&chosen.vm_name)
    });
}

fn select_point<'s>(
    state: &'s State,
    request: &api::BulkRestoreRequest,
    wanted: api::BulkRestoreVm,
    selection: Selection,
    point_use: PointUse,
) -> SelectedVm<'s> {
    let mut selected = SelectedVm {
        vm_name: wanted.vm.clone(),
        vm: None,
        point: Err(String::new()),
        option: None,
        remarks: Vec::new(),
        wanted,
        selection,
    };

    if selected.wanted.point_id.is_empty() {
        match names::vm_to_restore(state, &selected.wanted.vm) {
            Ok(vm) if request.last_clean => {
                let clean = state.last_clean_point(&vm, requested_time(request));
                selected.remarks.extend(clean.iter().flat_map(|clean| clean.notes(state, true)));
                selected.point = clean.map(|clean| clean.point).map_err(|why| why.to_string());
                selected.vm = Some(vm);
            }
            Ok(vm) => {
                let mut limit_ms = requested_time(request);
                if request.before_change
                    && let Some(clean_ms) = state.last_clean_ms(&vm, limit_ms)
                {
                    limit_ms = limit_ms.min(clean_ms.saturating_add(1));
                } else if request.before_change {
                    let remark = "its data has no unusual change, so no later point is left out";
                    selected.remarks.push(remark.to_owned());
                }

                match choose(state, &vm, limit_ms, point_use) {
                    Some(choice) => {
                        selected.remarks.extend(choice.note());
                        selected.point = choice.beyond_doubt().map_err(|doubt| {
                            let reason;
                            (reason, selected.option) = refusal(&doubt, request, point_use);
                            reason
                        });
                    }
                    None => selected.point = Err(no_point(state, &vm, &selected.wanted.vm)),
                }
                selected.vm = Some(vm);
            }
            Err(error) => selected.point = Err(error.to_string()),
        }
    } else {
        let point = names::point(state, &selected.wanted.point_id, &selected.wanted.vm);
        let named_vm = || names::vm_to_restore(state, &selected.wanted.vm).ok();
        selected.vm = point.as_ref().ok().map(|point| point.vm.clone()).or_else(named_vm);
        selected.point = point.map_err(|error| error.to_string());
    }

    let listed_vm = selected.vm.as_ref().and_then(|vm| state.vms.get(vm));
    if let Ok(point) = selected.point {
        selected.vm_name.clone_from(&point.vm_name);
        selected.remarks.extend(listed_vm.and_then(|vm| off_remark(state, vm)));
    }
    if let Some(vm) = listed_vm {
        selected.vm_name.clone_from(&vm.name);
    }
    selected
}

fn choose<'s>(
    state: &'s State,
    vm: &VmKey,
    before_ms: u64,
    point_use: PointUse,
) -> Option<PointChoice<'s>> {
    match point_use {
        PointUse::Restore { .. } | PointUse::Reading => state.choose_point(vm, before_ms),
        PointUse::Inspection => state.newest_sound_point(vm, before_ms),
    }
}

/// The reason, and the key of the request that settles it.
fn refusal(
    doubt: &PointDoubt,
    request: &api::BulkRestoreRequest,
    point_use: PointUse,
) -> (String, Option<&'static str>) {
    let could_go_back = doubt.reason == DoubtReason::UnusualChange
        && point_use.is_restore()
        && !request.before_change;

    if could_go_back {
        let reason = format!("{doubt}; --before-change takes the point before each VM's change");
        (reason, Some("before_change"))
    } else if matches!(doubt.reason, DoubtReason::Finding(_)) {
        (doubt.to_string(), Some("last_clean"))
    } else {
        (doubt.to_string(), None)
    }
}

/// `typed_name` is what the operator has written for `vm`.
fn no_point(state: &State, vm: &VmKey, typed_name: &str) -> String {
    match state.points.of(vm).count() {
        0 => names::no_points(state, typed_name).to_string(),
        1 => "its only recovery point was taken later than the time given".to_owned(),
        count => format!("all of its {count} recovery points were taken later than the time given"),
    }
}

fn off_remark(state: &State, vm: &Vm) -> Option<String> {
    let host = vm.host.as_deref().unwrap_or_default();

    state.is_off(vm).then(|| {
        format!("it may only be turned off on host {host}, which lists VMs while they run")
    })
}

#[cfg(test)]
mod tests {
    use outrider_state::Outcome;
    use outrider_state::points::unusual_change::ChangeAssessment;
    use outrider_state::testing::{World, backed_up};

    use super::*;

    #[test]
    fn points_after_one_that_was_named_are_not_called_damaged() {
        let mut w = World::new();
        let (vm, first) = backed_up(&mut w, 1, "hv1");
        let (job, epoch) = w.leased(&vm, "hv1");
        assert!(matches!(w.commit(job, epoch), Outcome::Committed(_)));
        let wanted =
            api::BulkRestoreVm { point_id: first.to_string(), ..api::BulkRestoreVm::default() };
        let chosen =
            select_point(&w.state, &Default::default(), wanted, Selection::Only, PointUse::Reading);
        assert_eq!(chosen.point.map(|point| point.id), Ok(first));
        assert_eq!(chosen.remarks, Vec::<String>::new());
    }

    #[test]
    fn a_point_without_a_verdict_is_not_taken_for_one_before_a_change() {
        let mut w = World::new();
        let (vm, first) = backed_up(&mut w, 1, "hv1");
        let (job, epoch) = w.leased(&vm, "hv1");
        let Outcome::Committed(second) = w.commit(job, epoch) else { panic!("it commits") };
        let history = Default::default();
        let compare_with = Some(first);
        let pending = ChangeAssessment { history, passed_limit_bytes: None, compare_with };
        w.state.changes.pending.insert(vm.clone(), (second, pending));
        let choose = |before_change, point_use| {
            let vms = vec![api::BulkRestoreVm { vm: vm.to_string(), ..Default::default() }];
            let request = api::BulkRestoreRequest { vms, before_change, ..Default::default() };
            select(&w.state, &request, point_use).expect("valid").remove(0).point.map(|it| it.id)
        };

        assert_eq!(choose(false, PointUse::Inspection), Ok(second));
        for before_change in [false, true] {
            let refusal = choose(before_change, PointUse::Reading).expect_err("refused");
            assert!([first, second].iter().all(|id| refusal.contains(&id.to_string())));
        }
    }
}
