//! Plans and starts the restore of one disk onto a host, where it may be attached to a VM.

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_control::protection::flaws;
use outrider_control::restores::{
    DiskSpace, HostFacts, PlanInputs, PointFacts, PointQuestion, place_single_disk,
    require_feature, require_hypervisor,
};
use outrider_proto::ids::JobId;
use outrider_proto::model::{HostFeature, find_disk};
use outrider_proto::rpc;
use outrider_proto::workload::WorkloadAction;
use outrider_state::State;
use outrider_state::facts::DiskInfo;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{DiskRestore, NewJob, Restore, RestoreKind, Work};
use outrider_state::points::Point;
use tonic::Status;

use super::files::own_folder;
use super::planning::halfway_to;
use super::preview::preview_deadline;
use super::{decision, refused};
use crate::access::actor;
use crate::api::operator::points::view::recovery_point;
use crate::api::operator::refusals::{named, no_host};
use crate::api::operator::{OperatorService, VisibleState, names};
use crate::leader::new_job;

/// A request whose names are resolved.
struct DiskRequest {
    /// The job before its space is checked.
    job: NewJob,
    restore: Restore,
    disk: DiskInfo,
    plan: api::DiskRestorePlan,
}

impl OperatorService {
    pub async fn plan_disk_restore(
        &self,
        request: api::DiskRestoreRequest,
    ) -> Result<api::DiskRestorePlanAnswer, Status> {
        Ok(api::DiskRestorePlanAnswer { plan: self.plan_disk(request).await?.plan })
    }

    pub async fn restore_disk(
        &self,
        request: api::DiskRestoreRequest,
    ) -> Result<api::JobAnswer, Status> {
        let request = self.plan_disk(request).await?;

        let job = NewJob { work: Work::Restore(Box::new(request.restore)), ..request.job };
        Ok(api::JobAnswer { job: self.create(job).await? })
    }

    async fn plan_disk(&self, mut request: api::DiskRestoreRequest) -> Result<DiskRequest, Status> {
        let deadline = preview_deadline();
        bind_names(&self.visible_state(), &mut request)?;
        let mut request = self.read(|state| resolve(state, &request))?;

        let folders = vec![request.restore.folder.clone()];
        let question = rpc::RoomQuestion { folders, ..rpc::RoomQuestion::default() };
        let questions = BTreeMap::from([(request.restore.host.clone(), question)]);
        let rooms = self.leader.free_space(questions, halfway_to(deadline)).await;
        let facts = HostFacts { rooms, ..HostFacts::default() };

        let mut space = self.place_disk(&mut request, &facts, None);
        if space == DiskSpace::NeedsMeasuring {
            let plan = self.leader.begin_plan();
            let answer =
                self.leader.ask_about_point(&request.job, PointQuestion::Sizes, plan, deadline);
            let measured = answer.await;
            space = self.place_disk(&mut request, &facts, Some(&measured));
        }

        // If the host has not measured the disk in time, it does so before it writes.
        if let DiskSpace::Refused(refusal) = space {
            return Err(refused(&refusal));
        }

        self.read(|state| decision::of_disk(state, &request.job, &request.plan, &request.restore))?;
        Ok(request)
    }

    fn place_disk(
        &self,
        request: &mut DiskRequest,
        facts: &HostFacts,
        measured: Option<&PointFacts>,
    ) -> DiskSpace {
        let live = self.leader.live();
        let scope = actor::scope();
        let now_ms = self.leader.member().clock().unix_millis();

        self.read(|state| {
            let inputs = PlanInputs { state, live: &live, facts, scope: &scope.0, now_ms };
            place_single_disk(inputs, &mut request.restore, &request.disk, measured)
        })
    }
}

/// Replaces names by the ids of what the caller may see.
fn bind_names(visible: &VisibleState, request: &mut api::DiskRestoreRequest) -> Result<(), Status> {
    let point = visible.requested_point(&request.point, &request.vm, request.last_clean)?;
    request.point = point.id.to_string();

    if !request.attach_to.is_empty() {
        let target = names::vm(&visible.state, &request.attach_to).map_err(named)?;
        // This also refuses the name of a VM that may be lost, and restored under another id.
        visible.vm(&request.attach_to)?;
        request.attach_to = target.to_string();
    }
    Ok(())
}

