//! Which members of a group a run counts, and why it leaves one out.

use std::collections::HashSet;

use outrider_proto::ids::{GroupId, JobId, VmKey};
use outrider_state::groups::runs::{OmissionReason, RollCall};
use outrider_state::inventory::vms::Vm;
use outrider_state::{Change, State};

/// Drops members that are gone if the group has a VM of the same name on a host, as after a restore
/// under a new id. A run does not miss them.
pub fn without_replaced(state: &State, mut members: Vec<VmKey>) -> Vec<VmKey> {
    let vms = members.iter().filter_map(|key| state.vms.get(key));
    let present: HashSet<&str> =
        vms.filter(|vm| vm.gone_since_ms.is_none()).map(|vm| vm.name.as_str()).collect();
    members.retain(|key| {
        let gone = state.vms.get(key).filter(|vm| vm.gone_since_ms.is_some() && !state.is_off(vm));
        gone.is_none_or(|vm| !present.contains(vm.name.as_str()))
    });
    members
}

/// Why no host can be given work on the VM.
pub(crate) fn obstacle(state: &State, vm: &Vm) -> Option<OmissionReason> {
    if vm.is_workable() {
        None
    } else if vm.duplicate {
        Some(OmissionReason::Duplicate)
    } else if vm.backup_blocker().is_some() {
        Some(OmissionReason::Refused)
    } else if state.is_off(vm) {
        Some(OmissionReason::Off)
    } else {
        Some(OmissionReason::NoHost)
    }
}

/// The record of a run that an operator has asked for. `None` if it has no job, or a member of the
/// coordinators cannot record runs yet.
pub fn requested_run<'k>(
    state: &State,
    group: GroupId,
    operator: &str,
    jobs: Vec<JobId>,
    skipped: impl Iterator<Item = &'k VmKey>,
) -> Option<Change> {
    let with_reason = |key: &VmKey| {
        let reason = state.vms.get(key).and_then(|vm| obstacle(state, vm));
        let busy = state.jobs.active(key).map(|_| OmissionReason::Busy);
        (key.clone(), reason.or(busy).unwrap_or(OmissionReason::Refused))
    };
    let roll_call = RollCall {
        id: *jobs.first()?,
        requested_by: Some(operator.to_owned()),
        left_out: skipped.map(with_reason).collect(),
    };

    let record = Change::RecordRun { group, jobs, roll_call };
    state.members.knows(&record).then_some(record)
}
