//! Follows the events of one QEMU.

use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::InventoryEvent;
use tokio::sync::mpsc;

use super::Fleet;
use crate::inventory::machine::{Machine, is_leaving};
use crate::monitor::qmp::QmpEvent;

/// How often the scratch files of an open checkpoint are checked.
const SCRATCH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// libvirt pauses a VM for an internal snapshot. QEMU answers a query only when the snapshot is written,
/// so asking this often after a pause finds the snapshot as early as possible.
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_SNAPSHOT_POLLS: u32 = 200;

impl Fleet {
    /// Handles one QEMU from its greeting until its monitor closes.
    pub(super) async fn follow(
        &self,
        machine: &Arc<Machine>,
        mut events: mpsc::Receiver<QmpEvent>,
    ) {
        let stop = self.inner.tasks.token();
        let socket = machine.qmp.socket().to_owned();
        tracing::info!(vm = machine.name, guid = %machine.vm, qemu = %machine.qmp.version(), "connected to a VM's monitor");
        // Before the VM is reported: thaw, resume and remove what an agent that died has left.
        self.inner.checkpoints.recover(machine).await;
        if machine.is_migrating() {
            self.inner.checkpoints.yield_to_migration(machine).await;
        }
        self.notify_changes(machine).await;
        self.inner.machines.lock().insert(socket.clone(), machine.clone());
        if let Some(seen) = machine.last() {
            self.notify(InventoryEvent::VmChanged(Box::new(seen)));
        }
        self.tried(&socket);
        hint_at_bitmaps(machine).await;
        let is_here = || machine.last().is_some_and(|seen| seen.realized);
        let mut is_arriving = !is_here();
        let mut tick = tokio::time::interval(SCRATCH_CHECK_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut snapshot_polls = 0;
        loop {
            tokio::select! {
                // The agent shuts down, not the VM, so no change is reported.
                () = stop.cancelled() => return,
                event = events.recv() => match event {
                    // The queries that report a pause would delay the removal, so they follow the polls.
                    Some(event) if machine.is_libvirt_domain && event.name == "STOP" && !machine.is_migrating() => {
                        snapshot_polls = MAX_SNAPSHOT_POLLS;
                    }
                    Some(event) => {
                        if event.name == "RESUME" {
                            snapshot_polls = 0;
                            self.allow_reverts(machine).await;
                        }
                        self.handle_event(machine, event).await;
                    }
                    None => break,
                },
                () = tokio::time::sleep(SNAPSHOT_POLL_INTERVAL), if snapshot_polls > 0 => {
                    snapshot_polls -= 1;
                    self.allow_reverts(machine).await;
                    if snapshot_polls == 0 {
                        self.notify_changes(machine).await;
                    }
                }
                _ = tick.tick() => {
                    self.allow_reverts(machine).await;
                    // A VM that arrives by migration can be distinguished from a clone only afterwards.
                    if is_arriving && is_here() {
                        is_arriving = false;
                        if self.has_clone(machine) {
                            machine.qmp.close();
                        }
                    }
                    if machine.has_new_notes() {
                        self.notify_changes(machine).await;
                    }
                    if machine.has_checkpoint() {
                        self.inner.checkpoints.watch_scratch(machine).await;
                    }
                }
            }
        }
        self.inner.machines.lock().remove(&socket);
    }

    async fn allow_reverts(&self, machine: &Machine) {
        if machine.is_libvirt_domain
            && !machine.is_migrating()
            && let Err(error) = self.inner.checkpoints.allow_reverts(machine).await
        {
            tracing::debug!(vm = machine.name, %error, "cannot remove bitmaps yet");
        }
    }

    async fn handle_event(&self, machine: &Arc<Machine>, event: QmpEvent) {
        match event.name.as_str() {
            "MIGRATION" => {
                let status = event.data.status.as_str();
                tracing::info!(vm = machine.name, status, "a migration");
                let leaving = is_leaving(status) && !self.is_arriving(machine).await;
                machine.set_migrating(leaving);
                if leaving {
                    self.inner.checkpoints.yield_to_migration(machine).await;
                }
                self.notify_changes(machine).await;
            }
            // This may be one of the agent's own short stops, or the end of a migration. The events
            // that follow are decisive.
            "STOP" if machine.is_migrating() => {}
            "STOP" | "RESUME" | "SHUTDOWN" | "RESET" | "POWERDOWN" | "SUSPEND" | "WAKEUP"
            | "GUEST_PANICKED" | "BLOCK_IO_ERROR" | "DEVICE_DELETED" | "DEVICE_TRAY_MOVED" => {
                // Either a migration failed, or this is the end of one of the agent's own short
                // stops while a migration continues.
                if event.name == "RESUME" {
                    machine.query_migration().await;
                }
                self.notify_changes(machine).await;
            }
            "BLOCK_JOB_COMPLETED" => {
                machine.block_job_ended(&event.data.r#type);
                self.notify_changes(machine).await;
            }
            "BLOCK_IMAGE_CORRUPTED" => {
                tracing::error!(vm = machine.name, detail = %event.detail, "QEMU found a disk image corrupt; check it with qemu-img check");
            }
            _ => {}
        }
    }

    /// Whether the VM is arriving by migration. The target has the same events as the source, but
    /// no checkpoint that could give way.
    async fn is_arriving(&self, machine: &Machine) -> bool {
        machine.run_state().await.is_ok_and(|s| s == "inmigrate")
    }

    /// Reports the VM if it has changed.
    pub(crate) async fn notify_changes(&self, machine: &Machine) {
        match machine.changed_summary().await {
            Ok(Some(seen)) => {
                let known = self.inner.machines.lock().contains_key(machine.qmp.socket());
                if known {
                    self.notify(InventoryEvent::VmChanged(Box::new(seen)));
                }
            }
            Ok(None) => {}
            Err(e) => {
                tracing::debug!(vm = machine.name, error = %e, "cannot query a VM's state");
            }
        }
    }
}

/// Warns in advance if a migration would lose the bitmaps.
async fn hint_at_bitmaps(machine: &Machine) {
    let Ok(disks) = machine.disks().await else { return };
    let forgetful = disks.iter().find(|d| d.uncapturable.is_none() && !d.persistent);
    if let (Some(disk), Ok(false)) = (forgetful, machine.migrates_bitmaps().await) {
        tracing::warn!(
            vm = machine.name,
            disk = disk.slot,
            "a disk whose image keeps no bitmaps: after a migration without the capability dirty-bitmaps it is read in full"
        );
    }
}
