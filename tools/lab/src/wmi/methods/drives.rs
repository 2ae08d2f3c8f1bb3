//! Adds and removes the drives, disks and adapters of a VM. Only SCSI disks can be added while it runs.

use std::sync::Arc;

use outrider_wmi::lab::wire::Refusal;
use outrider_wmi::{Object, Value};
use uuid::Uuid;

use super::{Call, INVALID, Outcome, WRONG_STATE};
use crate::cluster::Cluster;
use crate::host_path::host_path;
use crate::initiator;
use crate::model::guid;
use crate::model::{Busy, Disk, Power, State};
use crate::shape::Device;
use crate::vm::definition;
use crate::vm::disks;
use crate::vm::hardware::{Nic, Port};
use crate::wmi::classes;
use crate::wmi::jobs::JobError;
use crate::wmi::wql::ObjectPath;

pub(super) fn add(cluster: &Arc<Cluster>, call: &Call) -> Result<Outcome, Refusal> {
    let parts = call.args.embedded_array("ResourceSettings")?;
    let host = call.host.clone();
    let vm = cluster.read(|s| super::args::vm_of(s, call));
    let is_scsi = |part: &Object| match part.str("ResourceSubType").unwrap_or_default() {
        "Microsoft:Hyper-V:Synthetic Disk Drive" => {
            part.str("Parent").is_some_and(|p| p.contains(classes::SCSI_CONTROLLER))
        }
        kind => kind == "Microsoft:Hyper-V:Virtual Hard Disk",
    };
    let is_hot_pluggable = parts.iter().all(is_scsi);
    Ok(change(cluster, call, vm, is_hot_pluggable, move |s, vm| {
        parts.iter().try_for_each(|p| add_part(s, &host, vm, p))
    }))
}

/// A disk leaves its drive empty. Removing a drive frees its location.
pub(super) fn remove(cluster: &Arc<Cluster>, call: &Call, vm: Uuid, ids: Vec<String>) -> Outcome {
    change(cluster, call, Some(vm), false, move |s, vm| {
        let disks = &mut s.vm_mut(vm)?.disks;
        for id in &ids {
            let at = disks
                .iter()
                .position(|disk| names(id, disk))
                .ok_or_else(|| refused("no such drive"))?;
            match (id.ends_with("\\L"), disks[at].is_virtual()) {
                (true, _) => {
                    (disks[at].chain, disks[at].device) = (Vec::new(), Some(Device::Empty));
                }
                (false, true) => return Err(refused("the drive still has its disk")),
                (false, false) => drop(disks.remove(at)),
            }
        }
        Ok(())
    })
}

fn names(instance_id: &str, disk: &Disk) -> bool {
    instance_id.split('\\').nth(1).and_then(|id| id.parse().ok()) == Some(disk.id)
}

fn refused(why: &str) -> JobError {
    JobError::new(32773, why)
}

fn add_part(s: &mut State, host: &str, vm: Uuid, part: &Object) -> Result<(), JobError> {
    let resource = part.array("HostResource").first().and_then(Value::as_str).unwrap_or_default();
    let device = match part.str("ResourceSubType").unwrap_or_default() {
        "Microsoft:Hyper-V:Synthetic SCSI Controller" => {
            s.vm_mut(vm)?.shape.scsi = true;
            return Ok(());
        }
        "Microsoft:Hyper-V:Synthetic Ethernet Port" | "Microsoft:Hyper-V:Ethernet Connection" => {
            return add_adapter(s, host, vm, part);
        }
        "Microsoft:Hyper-V:Synthetic Disk Drive" => Some(Device::Empty),
        "Microsoft:Hyper-V:Physical Disk Drive" if is_local_disk(s, host, resource)? => None,
        "Microsoft:Hyper-V:Physical Disk Drive" => {
            let disks = &s.host_mut(host)?.initiator.disks;
            let found = disks.iter().find(|(n, d)| {
                d.offline
                    && ObjectPath::parse(&initiator::drive_path(**n)) == ObjectPath::parse(resource)
            });
            let (number, _) =
                found.ok_or_else(|| refused("no such disk is offline on the host"))?;
            Some(Device::OfHost(*number))
        }
        _ => {
            let parent = ObjectPath::parse(part.str("Parent").unwrap_or_default());
            let id = parent.as_ref().and_then(|path| path.key("InstanceID")).unwrap_or_default();
            let is_it = |d: &&mut Disk| names(id, d) && matches!(d.device, Some(Device::Empty));
            let disk = s.vm_mut(vm)?.disks.iter_mut().find(is_it);
            let (disk, path) =
                (disk.ok_or_else(|| refused("no such empty drive"))?, host_path(resource));
            if path.extension().is_some_and(|extension| extension == "vhds") {
                disk.device = Some(Device::VhdSet(path));
                return Ok(());
            }
            if part.bool("PersistentReservationsSupported") == Some(true) {
                disk.device = Some(Device::Shared(path));
                return Ok(());
            }

            let info = disks::info(&path)?;
            (disk.size, disk.disk_id, disk.chain, disk.device) =
                (info.size, info.disk_id, vec![path], None);
            return Ok(());
        }
    };
    let size = match device {
        Some(Device::OfHost(number)) => s.host_disk(host, number).map_or(0, |disk| disk.size),
        _ => 0,
    };
    let id = s.new_guid();
    let is_generation_1 = s.vm(vm)?.generation == 1;
    let disks = &mut s.vm_mut(vm)?.disks;
    let mut location = part.str("AddressOnParent").and_then(|text| text.parse().ok());

    // All controllers of a simulated VM share one numbering, and in generation 1 its 0 is at IDE.
    let is_at_scsi = part.str("Parent").is_some_and(|path| path.contains(classes::SCSI_CONTROLLER));
    if is_generation_1 && is_at_scsi && location == Some(0) {
        location = (1..64).find(|free| disks.iter().all(|disk| disk.location != *free));
    }

    let location = location.filter(|wanted| disks.iter().all(|disk| disk.location != *wanted));
    let location = location.ok_or_else(|| refused("the location is in use"))?;
    disks.push(Disk { id, location, chain: Vec::new(), device, size, disk_id: Uuid::nil() });
    disks.sort_by_key(|disk| disk.location);
    Ok(())
}

