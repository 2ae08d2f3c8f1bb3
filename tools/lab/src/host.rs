//! Power states of VMs, and hosts that crash, start and are drained.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::cluster::{Cluster, now};
use crate::control::MigrationKind;
use crate::error::LabError;
use crate::model::{CREATED, MODIFIED, Power};
use crate::vm::boot;
use crate::vm::{migrate, rct};
use crate::wmi::classes;

/// Changes the power state of a VM. Blocks.
pub(crate) fn power(cluster: &Cluster, vm_id: Uuid, wanted: Power) -> Result<(), LabError> {
    let io = cluster.read(|s| s.vm(vm_id).map(|vm| vm.io.clone()))?;
    let mut io = io.lock();

    // Only now, because a merge changes the chains under that lock.
    let (now, disks) = cluster.read(|s| s.vm(vm_id).map(|vm| (vm.power, vm.disks.clone())))?;
    if !now.holds_disks() && wanted.holds_disks() {
        cluster.read(|s| {
            let vm = s.vm(vm_id)?;
            let host = s.hosts.get(&vm.host);
            match host.and_then(|host| vm.start_obstacle(host)) {
                Some(why) => Err(LabError::refused(&vm.name, 32768, why)),
                None => Ok(()),
            }
        })?;
    }
    match (now.holds_disks(), wanted.holds_disks()) {
        (false, true) => {
            let boot_write =
                if now == Power::Off { boot::first_write(cluster, vm_id) } else { None };
            let mut seen = Vec::new();
            for disk in &disks {
                if let Some(leaf) = disk.leaf() {
                    seen.push((disk.id, io.inspect(disk.id, leaf)?));
                }
            }
            io.open_all(&disks)?;
            if let Some(write) = boot_write {
                write.perform(&mut io)?;
            }
            cluster.change(|s| {
                let vm = s.vm_mut(vm_id)?;
                if let Some(security) = &mut vm.hardware.security {
                    security.key += 1;
                    security.state_key = security.key;
                }
                for (id, info) in seen {
                    for disk in vm.disks.iter_mut().filter(|d| d.id == id) {
                        disk.size = info.size;
                        disk.disk_id = info.disk_id;
                    }
                }
                Ok::<_, LabError>(())
            })?;
        }
        (true, false) => {
            io.close_all()?;
            // The change map in memory is lost with the worker process. The coarser one in the .rct
            // file remains.
            io.coarsen(rct::AFTER_MOVE);
        }
        _ => {}
    }
    cluster.change(|s| {
        let vm = s.vm_mut(vm_id)?;
        vm.power = wanted;
        vm.merges_paused &= wanted != Power::Off;
        if wanted != Power::Saved {
            vm.hardware.saved_on = None;
        }
        s.announce_vm(vm_id);
        s.announce_group(vm_id, None);
        Ok(())
    })
}

impl crate::model::State {
    /// Notifies all hosts that the VM's group and resource have changed, with the previous owner if
    /// that changed.
    pub(crate) fn announce_group(&mut self, id: Uuid, owner_before: Option<&str>) {
        if let Some(host) = owner_before {
            self.disturb_provider(host);
        }
        for target in classes::group_objects(self, id) {
            let previous =
                owner_before.map(|owner| target.clone().with("OwnerNode", self.owner_name(owner)));
            let previous = previous.unwrap_or_else(|| target.clone());
            self.notify(None, MODIFIED, target, Some(previous));
        }
    }

    /// Notifies all hosts that a host went up or down.
    pub(crate) fn announce_node(&mut self, name: &str, was: u32) {
        let node =
            classes::nodes(self).into_iter().find(|n| n.str("Name") == Some(self.node_name(name)));
        if let Some(node) = node {
            let previous = node.clone().with("State", was);
            self.notify(None, MODIFIED, node, Some(previous));
        }
    }
}

