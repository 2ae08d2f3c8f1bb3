//! Parses an operator's request for a restore.

mod bulk;
mod disk;
mod files;
pub(super) mod plan;
mod preview;

use outrider_control::protection::flaws;
use outrider_control::schedule;
use outrider_proto::ids::{JobId, VmKey};
use outrider_proto::model::HostFeature;
use outrider_proto::rpc;
use outrider_proto::source::GUEST_PREFIX;
use outrider_proto::standby::is_standby_name;
use outrider_proto::workload::WorkloadAction;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{NewJob, Restore, RestoreKind, RestoreOptions, Work};
use outrider_state::points::Point;
use outrider_state::points::test_restores::is_test_vm;
use outrider_state::{State, levels};
use tonic::Status;

use super::names::{self, NameError};
use super::refusals::{named, no_host};
use crate::leader::new_job;

/// Like [`job`], but refuses a point from which no VM can be created. A restore in place would
/// otherwise cost the VM its change tracking before it fails.
pub(super) fn feasible_job(state: &State, r: rpc::RestoreRequest) -> Result<NewJob, Status> {
    let job = job(state, r)?;
    let Work::Restore(restore) = &job.work else { return Ok(job) };
    match state.points.get(&restore.point).and_then(flaws::disks_only_refusal) {
        Some(refusal) => Err(Status::failed_precondition(refusal)),
        None => check_target(state, restore).map(|()| job),
    }
}

/// Refuses a host that cannot make a VM of the point, and options that do not apply to a machine.
fn check_target(state: &State, restore: &Restore) -> Result<(), Status> {
    require_hypervisor(state, &restore.host)?;
    let kind = state.points.get(&restore.point).map(Point::workload_kind);
    if kind.is_none_or(|kind| kind.supports(WorkloadAction::RestoreInPlace)) {
        return Ok(());
    }
    if restore.options.keep_guid
        || restore.options.overwrite
        || restore.kind == RestoreKind::Instant
    {
        return Err(Status::failed_precondition(
            "a machine is restored only as a new VM, which starts when its disks are written: leave out --instant, --keep-guid, --overwrite and --replace",
        ));
    }
    require(
        state,
        &restore.host,
        HostFeature::MachineRestore,
        "make a VM of a machine: choose a Hyper-V or libvirt host with an agent of this release",
    )
}

/// The restore job, if the point, the host and the names are valid.
pub(super) fn job(state: &State, r: rpc::RestoreRequest) -> Result<NewJob, Status> {
    if !r.new_name.is_empty() {
        names::check_name("VM", &r.new_name).map_err(named)?;
    }
    if is_standby_name(&r.new_name) || is_test_vm(&r.new_name) {
        return Err(Status::invalid_argument(format!(
            "a VM named {:?} would pass for a standby or a test VM, and never be backed up: \
             choose another name",
            r.new_name
        )));
    }
    if r.with_checkpoints && !r.checkpoint.is_empty() {
        return Err(Status::invalid_argument(
            "a VM is restored with its checkpoints, or as it was at one of them: choose one",
        ));
    }
    if r.instant && r.with_checkpoints {
        return Err(Status::invalid_argument(
            "a VM that runs from its recovery point comes back without its checkpoints: choose one of the two",
        ));
    }
    if let Some(check) = r.boot_check.as_ref().filter(|check| !check.port.is_empty()) {
        check.port.parse::<outrider_proto::model::GuestPort>().map_err(Status::invalid_argument)?;
    }
    let point = names::point(state, &r.point_id, &r.vm).map_err(named)?;
    // Under the workload's name, a point of a branch can take the place of the current instance.
    let current = Some(state.workloads.current(point.origin())).filter(|current| {
        (r.overwrite || !r.replace.is_empty())
            && !state.vms.contains_key(&point.vm)
            && state.workloads.lineage(current).is_some()
            && state.vms.get(*current).is_some_and(|vm| vm.name == r.new_name)
    });
    let vm = current.unwrap_or(&point.vm);
    let host = match (&r.to_host, state.vms.get(vm)) {
        (host, _) if !host.is_empty() => host.clone(),
        (_, Some(vm)) => vm.host.clone().ok_or_else(|| no_host(point))?,
        (_, None) => return Err(no_host(point)),
    };
    let host = names::host(state, &host).map_err(named)?;
    let name = match r.new_name.is_empty() {
        true if point.workload_kind().supports(WorkloadAction::RestoreInPlace) => {
            point.vm_name.clone()
        }
        true => {
            format!("{}-restored", point.vm_name.trim_start_matches(GUEST_PREFIX).replace(':', "-"))
        }
        false => r.new_name,
    };
    let mut replace = replaced(state, &r.replace, &name, &host)?;
    // By itself, a host replaces only the instance that was backed up.
    if r.overwrite && replace.is_empty() && vm != point.origin() && state.tracks_workloads() {
        replace = replaced(state, &vm.to_string(), &name, &host).unwrap_or_default();
    }
    // A host can only keep the GUID in the point. It does not see that a VM with another one is the
    // same workload, and would start a second one beside it.
    let successor = state.vms.get(vm).filter(|current| {
        r.keep_guid
            && vm.guid != point.origin().guid
            && current.gone_since_ms.is_none()
            && state.hosts.get(&host).is_some_and(|host| host.realm == vm.realm)
            && state.tracks_workloads()
    });
    if let Some(current) = successor.filter(|_| replace != vm.guid.to_string()) {
        return Err(Status::failed_precondition(format!(
            "VM {:?} exists on host {}: replace it there under that name with --overwrite, or \
             restore a copy without --keep-guid",
            current.name,
            current.host.as_deref().unwrap_or("-")
        )));
    }
    let options = RestoreOptions {
        keep_guid: r.keep_guid && successor.is_none(),
        overwrite: r.overwrite || !replace.is_empty(),
        replace,
        // An agent that cannot run it from the point starts it at the end.
        power_on: r.power_on || r.instant,
        highly_available: r.highly_available,
        switches: r.switches.into_iter().map(|s| (s.from, s.to)).collect(),
        disconnect: r.disconnect,
        discard_saved_state: r.discard_saved_state,
        zero_lost: r.zero_lost,
        with_checkpoints: r.with_checkpoints,
        checkpoint: r.checkpoint,
        // The old disks may have what the point has lost.
        keep_replaced: r.keep_replaced || r.zero_lost,
        boot_check: r.boot_check.map(Into::into),
        volume: String::new(),
        ..RestoreOptions::default()
    };
    let restore = Restore {
        kind: if r.instant { RestoreKind::Instant } else { RestoreKind::Vm },
        folder: names::host_folder(r.target_folder)?,
        options,
        ..Restore::copy(point.id, point.manifest, host, name)
    };
    Ok(new_job(vm.clone(), None, |_| Work::Restore(Box::new(restore))))
}

