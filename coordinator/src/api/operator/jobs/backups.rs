//! Selects the VMs that an operator's request backs up, and explains why others are skipped.

use outrider_api as api;
use outrider_control::runs::members::without_replaced;
use outrider_control::schedule::MAX_MIGRATION_GAP_MS;
use outrider_control::schedule::timing::span;
use outrider_proto::error_code;
use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::status::status;
use outrider_proto::workload::WorkloadAction;
use outrider_state::State;
use outrider_state::jobs::{JobEnd, JobStage};
use tonic::Status;

use crate::api::operator::names;
use crate::api::operator::refusals::{named, refuse_replica, unworkable};

/// The result of a request.
#[derive(Debug, Default)]
pub(crate) struct BackupSelection {
    /// Set if the request is for a run of this whole group.
    pub(crate) run_of: Option<GroupId>,
    pub(crate) vms: Vec<VmKey>,
    /// Members of the group that cannot be backed up, each with the reason.
    pub(crate) skipped: Vec<(VmKey, Status)>,
}

/// Selects the VMs of a request.
///
/// # Errors
/// What is wrong with the request, or with the single VM that it names.
pub(crate) fn choose(
    state: &State,
    request: &api::BackupRequest,
    now_ms: u64,
) -> Result<BackupSelection, Status> {
    let compares = request.kind == api::BackupKind::ConsistencyCheck;
    let action = if compares { WorkloadAction::Compare } else { WorkloadAction::BackUp };
    match (request.vm.as_str(), request.group.as_str()) {
        (vm, "") if !vm.is_empty() => {
            let key = names::vm_at_work(state, vm).map_err(named)?;
            if compares && !state.kind_of(&key).supports(action) {
                return Err(Status::failed_precondition(format!(
                    "{vm:?} has no disks to compare: use `outrider verify restore`"
                )));
            }
            match refuse_replica(state, &key, vm).or_else(|| hindrance(state, &key, now_ms)) {
                Some(error) => Err(error),
                None => Ok(BackupSelection { vms: vec![key], ..BackupSelection::default() }),
            }
        }
        ("", group) if !group.is_empty() => {
            let id = names::group(state, group).map_err(named)?;
            let mut members = without_replaced(state, state.members(id));
            // What programs send is not part of a run. It is named only if nothing else is left.
            let is_run = |key: &VmKey| state.vms.get(key).is_none_or(|vm| !vm.traits.is_pushed);
            if members.iter().any(is_run) {
                members.retain(is_run);
            }
            members.retain(|key| state.kind_of(key).supports(action));
            if members.is_empty() {
                return Err(status(
                    &error_code::UNKNOWN_VM,
                    format!(
                        "protection group {group:?} holds no VM right now; list the VMs with `outrider vm list`"
                    ),
                ));
            }
            let wanted = members.into_iter().filter(|vm| !request.failed_only || failed(state, vm));
            let run_of = (!request.failed_only).then_some(id);
            let mut chosen = BackupSelection { run_of, ..BackupSelection::default() };
            for vm in wanted {
                match hindrance(state, &vm, now_ms) {
                    Some(error) => chosen.skipped.push((vm, error)),
                    None => chosen.vms.push(vm),
                }
            }
            if chosen.vms.is_empty() && chosen.skipped.is_empty() {
                return Err(Status::failed_precondition(format!(
                    "the last run of each VM of protection group {group:?} succeeded: there is nothing to repeat"
                )));
            }
            Ok(chosen)
        }
        _ => Err(Status::invalid_argument("name either a VM or a protection group")),
    }
}

/// Why a VM cannot be backed up now. If only its host is unreachable, the job waits instead.
fn hindrance(state: &State, key: &VmKey, now_ms: u64) -> Option<Status> {
    if let Some(error) = unworkable(state, key) {
        return Some(error);
    }
    let vm = state.vms.get(key)?;
    if vm.traits.is_pushed {
        return Some(Status::failed_precondition(format!(
            "stream {:?} has no command in its agent's configuration: send it with `outrider backup stream` on its host",
            vm.name
        )));
    }
    let passed = now_ms.saturating_sub(vm.gone_since_ms?);
    if passed < MAX_MIGRATION_GAP_MS && !state.is_off(vm) {
        return None;
    }
    let (name, passed) = (&vm.name, span(passed));
    let sentence = if state.is_off(vm) {
        format!(
            "VM {name:?} is off (for {passed}); QEMU hosts back VMs up only while they run: start it first"
        )
    } else {
        format!("VM {name:?} has been on no host for {passed}: start it or restore it first")
    };
    Some(status(&error_code::VM_UNAVAILABLE, sentence))
}

/// Whether the VM's last run failed.
fn failed(state: &State, vm: &VmKey) -> bool {
    let last = state.jobs.last_backup(vm);
    last.is_some_and(|job| matches!(job.stage, JobStage::Ended { end: JobEnd::Failed, .. }))
}

/// Converts skipped VMs for the reply.
pub(crate) fn skipped(state: &State, skipped: Vec<(VmKey, Status)>) -> Vec<api::SkippedVm> {
    let shown = skipped.into_iter().map(|(key, error)| api::SkippedVm {
        name: state.vms.get(&key).map(|vm| vm.name.clone()).unwrap_or_default(),
        vm: key.to_string(),
        reason: outrider_proto::status::detail(&error)
            .map_or_else(|| error.message().to_owned(), |detail| detail.message),
    });
    shown.collect()
}

#[cfg(test)]
mod tests {
    use outrider_state::Change;
    use outrider_state::groups::change::GroupChange;
    use outrider_state::groups::{BackupPolicy, Group};
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_vm_that_is_off_is_skipped_with_the_reason_and_others_of_its_group_are_not() {
        let mut w = World::new();
        let (off, on) = (w.vm(1, "hv1"), w.vm(2, "hv2"));
        w.state.hosts.get_mut("hv1").expect("a host").hypervisor = "qemu".into();
        let group = Group {
            patterns: vec!["*".into()],
            ..Group::new("all".into(), BackupPolicy::default(), 1)
        };
        let create = GroupChange::Create {
            id: GroupId::random(),
            group: Box::new(group),
            take: false,
            keys: None,
        };
        w.apply(Change::Group(Box::new(create)));
        w.apply(Change::VmGone { vm: off.clone() });
        let choose = |vm: &str, group: &str, failed_only| {
            let request = api::BackupRequest {
                vm: vm.into(),
                group: group.into(),
                failed_only,
                ..Default::default()
            };
            choose(&w.state, &request, w.now)
        };
        let error = choose("vm1", "", false).expect_err("it cannot be backed up");
        assert!(
            error.message().contains("is off") && error.message().contains("start it"),
            "{error}"
        );
        let chosen = choose("", "all", false).expect("one of them can");
        assert_eq!(chosen.vms, [on]);
        assert_eq!(skipped(&w.state, chosen.skipped)[0].name, "vm1");
        assert!(choose("", "all", true).is_err(), "none has failed");
    }
}
