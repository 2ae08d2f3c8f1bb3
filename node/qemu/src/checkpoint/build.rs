//! Inserts a checkpoint between a VM and its disks: scratch files, filters, exports.

use std::sync::Arc;

use outrider_proto::ids::CheckpointId;

use crate::checkpoint::Checkpoints;
use crate::checkpoint::exports;
use crate::checkpoint::scratch::{self, ScratchEncryption};
use crate::error::QemuError;
use crate::inventory::machine::Machine;
use crate::monitor::blocks::BlockDisk;
use crate::monitor::commands::{self, Blockdev};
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
        encryption: Option<&ScratchEncryption>,
    ) -> Result<(), QemuError> {
        if encryption.is_none() && scratch::is_encryption_needed(machine).await? {
            return Err(Self::busy(machine, "it has just got an encrypted disk"));
        }

        exports::ensure(machine).await?;
        let qmp = &machine.qmp;
        for (index, disk) in disks.iter().enumerate() {
            let node = names::node(NodeRole::Scratch, index, id);
            self.add_scratch(machine, &node, disk.size, encryption).await?;
            let filter = names::node(NodeRole::Filter, index, id);
            let options = Blockdev::CopyBeforeWrite {
                file: &disk.base,
                target: &node,
                on_cbw_error: "break-snapshot",
                cbw_timeout: SCRATCH_TIMEOUT_SECS,
            };
            qmp.execute(commands::blockdev_add(&filter, options)).await?;
        }
        for disk in disks {
            self.add_bitmap(machine, disk, id).await?;
        }
        self.insert(machine, id, disks).await?;
        for index in 0..disks.len() {
            let access = names::node(NodeRole::Access, index, id);
            let file = &names::node(NodeRole::Filter, index, id);
            qmp.execute(commands::blockdev_add(&access, Blockdev::SnapshotAccess { file })).await?;
            let (export, nbd_name) = (names::export(index, id, name), names::nbd_export(index, id));
            qmp.execute(commands::block_export_add(&export, &nbd_name, &access, None)).await?;
        }
        Ok(())
    }

    async fn add_scratch(
        &self,
        machine: &Machine,
        node: &str,
        size: u64,
        encryption: Option<&ScratchEncryption>,
    ) -> Result<(), QemuError> {
        let qmp = &machine.qmp;
        let header = encryption.map_or(&[][..], |encryption| &encryption.header);
        let descriptor = scratch::file(&self.scratch, header, size)?;
        let set = qmp.execute_with(commands::add_fd(node), descriptor).await?;
        let file = Blockdev::File { filename: &set.path(), locking: "off" };

        let Some(ScratchEncryption { key, .. }) = encryption else {
            qmp.execute(commands::blockdev_add(node, file)).await?;
            return Ok(());
        };

        // QEMU needs the secret only to open the file.
        let batch = vec![
            commands::secret_add(node, key.passphrase()),
            commands::blockdev_add(node, Blockdev::Luks { file: &file, key_secret: node }),
            commands::object_del(node),
        ];
        qmp.execute_all(batch).await.into_iter().collect::<Result<Vec<_>, _>>()?;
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
            commands::set_drive(&disk.device, &names::node(NodeRole::Filter, index, id))
        };
        let commands: Vec<_> = disks.iter().enumerate().map(set).collect();
        let answers = match commands.len() {
            0 | 1 => machine.qmp.execute_all(commands).await,
            _ => self.freezer.while_paused(machine, commands).await?,
        };
        answers.into_iter().collect::<Result<Vec<_>, _>>()?;
        Ok(())
    }
}