fn require_hypervisor(state: &State, name: &str) -> Result<(), Status> {
    match state.hosts.get(name).is_none_or(|host| host.capabilities().runs_vms()) {
        true => Ok(()),
        false => Err(Status::failed_precondition(format!(
            "host {name} has no hypervisor: choose another host, or use `outrider export`"
        ))),
    }
}

/// Refuses a way to restore that the hypervisor of a host does not offer. `lack` follows "cannot".
fn require(state: &State, name: &str, feature: HostFeature, lack: &str) -> Result<(), Status> {
    match state.hosts.get(name).filter(|host| !host.supports(feature)) {
        Some(host) if !host.capabilities().runs_vms() => Err(Status::failed_precondition(format!(
            "host {name} has no hypervisor, and cannot {lack}"
        ))),
        Some(host) => Err(Status::failed_precondition(format!(
            "host {name} runs {}, and cannot {lack}",
            host.hypervisor
        ))),
        None => Ok(()),
    }
}

/// The GUID of the VM that an operator names to be replaced. A name does not suffice: the VM that has
/// it may be another one than the operator thinks. The VM must have the `name` of the restored one, and
/// be on its `host`: agents of older releases replace whatever has the name there.
fn replaced(state: &State, id: &str, name: &str, host: &str) -> Result<String, Status> {
    if id.is_empty() {
        return Ok(String::new());
    }
    let is_meant =
        |key: &VmKey| key.to_string() == id || key.guid.to_string().eq_ignore_ascii_case(id);
    let meant: Vec<(&VmKey, &Vm)> = state.vms.iter().filter(|(key, _)| is_meant(key)).collect();
    let is_there = |vm: &Vm| vm.name == name && vm.host.as_deref().is_none_or(|at| at == host);
    if let Some((key, _)) = meant.iter().find(|(_, vm)| is_there(vm)) {
        return Ok(key.guid.to_string());
    }
    let Some((_, vm)) = meant.first() else {
        return Err(named(NameError::UnknownVm(id.to_owned())));
    };
    Err(Status::invalid_argument(format!(
        "VM {id} is {:?} on host {}, and the restored one is to be {name:?} on host {host}: it can only replace a VM with its \
         name on its host; choose both with --name and --to-host",
        vm.name,
        vm.host.as_deref().unwrap_or("-")
    )))
}

/// Whether the host removes already what a restore wrote. Cancelling it again would end the job at once.
pub(super) fn is_undone(state: &State, job: JobId) -> bool {
    let work = state.jobs.get(job).map(|job| &job.work);
    matches!(work, Some(Work::Restore(restore)) if restore.rollback.is_some())
}

/// Refuses to cancel a restore whose VM may run from the recovery point: it would lose its disks, so it
/// has to be removed. With `discard`, the operator wants that, and nothing else may be cancelled.
pub(super) fn may_cancel(state: &State, job: JobId, discard: bool) -> Result<(), Status> {
    if state.job_log.storage_job(job).is_some() {
        return Err(Status::failed_precondition(format!(
            "job {job} belongs to the storage nodes, which repeat their work until it is done; \
             `outrider target edit NAME --bandwidth-limit 0` pauses a target"
        )));
    }
    let Some(job) = state.jobs.get(job) else { return Ok(()) };
    match &job.work {
        Work::Restore(restore) if restore.kind == RestoreKind::Instant && discard => {
            // Older members would end the job, and the VM would stay.
            match state.members.level >= levels::ROLLBACKS {
                true => Ok(()),
                false => Err(Status::failed_precondition(
                    "a VM that runs from its recovery point can be discarded when all coordinators run this release",
                )),
            }
        }
        Work::Restore(restore)
            if restore.rollback.is_none() && schedule::is_instant_recovery_active(state, job) =>
        {
            Err(Status::failed_precondition(format!(
                "VM {:?} on host {} runs from the recovery point until this job has written its disks: wait for that with \
                 `outrider instant finish {id}`, or remove the VM with all that it has written: `outrider instant discard {id}`",
                restore.name,
                restore.host,
                id = job.id
            )))
        }
        _ if discard => Err(Status::failed_precondition(format!(
            "job {id} is not a VM that runs from its recovery point; `outrider instant list` shows those, `outrider job cancel {id}` \
             ends other jobs",
            id = job.id
        ))),
        _ => Ok(()),
    }
}