fn resolve(state: &State, request: &api::DiskRestoreRequest) -> Result<DiskRequest, Status> {
    let point = names::point(state, &request.point, "").map_err(named)?;
    if let Some(risk) = state.infection_risk(point) {
        risk.unless(request.accept_infected)?;
    }

    let disk_index = disk_index(point, &request.disk)?;
    let disk = &point.disks[disk_index];

    let attach_to = match request.attach_to.as_str() {
        "" => None,
        name => Some(names::vm(state, name).map_err(named)?),
    };
    let target = attach_to.as_ref().and_then(|key| state.vms.get(key));

    let host = host_of(state, point, target, &request.to_host)?;
    require_hypervisor(state, &host).map_err(|refusal| refused(&refusal))?;
    if attach_to.is_some() {
        let action = "attach a disk to a VM; restore it into a folder, and attach it yourself";
        require_feature(state, &host, HostFeature::DiskAttachment, action)
            .map_err(|refusal| refused(&refusal))?;
    }

    let named_folder = Some(&request.folder).filter(|folder| !folder.is_empty());
    let Some(parent) = named_folder.or_else(|| target?.traits.folders.first()) else {
        return Err(Status::invalid_argument(
            "name a folder on the host for the disk, or a VM to attach it to",
        ));
    };

    let plan = api::DiskRestorePlan {
        point: recovery_point(state, point),
        disk: disk_index + 1,
        host: host.clone(),
        folder: parent.clone(),
        attach_to: target.map(|vm| vm.name.clone()).unwrap_or_default(),
    };

    let id = JobId::random();
    let name = target.map_or(&point.vm_name, |vm| &vm.name).clone();
    let mut restore = Restore {
        folder: own_folder(parent, id)?,
        kind: RestoreKind::Disk(DiskRestore {
            disk_id: disk.id.clone(),
            slot: disk.slot.clone(),
            attach_to,
        }),
        ..Restore::copy(point.id, point.manifest, host, name)
    };
    restore.options.decrypt = request.decrypt;

    let job = new_job(point.vm.clone(), None, |_| Work::Restore(Box::new(restore.clone())));
    Ok(DiskRequest { job: NewJob { id, ..job }, restore, disk: disk.clone(), plan })
}

/// The position of the disk with this id, slot or number.
fn disk_index(point: &Point, wanted: &str) -> Result<usize, Status> {
    let has_disks = point.workload_kind().supports(WorkloadAction::RestoreDisk);
    if let Some(reason) = flaws::disks_only_refusal(point).filter(|_| !has_disks) {
        return Err(Status::failed_precondition(reason));
    }

    let disks = point.disks.iter().map(|disk| (disk.id.clone(), disk.slot.as_str()));
    find_disk(disks, wanted).map_err(|error| {
        Status::invalid_argument(format!("in recovery point {}, {error}", point.id))
    })
}

/// The host of the VM that gets the disk; otherwise the named host, or where the point's VM ran last.
fn host_of(
    state: &State,
    point: &Point,
    target: Option<&Vm>,
    named_host: &str,
) -> Result<String, Status> {
    let Some(vm) = target else {
        let last_host = state.vms.get(&point.vm).and_then(|vm| vm.host.as_deref());
        let host = Some(named_host).filter(|host| !host.is_empty()).or(last_host);
        return names::host(state, host.ok_or_else(|| no_host(point))?).map_err(named);
    };

    let is_meant = |host: &String| {
        named_host.is_empty() || names::host(state, named_host).as_ref() == Ok(host)
    };
    vm.host.clone().filter(|host| vm.is_workable() && is_meant(host)).ok_or_else(|| {
        Status::failed_precondition(format!(
            "VM {:?} is not available on {}; see `outrider vm list`, and leave the host open",
            vm.name,
            if named_host.is_empty() { "any host" } else { named_host }
        ))
    })
}
