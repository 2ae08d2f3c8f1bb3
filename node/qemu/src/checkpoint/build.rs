//! Inserts a checkpoint between a VM and its disks: scratch files, filters, exports.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use outrider_proto::ids::CheckpointId;
use serde_json::{Value, json};

use crate::checkpoint::Checkpoints;
use crate::checkpoint::exports;
use crate::checkpoint::scratch;
use crate::error::QemuError;
use crate::inventory::machine::Machine;
use crate::monitor::blocks::BlockDisk;
use crate::names::{self, NodeRole};

/// Timeout of one write to the scratch file, after which the checkpoint is abandoned, in seconds.
const SCRATCH_TIMEOUT_SECS: u64 = 15;
impl Checkpoints {
    /// Creates all parts of a checkpoint.
    pub(crate) async fn build(
        &self,
        machine: &Arc<Machine>,
        id: CheckpointId,
        name: &str,
        disks: &[BlockDisk],
    ) -> Result<(), QemuError> {
        exports::ensure(machine).await?;
        let qmp = &machine.qmp;
        for (index, disk) in disks.iter().enumerate() {
            let file = scratch::file(&self.scratch, disk.size)?;
            self.add_scratch(machine, index, id, file).await?;
            let filter = json!({
                "driver": "copy-before-write", "node-name": names::node(NodeRole::Filter, index, id),
                "file": disk.base, "target": names::node(NodeRole::Scratch, index, id),
                "on-cbw-error": "break-snapshot", "cbw-timeout": SCRATCH_TIMEOUT_SECS,
            });
            qmp.execute("blockdev-add", filter).await?;
        }
        for disk in disks {
            self.add_bitmap(machine, disk, id).await?;
        }
        self.insert(machine, id, disks).await?;
        for index in 0..disks.len() {
            let access = names::node(NodeRole::Access, index, id);
            let node = json!({
                "driver": "snapshot-access", "node-name": access, "file": names::node(NodeRole::Filter, index, id),
            });
            qmp.execute("blockdev-add", node).await?;
            let export = json!({
                "type": "nbd", "id": names::export(index, id, name), "node-name": access,
                "name": names::nbd_export(index, id), "writable": false,
            });
            qmp.execute("block-export-add", export).await?;
        }
        Ok(())
    }

    async fn add_scratch(
        &self,
        machine: &Machine,
        index: usize,
        id: CheckpointId,
        file: OwnedFd,
    ) -> Result<(), QemuError> {
        let opaque = names::node(NodeRole::Scratch, index, id);
        let added = machine.qmp.execute_with("add-fd", json!({ "opaque": opaque }), file).await?;
        let set = added["fdset-id"].as_u64().unwrap_or_default();
        let node = json!({
            "driver": "file", "node-name": opaque, "filename": format!("/dev/fdset/{set}"), "locking": "off",
        });
        machine.qmp.execute("blockdev-add", node).await?;
        Ok(())
    }

    /// Inserts the filters below all of the guest's devices at the same moment.
    async fn insert(
        &self,
        machine: &Arc<Machine>,
        id: CheckpointId,
        disks: &[BlockDisk],
    ) -> Result<(), QemuError> {
        let set = |(index, disk): (usize, &BlockDisk)| {
            let filter = names::node(NodeRole::Filter, index, id);
            ("qom-set", json!({ "path": disk.device, "property": "drive", "value": filter }))
        };
        let commands: Vec<(&str, Value)> = disks.iter().enumerate().map(set).collect();
        let answers = match commands.len() {
            0 | 1 => machine.qmp.execute_all(commands).await,
            _ => self.freezer.while_paused(machine, commands).await?,
        };
        answers.into_iter().collect::<Result<Vec<_>, _>>()?;
        Ok(())
    }
}