/// Simulates a host crash: its agent loses all connections, and its clustered VMs restart on other
/// hosts.
pub(crate) async fn crash(cluster: &Arc<Cluster>, name: &str) -> Result<(), LabError> {
    let victims = cluster.change(|s| {
        let host = s.host_mut(name)?;
        host.up = false;
        host.life.cancel();
        host.connections = 0;
        (host.initiator.running, host.initiator.disks) = Default::default();
        s.open_files.retain(|_, f| f.host != name);
        for job in s.jobs.values_mut().filter(|j| j.host == name) {
            // The job can no longer be queried on any host.
            job.host.clear();
        }
        s.planned.retain(|_, vm| vm.host != name);
        // The host is reported as down before its VMs restart elsewhere, as in a real cluster.
        s.announce_node(name, 0);
        let on_host: Vec<Uuid> = s.vms.values().filter(|v| v.host == name).map(|v| v.id).collect();
        for id in &on_host {
            if let Ok(vm) = s.vm_mut(*id) {
                vm.migration = None;
            }
        }
        Ok::<_, LabError>(on_host)
    })?;
    cluster.pause(cluster.config.delays.migration_ms).await;
    for id in victims {
        let inner = cluster.clone();
        let died = match cluster.blocking(move || die(&inner, id)).await? {
            // A removal that was under way has completed meanwhile.
            Err(_) if cluster.read(|s| s.vm(id).is_err()) => continue,
            died => died?,
        };
        if !died.clustered {
            continue;
        }
        let target = cluster.change(|s| {
            let up: Vec<String> =
                s.hosts.iter().filter(|(_, h)| h.up && !h.paused).map(|(n, _)| n.clone()).collect();
            if up.is_empty() {
                return None;
            }
            let at = s.rng.below(up.len() as u64) as usize;
            let target = up.get(at).cloned()?;
            let vm = s.vms.get_mut(&id)?;
            vm.host.clone_from(&target);
            vm.owner = Some(target.clone());
            let realized = classes::computer_system(vm);
            s.announce_group(id, Some(name));
            s.notify(Some(&target), CREATED, realized, None);
            Some(target)
        });
        if target.is_some() && died.ran {
            let inner = cluster.clone();
            cluster.blocking(move || power(&inner, id, Power::Running)).await??;
        }
    }
    Ok(())
}

struct CrashedVm {
    clustered: bool,
    ran: bool,
}

fn die(cluster: &Cluster, id: Uuid) -> Result<CrashedVm, LabError> {
    let io = cluster.read(|s| s.vm(id).map(|vm| vm.io.clone()))?;
    let mut io = io.lock();
    io.crash();
    io.coarsen(rct::AFTER_CRASH);
    cluster.change(|s| {
        let vm = s.vm_mut(id)?;
        let ran = vm.power.holds_disks();
        if ran {
            vm.power = Power::Off;
        }
        Ok(CrashedVm { clustered: vm.owner.is_some(), ran })
    })
}

/// Starts a crashed host.
pub(crate) fn start(cluster: &Cluster, name: &str) -> Result<(), LabError> {
    cluster.change(|s| {
        let host = s.host_mut(name)?;
        if !host.up {
            host.up = true;
            host.started = now();
            host.life = CancellationToken::new();
            s.announce_node(name, 1);
        }
        Ok(())
    })
}

/// Lets the host accept new VMs again.
pub(crate) fn resume(cluster: &Cluster, name: &str) -> Result<(), LabError> {
    cluster.change(|s| {
        s.host_mut(name)?.paused = false;
        s.announce_node(name, 2);
        Ok(())
    })
}

/// Restarts WMI's service on a host. All WMI connections of its agent end, and calls in progress
/// have an unknown result.
pub(crate) fn restart_wmi(cluster: &Cluster, name: &str) -> Result<(), LabError> {
    cluster.change(|s| {
        std::mem::take(&mut s.host_mut(name)?.wmi).cancel();
        Ok(())
    })
}

/// Drains a host: it gets no new VMs, and its own are live-migrated away one after the other.
/// Returns the VMs that stayed, with the reasons.
pub(crate) async fn drain(
    cluster: &Arc<Cluster>,
    name: &str,
) -> Result<Vec<(String, String)>, LabError> {
    let vms = cluster.change(|s| {
        let host = s.host_mut(name)?;
        (host.paused, host.drain_status) = (true, 1);
        s.announce_node(name, 0);
        Ok::<_, LabError>(
            s.vms.values().filter(|v| v.host == name).map(|v| v.id).collect::<Vec<_>>(),
        )
    })?;
    let mut stayed = Vec::new();
    for id in vms {
        let target = cluster.read(|s| {
            s.hosts.iter().find(|(n, h)| h.up && !h.paused && *n != name).map(|(n, _)| n.clone())
        });
        let moved = match target {
            Some(target) => migrate::migrate(cluster, id, &target, MigrationKind::Live).await,
            None => Err(LabError::refused(name, 5951, "no other host takes VMs")),
        };
        if let Err(e) = moved {
            let vm = cluster.read(|s| s.vm(id).map_or_else(|_| id.to_string(), |v| v.name.clone()));
            stayed.push((vm, e.to_string()));
        }
    }
    let status = if stayed.is_empty() { 2 } else { 3 };
    cluster.change(|s| s.host_mut(name).map(|host| host.drain_status = status))?;
    cluster.change(|s| s.announce_node(name, 2));
    Ok(stayed)
}
