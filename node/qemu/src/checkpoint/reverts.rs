//! Keeps dirty bitmaps out of the way of `virsh snapshot-revert`, for libvirt domains that the agent
//! reaches through a second monitor.
//!
//! libvirt reverts by restarting QEMU, which refuses to load a snapshot of an image with a stored
//! bitmap. The VM then stays off. So an image with internal snapshots has its bitmap in memory only.

use serde_json::Value;

use crate::checkpoint::Checkpoints;
use crate::error::QemuError;
use crate::inventory::machine::Machine;
use crate::monitor::blocks;

/// For backups and the doctor. Without libvirt's hook, the agent can only react to a snapshot.
pub(crate) const REVERT_WARNING: &str = "libvirt manages this VM, and `virsh snapshot-revert` can fail and leave it off if its first \
     internal snapshot is only a moment old, or was taken while the VM or the agent was off; set hypervisor = \"libvirt\" in node.toml \
     (docs/operations/libvirt.md)";

/// Whether libvirt has started the QEMU with this command line.
pub(crate) fn is_libvirt_domain(arguments: &[String]) -> bool {
    arguments.iter().any(|argument| argument.contains("id=charmonitor"))
}

impl Checkpoints {
    /// Removes Outrider's persistent bitmaps from the images that have internal snapshots.
    pub(crate) async fn allow_reverts(&self, machine: &Machine) -> Result<(), QemuError> {
        let Ok(_one) = machine.graph.try_lock() else { return Ok(()) };
        // One round trip, because a revert may follow at once. Listing all nodes can crash QEMU 7.2 at the
        // end of a block job.
        let queries = vec![("query-status", Value::Null), ("query-block", Value::Null)];
        let answers = machine.qmp.execute_all(queries).await;
        let answers = answers.into_iter().collect::<Result<Vec<_>, _>>()?;
        let [state, devices] = answers.as_slice() else { return Ok(()) };
        // In other states, a migration may have handed the images over.
        if !matches!(state["status"].as_str(), Some("running" | "paused" | "prelaunch")) {
            return Ok(());
        }
        for disk in blocks::disks(devices, &Value::Null, &[]) {
            for bitmap in disk.bitmaps.iter().filter(|_| disk.has_internal_snapshots) {
                if bitmap.persistent && self.bitmaps.parse(&bitmap.name).is_some() {
                    Self::remove_from(machine, &disk, &bitmap.name).await?;
                }
            }
        }
        Ok(())
    }
}
