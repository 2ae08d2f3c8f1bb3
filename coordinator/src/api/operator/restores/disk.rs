//! Parses a request to restore one disk onto a host, and to attach it to a VM.

use outrider_control::protection::flaws;
use outrider_proto::ids::JobId;
use outrider_proto::model::{HostFeature, find_disk};
use outrider_proto::rpc;
use outrider_proto::workload::WorkloadAction;
use outrider_state::State;
use outrider_state::jobs::{DiskRestore, NewJob, Restore, RestoreKind, Work};
use tonic::Status;

use super::files::own_folder;
use crate::api::operator::names;
use crate::api::operator::refusals::{named, no_host};
use crate::leader::new_job;

pub(crate) fn job(state: &State, r: rpc::RestoreDiskRequest) -> Result<NewJob, Status> {
    let point = names::point(state, &r.point_id, &r.vm).map_err(named)?;
    let has_disks = point.workload_kind().supports(WorkloadAction::RestoreDisk);
    if let Some(why) = flaws::disks_only_refusal(point).filter(|_| !has_disks) {
        return Err(Status::failed_precondition(why));
    }
    let at =
        find_disk(point.disks.iter().map(|disk| (disk.id.clone(), disk.slot.as_str())), &r.disk);
    let disk = &point.disks
        [at.map_err(|e| Status::invalid_argument(format!("in recovery point {}, {e}", point.id)))?];
    let attach_to = match r.attach_to.as_str() {
        "" => None,
        name => Some(names::vm(state, name).map_err(named)?),
    };
    let target = attach_to.as_ref().and_then(|key| state.vms.get(key));
    let host = match target {
        Some(vm) => {
            let host = vm.host.clone().filter(|host| {
                vm.is_workable()
                    && (r.host.is_empty() || names::host(state, &r.host).as_ref() == Ok(host))
            });
            host.ok_or_else(|| {
                Status::failed_precondition(format!(
                    "VM {:?} is not available on {}; see `outrider vm list`, and leave the host open",
                    vm.name,
                    if r.host.is_empty() { "any host" } else { &r.host }
                ))
            })?
        }
        None if r.host.is_empty() => {
            state.vms.get(&point.vm).and_then(|vm| vm.host.clone()).ok_or_else(|| no_host(point))?
        }
        None => r.host,
    };
    let host = names::host(state, &host).map_err(named)?;
    super::require_hypervisor(state, &host)?;
    if attach_to.is_some() {
        let lack = "attach a disk to a VM; restore it into a folder, and attach it yourself";
        super::require(state, &host, HostFeature::DiskAttachment, lack)?;
    }
    let beside = target.and_then(|vm| vm.traits.folders.first());
    let parent =
        Some(&r.folder).filter(|folder| !folder.is_empty()).or(beside).ok_or_else(|| {
            Status::invalid_argument(
                "name a folder on the host for the disk, or a VM to attach it to",
            )
        })?;
    let id = JobId::random();
    let name = target.map_or(&point.vm_name, |vm| &vm.name).clone();
    let restore = Restore {
        folder: own_folder(parent, id)?,
        kind: RestoreKind::Disk(DiskRestore {
            disk_id: disk.id.clone(),
            slot: disk.slot.clone(),
            attach_to,
        }),
        ..Restore::copy(point.id, point.manifest, host, name)
    };
    Ok(NewJob { id, ..new_job(point.vm.clone(), None, |_| Work::Restore(Box::new(restore))) })
}
