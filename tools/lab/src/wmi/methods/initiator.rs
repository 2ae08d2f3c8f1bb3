//! Methods of the iSCSI initiator, of its service and of its disks.

use std::net::SocketAddr;
use std::sync::Arc;

use outrider_wmi::Object;
use outrider_wmi::lab::wire::Refusal;
use parking_lot::Mutex;

use super::{Call, DONE, Outcome, invalid};
use crate::cluster::Cluster;
use crate::control::Quirk;
use crate::initiator::{self, HostDisk, Initiator, Session};
use crate::shape::Device;

pub(super) async fn call(
    cluster: &Arc<Cluster>,
    call: &Call,
    target: Object,
) -> Result<Outcome, Refusal> {
    let (inner, owned) = (cluster.clone(), call.clone());
    let done = cluster.blocking(move || perform(&inner, &owned, &target)).await;
    let done = done.map_err(|e| e.to_string()).flatten();
    done.map(|()| Outcome::code(DONE)).map_err(|reason| invalid(&call.method, &reason))
}

fn perform(cluster: &Cluster, call: &Call, target: &Object) -> Result<(), String> {
    let change = |change: &dyn Fn(&mut Initiator)| {
        cluster
            .change(|s| s.host_mut(&call.host).map(|host| change(&mut host.initiator)))
            .map_err(|e| e.to_string())
    };
    let portal = || {
        let port = call.args.u64("TargetPortalPortNumber").unwrap_or(3260);
        let address = format!("{}:{port}", call.args.str("TargetPortalAddress"));
        address.parse::<SocketAddr>().map_err(|e| e.to_string())
    };
    match (target.class.as_str(), call.method.as_str()) {
        ("Win32_Service", "StartService") => change(&|initiator| initiator.running = true),
        (initiator::PORTAL, "New") => {
            let portal = portal()?;
            if portal.ip() != std::net::Ipv4Addr::LOCALHOST
                && cluster.read(|s| s.has_quirk(Quirk::PortalsOnlyAtLocalhost))
            {
                return Err("the connection failed (0xefff0003)".into());
            }
            let name = initiator::discover(portal).map_err(|e| e.to_string())?;
            change(&|initiator| drop(initiator.portals.insert(portal, name.clone())))
        }
        (initiator::PORTAL, "Remove") => {
            let portal = portal()?;
            change(&|initiator| drop(initiator.portals.remove(&portal)))
        }
        (initiator::TARGET, "Connect") => {
            let disks =
                connect(call, portal()?, cluster.read(|s| s.has_quirk(Quirk::NewDisksAreReadOnly)))
                    .map_err(|e| e.to_string())?;
            let first = cluster.change(|s| (0..disks.len()).map(|_| s.next()).collect::<Vec<_>>());
            change(&|initiator| initiator.disks.extend(first.iter().copied().zip(disks.clone())))
        }
        (initiator::TARGET, "Disconnect") => {
            let is_its = |disk: &HostDisk| target.str("NodeAddress") == Some(&disk.target);
            let in_use = cluster.read(|s| {
                let running = s.vms.values().filter(|vm| vm.power.holds_disks());
                running.flat_map(|vm| &vm.disks).any(|disk| match disk.device {
                    Some(Device::OfHost(n)) => s.host_disk(&call.host, n).is_some_and(is_its),
                    _ => false,
                })
            });
            if in_use {
                return Err("a device of this session is in use (0xefff0040)".into());
            }
            change(&|initiator| initiator.disks.retain(|_, disk| !is_its(disk)))
        }
        (initiator::DISK, "Offline") => change(&|initiator| {
            if let Some(disk) = target.u64("Number").and_then(|n| initiator.disks.get_mut(&n)) {
                disk.offline = true;
            }
        }),
        (initiator::DISK, "SetAttributes") => change(&|initiator| {
            if let Some(disk) = target.u64("Number").and_then(|n| initiator.disks.get_mut(&n)) {
                disk.read_only = call.args.bool("IsReadOnly");
            }
        }),
        _ => Err("no such method on this class".into()),
    }
}

/// Logs in. The SAN policy decides whether the disks come online, or stay offline and read-only.
fn connect(call: &Call, portal: SocketAddr, read_only: bool) -> std::io::Result<Vec<HostDisk>> {
    let target = call.args.str("NodeAddress");
    let login = (call.args.str("ChapUsername").into(), call.args.str("ChapSecret").into());
    let mut session = Session::open(portal, target, login)?;
    let luns = session.luns()?;
    let session = Arc::new(Mutex::new(session));
    let disk = |(lun, serial, size)| HostDisk {
        target: target.into(),
        serial,
        lun,
        size,
        offline: read_only,
        read_only,
        session: session.clone(),
    };
    Ok(luns.into_iter().map(disk).collect())
}
