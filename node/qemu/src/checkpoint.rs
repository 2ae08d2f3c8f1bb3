//! Checkpoints. Each disk gets a copy-before-write filter below the guest's device, which copies
//! old data to a scratch file before the guest overwrites it. An NBD export shows the disk as it
//! was. A dirty bitmap begins with the checkpoint and becomes the reference point.
//!
//! ```text
//!   guest's device                      NBD export  outrider-0-...
//!         |                                  |
//!   outrider-c0 (copy-before-write) <-- outrider-a0 (snapshot-access)
//!      |                \
//!   the disk          outrider-s0 (scratch, a file without a name)
//!   + bitmap outrider-FABRIC-CHECKPOINT
//! ```
//!
//! The bitmap begins a moment before the filter, so it may contain too many changes, but never too
//! few. If a scratch file is full or too slow, the checkpoint fails and the guest is not affected
//! (`on-cbw-error=break-snapshot`). All disks get their filters while the VM is stopped for a few
//! milliseconds, so that they show the same moment. QEMU cannot migrate a disk with such a filter,
//! so a checkpoint is removed at once when a migration begins.

pub(crate) mod bitmaps;
pub(crate) mod build;
pub(crate) mod exports;
pub(crate) mod freeze;
pub(crate) mod removal;
pub(crate) mod reverts;
pub(crate) mod scratch;
pub(crate) mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Checkpoint, HypervisorError};
use outrider_proto::ids::CheckpointId;
use parking_lot::Mutex;

use crate::MIN_VERSION;
use crate::checkpoint::exports::export_ids;
use crate::checkpoint::freeze::GuestFreezer;
use crate::checkpoint::scratch::ScratchEncryption;
use crate::error::QemuError;
use crate::image::nbd_disk::ExportInfo;
use crate::inventory::machine::Machine;
use crate::monitor::blocks::BlockDisk;
use crate::monitor::commands;
use crate::monitor::qmp::QmpError;
use crate::names::{self, BitmapNames, NodeRole};

/// Creates, finds and removes checkpoints.
#[derive(Debug, Clone)]
pub(crate) struct Checkpoints {
    pub(crate) bitmaps: BitmapNames,
    pub(crate) scratch: PathBuf,
    pub(crate) state_dir: PathBuf,
    pub(crate) scratch_limit: u64,
    pub(crate) freezer: GuestFreezer,
    pub(crate) broken: BrokenCheckpoints,
}

/// Checkpoints that can no longer be read because their scratch file was full or too slow. QEMU
/// reports this only to the reader.
#[derive(Debug, Clone, Default)]
pub(crate) struct BrokenCheckpoints(Arc<Mutex<BTreeSet<CheckpointId>>>);

impl BrokenCheckpoints {
    pub(crate) fn mark(&self, id: CheckpointId) {
        self.0.lock().insert(id);
    }

    fn contains(&self, id: CheckpointId) -> bool {
        self.0.lock().contains(&id)
    }
}

/// A checkpoint that is open in a QEMU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OpenCheckpoint {
    pub(crate) id: CheckpointId,
    pub(crate) name: String,
    pub(crate) disks: Vec<OpenDisk>,
}

/// One of its disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OpenDisk {
    pub(crate) index: usize,
    pub(crate) disk: BlockDisk,
}

impl OpenCheckpoint {
    pub(crate) fn handle(&self, machine: &Machine) -> Checkpoint {
        Checkpoint {
            id: self.id,
            name: self.name.clone(),
            path: format!("qemu:{}/{}", machine.vm, self.id),
        }
    }

    pub(crate) fn export(&self, machine: &Machine, of: &OpenDisk) -> ExportInfo {
        ExportInfo {
            socket: exports::socket(machine),
            name: names::nbd_export(of.index, self.id),
            disk: of.disk.id(machine.vm),
            size: of.disk.size,
            file: of.disk.file_name(),
            cluster: of.disk.cluster.unwrap_or(1 << 20),
        }
    }
}

impl Checkpoints {
    /// Outrider's complete checkpoints: exported, and inserted between guest and disk.
    pub(crate) async fn list(&self, machine: &Machine) -> Result<Vec<OpenCheckpoint>, QmpError> {
        let exports = export_ids(&machine.qmp).await?;
        let ids: Vec<_> = exports.iter().filter_map(|id| names::parse_export(id)).collect();
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let disks = machine.disks().await?;
        let mut found: BTreeMap<CheckpointId, OpenCheckpoint> = BTreeMap::new();
        let mut broken = Vec::new();
        for (index, id, name) in ids {
            let filter = names::node(NodeRole::Filter, index, id);
            match disks.iter().find(|d| d.root == filter) {
                Some(disk) => {
                    let open = found.entry(id).or_insert_with(|| OpenCheckpoint {
                        id,
                        name,
                        disks: Vec::new(),
                    });
                    open.disks.push(OpenDisk { index, disk: disk.clone() });
                }
                None => broken.push(id),
            }
        }
        found.retain(|id, _| !broken.contains(id) && !self.broken.contains(*id));
        let mut found: Vec<OpenCheckpoint> = found.into_values().collect();
        for open in &mut found {
            open.disks.sort_by_key(|d| d.index);
        }
        Ok(found)
    }

