//! Methods for planned VMs: import, modify, validate and realize.

use super::system::host_resource;
use std::path::PathBuf;
use std::sync::Arc;

use outrider_wmi::lab::wire::Refusal;
use outrider_wmi::{Object, Value};
use uuid::Uuid;

use super::{Call, INVALID, Outcome};
use crate::cluster::Cluster;
use crate::control::Quirk;
use crate::host_path::host_path;
use crate::model::{State, Vm, guid};
use crate::vm::hardware::Port;
use crate::vm::import;
use crate::wmi::classes;
use crate::wmi::jobs::JobError;

const PLANNED: &str = "Msvm_PlannedComputerSystem";

pub(super) fn import_definition(cluster: &Arc<Cluster>, call: &Call) -> Result<Outcome, Refusal> {
    let file = host_path(call.args.str("SystemDefinitionFile"));
    let snapshots = match call.args.str("SnapshotFolder") {
        "" if call.args.has("SnapshotFolder") => return Ok(Outcome::code(INVALID)),
        "" => PathBuf::new(),
        folder => host_path(folder),
    };
    let new_id = call.args.bool("GenerateNewSystemIdentifier");
    let job = cluster.change(|s| s.begin_job(&call.host, None, &call.method, 61, None));
    let host = call.host.clone();
    Ok(Outcome::job(cluster.run_job(job, move |cluster| {
        let id = import::import(cluster, &host, &file, &snapshots, new_id)?;
        Ok(vec![classes::system_path(PLANNED, &guid(id))])
    })))
}

pub(super) fn import_checkpoints(cluster: &Arc<Cluster>, call: &Call) -> Result<Outcome, Refusal> {
    let id = cluster
        .read(|s| s.planned_by_ref(&call.host, call.args.str("PlannedSystem")).map(|vm| vm.id))?;
    let folder = host_path(call.args.str("SnapshotFolder"));
    let job = cluster.change(|s| s.begin_job(&call.host, Some(id), &call.method, 61, None));
    Ok(Outcome::job(
        cluster.run_job(job, move |cluster| import::import_checkpoints(cluster, id, &folder)),
    ))
}

pub(super) fn validate(cluster: &Arc<Cluster>, call: &Call) -> Result<Outcome, Refusal> {
    let id = cluster
        .read(|s| s.planned_by_ref(&call.host, call.args.str("PlannedSystem")).map(|vm| vm.id))?;
    let job = cluster.change(|s| s.begin_job(&call.host, Some(id), &call.method, 140, None));
    Ok(Outcome::job(
        cluster.run_job(job, move |cluster| import::validate(cluster, id).map(|_| Vec::new())),
    ))
}

pub(super) fn realize(cluster: &Arc<Cluster>, call: &Call) -> Result<Outcome, Refusal> {
    let id = cluster
        .read(|s| s.planned_by_ref(&call.host, call.args.str("PlannedSystem")).map(|vm| vm.id))?;
    let job = cluster.change(|s| s.begin_job(&call.host, Some(id), &call.method, 141, None));
    Ok(Outcome::job(cluster.run_job(job, move |cluster| {
        import::realize(cluster, id)?;
        Ok(vec![classes::system_path("Msvm_ComputerSystem", &guid(id))])
    })))
}

/// The planned VM that the settings belong to, directly or through one of its checkpoints. If there
/// is none, returns `config`.
pub(super) fn planned_with(cluster: &Cluster, config: Uuid) -> Uuid {
    cluster.read(|s| {
        let of = |vm: &&Vm| vm.id == config || vm.checkpoints.iter().any(|c| c.id == config);
        s.planned.values().find(of).map_or(config, |vm| vm.id)
    })
}

/// Changes one disk, adapter connection or drive of a planned VM.
pub(super) fn modify_planned(
    s: &mut State,
    vm: Uuid,
    config: Uuid,
    part: Uuid,
    settings: &Object,
) -> Result<(), JobError> {
    let host = s.planned.get(&vm).and_then(|p| s.hosts.get(&p.host));
    let switches = host.map(|h| h.resources.switches.clone()).unwrap_or_default();
    let address_is_fixed = s.has_quirk(Quirk::DynamicAddressIsFixed);
    let gone = || JobError::new(32773, "no such part of the planned VM");
    let planned = s.planned.get_mut(&vm).ok_or_else(gone)?;
    let hardware = planned.hardware_of(config).ok_or_else(gone)?;
    if settings.class == "Msvm_ProcessorSettingData" {
        hardware.pool = settings.str("PoolID").unwrap_or_default().to_owned();
        hardware.processors = settings.u64("VirtualQuantity");
        return Ok(());
    }
    if let Some(nic) = hardware.nics.iter_mut().find(|n| n.id == part) {
        if let Some(address) = settings.str("Address") {
            nic.static_mac = settings.bool("StaticMacAddress").unwrap_or(nic.static_mac);
            if nic.static_mac || !address_is_fixed {
                address.clone_into(&mut nic.mac);
            }
            return Ok(());
        }

        let asked = settings.array("HostResource").first().and_then(Value::as_str);
        let id = asked.and_then(classes::switch_of);
        let found = switches.iter().find(|s| Some(s.id) == id);
        let enabled = settings.u64("EnabledState") != Some(3);
        nic.port = match found {
            Some(found) => Some(Port { switch: found.id, name: found.name.clone(), enabled }),
            None => nic.port.take().map(|port| Port { enabled, ..port }),
        };
        return Ok(());
    }
    let path = host_resource(settings).ok_or_else(gone)?;
    if config != vm {
        let checkpoint = planned.checkpoints.iter_mut().find(|c| c.id == config);
        let disk = checkpoint.and_then(|c| c.disks.iter_mut().find(|d| d.disk == part));
        disk.ok_or_else(gone)?.path = path;
        return Ok(());
    }
    planned.disks.iter_mut().find(|d| d.id == part).ok_or_else(gone)?.chain = vec![path];
    Ok(())
}
