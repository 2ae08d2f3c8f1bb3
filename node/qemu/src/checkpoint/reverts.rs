//! Keeps dirty bitmaps out of the way of `virsh snapshot-revert`, for libvirt domains that the agent
//! reaches through a second monitor.
//!
//! libvirt reverts by restarting QEMU, which refuses to load a snapshot of an image with a stored
//! bitmap. The VM then stays off. So an image with internal snapshots has its bitmap in memory only.

use crate::checkpoint::Checkpoints;
use crate::error::QemuError;
use crate::inventory::machine::Machine;
use crate::monitor::{blocks, commands};

/// For backups and the doctor. Without libvirt's hook, the agent can only react to a snapshot.
pub(crate) const REVERT_WARNING: &str = "libvirt manages this VM, and `virsh snapshot-revert` can fail and leave it off if its first \
     internal snapshot is only a moment old, or was taken while the VM or the agent was off; set hypervisor = \"libvirt\" in node.toml \
     (docs/operations/libvirt.md)";

/// Whether libvirt has started the QEMU with this command line.
pub(crate) fn is_libvirt_domain(arguments: &[String]) -> bool {
    arguments.iter().any(|argument| argument.contains("id=charmonitor"))
}

impl Checkpoints {
    /// Removes the persistent bitmaps of all fabrics from the images that have internal snapshots.
    pub(crate) async fn allow_reverts(&self, machine: &Machine) -> Result<(), QemuError> {
        let Ok(_one) = machine.graph.try_lock() else { return Ok(()) };
        // One round trip, because a revert may follow at once. Listing all nodes can crash QEMU 7.2 at the
        // end of a block job.
        let devices = machine.qmp.execute(commands::query_block());
        let (state, devices) = futures::future::try_join(machine.run_state(), devices).await?;
        // In other states, a migration may have handed the images over.
        if !matches!(state.as_str(), "running" | "paused" | "prelaunch") {
            return Ok(());
        }
        for disk in blocks::disks(&devices, &[], &[]) {
            for bitmap in disk.bitmaps.iter().filter(|_| disk.has_internal_snapshots) {
                if bitmap.persistent && self.bitmaps.is_expendable(&bitmap.name) {
                    Self::remove_from(machine, &disk, &bitmap.name).await?;
                }
            }
        }
        Ok(())
    }
}