    /// Creates a checkpoint of all disks that can be captured.
    pub(crate) async fn create(
        &self,
        machine: &Arc<Machine>,
        lease: &Lease,
        name: &str,
        quiesce: bool,
    ) -> Result<Checkpoint, HypervisorError> {
        if machine.qmp.version() < MIN_VERSION {
            let (vm, found) = (machine.name.clone(), machine.qmp.version());
            return Err(QemuError::TooOld { vm, found, needed: MIN_VERSION }.into());
        }
        let encryption = ScratchEncryption::prepare(&self.scratch, machine).await?;

        let frozen = if quiesce { Some(self.freezer.freeze(machine).await?) } else { None };
        let made = self.create_now(machine, lease, name, encryption.as_ref()).await;
        let Some(frozen) = frozen else { return made };
        let thawed = frozen.thaw().await;
        match (made, thawed) {
            (Ok(checkpoint), Err(e)) => {
                // The guest was not frozen the whole time, so the checkpoint lacks the requested
                // consistency.
                let _one = machine.graph.lock().await;
                self.remove(machine, checkpoint.id).await.map_err(QemuError::from)?;
                self.remove_bitmap(machine, checkpoint.id).await?;
                Err(e.into())
            }
            (made, _) => made,
        }
    }

    async fn create_now(
        &self,
        machine: &Arc<Machine>,
        lease: &Lease,
        name: &str,
        encryption: Option<&ScratchEncryption>,
    ) -> Result<Checkpoint, HypervisorError> {
        let _one = machine.graph.lock().await;
        let busy = |what: &str| Self::busy(machine, what);
        // Ask QEMU directly, because its events may still be on their way.
        machine.query_migration().await;
        // After a migration, an export would take back the locks that the target needs to start.
        let state = machine.run_state().await.map_err(QemuError::from)?;
        if machine.is_migrating() || matches!(&*state, "finish-migrate" | "postmigrate") {
            return Err(busy("it is being migrated").into());
        }
        if let Some(open) = self.list(machine).await.map_err(QemuError::from)?.first() {
            return Err(HypervisorError::ForeignCheckpoint {
                vm: machine.vm,
                name: open.name.clone(),
            });
        }
        let jobs =
            machine.qmp.execute(commands::query_block_jobs()).await.map_err(QemuError::from)?;
        if let Some(job) = jobs.first() {
            let (kind, id) = (job.r#type.as_deref().unwrap_or("block"), &job.device);
            return Err(busy(&format!(
                "a {kind} job of another program, {id:?}, works on its disks"
            ))
            .into());
        }
        let disks = machine.disks().await.map_err(QemuError::from)?;
        let (captured, left_out): (Vec<BlockDisk>, Vec<BlockDisk>) =
            disks.into_iter().partition(|d| d.uncapturable.is_none());
        Self::check_active(machine, &captured)?;
        if captured.is_empty() && !left_out.is_empty() {
            let reason = left_out[0].uncapturable.unwrap_or_default().to_owned();
            return Err(QemuError::NoDisk { vm: machine.name.clone(), reason }.into());
        }
        // Remove the incomplete parts that an earlier attempt left.
        self.remove_incomplete(machine, &[]).await.map_err(QemuError::from)?;
        self.remove_copies(machine).await?;
        lease.may_mutate()?;
        let id = CheckpointId::random();
        machine.set_has_checkpoint(true);
        let built = self.build(machine, id, name, &captured, encryption).await;
        let gave_way = machine.is_migrating();
        if built.is_err() || gave_way {
            if let Err(e) = self.remove(machine, id).await {
                tracing::warn!(vm = machine.name, error = %e, "cannot remove the remains of a failed checkpoint yet");
            }
            if let Err(e) = self.remove_bitmap(machine, id).await {
                tracing::warn!(vm = machine.name, error = %e, "cannot remove the bitmap of a failed checkpoint yet");
            }
        }
        built?;
        if gave_way {
            return Err(busy("a migration began").into());
        }
        let disks = captured.into_iter().enumerate().map(|(index, disk)| OpenDisk { index, disk });
        let open = OpenCheckpoint { id, name: name.to_owned(), disks: disks.collect() };
        Ok(open.handle(machine))
    }

    /// Fails if a disk is not active: QEMU rejects most changes to such a disk, and crashes at
    /// some.
    pub(crate) fn check_active(machine: &Machine, disks: &[BlockDisk]) -> Result<(), QemuError> {
        match disks.iter().find(|d| !d.active) {
            Some(disk) => {
                let what = format!(
                    "its disk {:?} is inactive, as after a migration until the VM is resumed (cont)",
                    disk.slot
                );
                Err(Self::busy(machine, &what))
            }
            None => Ok(()),
        }
    }

    pub(crate) fn busy(machine: &Machine, what: &str) -> QemuError {
        QemuError::Busy { vm: machine.name.clone(), what: what.to_owned() }
    }
}
