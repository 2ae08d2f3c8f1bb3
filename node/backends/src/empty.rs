//! The source of an agent that backs up only streams.

use std::path::Path;

use async_trait::async_trait;
use outrider_disk::DiskError;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::orphans::VmArtifacts;
use outrider_hypervisor::{
    BackupSource, Checkpoint, CheckpointRequest, FrozenDisk, FrozenSource, HostInventory,
    HypervisorError, Inventory, InventoryEvent, VmState,
};
use outrider_proto::ids::VmGuid;
use tokio::sync::{Mutex, mpsc};

#[derive(Default)]
pub(crate) struct EmptySource {
    /// Keeps the watcher's channel open.
    events: Mutex<Option<mpsc::Sender<InventoryEvent>>>,
}

#[async_trait]
impl HostInventory for EmptySource {
    fn name(&self) -> &'static str {
        "none"
    }

    async fn inventory(&self) -> Result<Inventory, HypervisorError> {
        Ok(Inventory::default())
    }

    async fn watch(&self) -> Result<mpsc::Receiver<InventoryEvent>, HypervisorError> {
        let (sender, receiver) = mpsc::channel(1);
        *self.events.lock().await = Some(sender);
        Ok(receiver)
    }

    async fn artifacts(&self) -> Result<Vec<VmArtifacts>, HypervisorError> {
        Ok(Vec::new())
    }

    async fn vm(&self, vm: VmGuid) -> Result<VmState, HypervisorError> {
        Err(HypervisorError::NoSuchVm { vm })
    }
}

#[async_trait]
impl BackupSource for EmptySource {
    async fn create_checkpoint(
        &self,
        _: &Lease,
        vm: VmGuid,
        _: &str,
        _: CheckpointRequest,
    ) -> Result<Checkpoint, HypervisorError> {
        Err(HypervisorError::NoSuchVm { vm })
    }

    async fn checkpoints(&self, vm: VmGuid) -> Result<Vec<Checkpoint>, HypervisorError> {
        Err(HypervisorError::NoSuchVm { vm })
    }

    async fn checkpoint_disks(
        &self,
        checkpoint: &Checkpoint,
    ) -> Result<Vec<FrozenDisk>, HypervisorError> {
        Err(HypervisorError::CheckpointGone { checkpoint: checkpoint.name.clone() })
    }

    fn open_disk(&self, path: &Path) -> Result<Box<dyn FrozenSource>, DiskError> {
        Err(DiskError::Io {
            path: path.to_owned(),
            op: "open",
            source: std::io::ErrorKind::NotFound.into(),
        })
    }

    async fn destroy_checkpoint(
        &self,
        _: &Lease,
        vm: VmGuid,
        _: &Checkpoint,
    ) -> Result<(), HypervisorError> {
        Err(HypervisorError::NoSuchVm { vm })
    }
}