/// Whether a drive is the host's own disk, which VMs have that were created with a pass-through disk.
fn is_local_disk(s: &mut State, host: &str, resource: &str) -> Result<bool, JobError> {
    const NUMBER: u64 = 1;

    let is_iscsi_disk = s.host_mut(host)?.initiator.disks.contains_key(&NUMBER);
    Ok(!is_iscsi_disk
        && ObjectPath::parse(&initiator::drive_path(NUMBER)) == ObjectPath::parse(resource))
}

/// Adds a network adapter, or its connection.
fn add_adapter(s: &mut State, host: &str, vm: Uuid, part: &Object) -> Result<(), JobError> {
    let (id, switches) = (s.new_guid(), s.host_mut(host)?.resources.switches.clone());
    let nics = &mut s.vm_mut(vm)?.hardware.nics;
    let Some(parent) = part.str("Parent") else {
        let text = |name| part.str(name).unwrap_or_default().to_owned();
        let static_mac = part.bool("StaticMacAddress") == Some(true);
        nics.push(Nic {
            id,
            name: text("ElementName"),
            mac: text("Address"),
            static_mac,
            port: None,
        });
        return Ok(());
    };
    let wanted =
        part.array("HostResource").first().and_then(Value::as_str).and_then(classes::switch_of);
    let switch = switches
        .into_iter()
        .find(|s| Some(s.id) == wanted)
        .ok_or_else(|| refused("no such switch"))?;
    let nic = nics
        .iter_mut()
        .find(|nic| parent.contains(&guid(nic.id)))
        .ok_or_else(|| refused("no such adapter"))?;
    nic.port = Some(Port { switch: switch.id, name: switch.name, enabled: true });
    Ok(())
}

fn change(
    cluster: &Arc<Cluster>,
    call: &Call,
    vm: Option<Uuid>,
    is_hot_pluggable: bool,
    change: impl FnOnce(&mut State, Uuid) -> Result<(), JobError> + Send + 'static,
) -> Outcome {
    let begun = cluster.change(|s| {
        let vm = vm.and_then(|id| s.vms.get(&id));
        let vm = vm.filter(|vm| vm.host == call.host).ok_or(INVALID)?;
        if let Some((code, _)) = s.obstacle(vm) {
            return Err(code);
        }

        // Microsoft's pages on AddResourceSettings and Add-VMHardDiskDrive name no restriction for a
        // VM with checkpoints. No real host has confirmed that.
        let is_allowed = is_hot_pluggable || vm.power == Power::Off && vm.checkpoints.is_empty();
        let id = is_allowed.then_some(vm.id).ok_or(WRONG_STATE)?;
        Ok((id, s.begin_job(&call.host, Some(id), &call.method, 20, Some(Busy::Modifying))))
    });
    let (vm, job) = match begun {
        Ok(begun) => begun,
        Err(code) => return Outcome::code(code),
    };
    Outcome::job(cluster.run_job(job, move |cluster| {
        cluster.change(|s| {
            change(s, vm)?;
            definition::write_vm_files(s.vm(vm)?)?;
            s.announce_vm(vm);
            Ok(Vec::new())
        })
    }))
}
