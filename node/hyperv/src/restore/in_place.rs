//! The disks of a VM that is off, for failbacks and rollbacks.

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::{DiskChain, DiskError, DiskWriter, RangeSet, ReadDisk, ReadLayer};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    DiskAccess, DiskAtRest, FileGrowth, HostInventory, HypervisorError, InPlaceHost, NewDisk,
    PowerState, Soundness,
};
use outrider_proto::ids::VmGuid;

use crate::HyperV;
use crate::error::unexpected;

/// The file that a guest writes to. Those of its checkpoints are its parents.
pub(super) struct Leaf(pub(super) PathBuf);

impl DiskAccess for Leaf {
    fn read(&self) -> Result<Box<dyn ReadDisk>, DiskError> {
        outrider_disk::open_disk(&self.0)
    }

    fn write(&self) -> Result<Box<dyn NewDisk>, DiskError> {
        Ok(Box::new(DiskWriter::open(&self.0)?))
    }

    fn check(&self) -> Result<Soundness, DiskError> {
        DiskChain::open(&self.0)?.layers().try_for_each(ReadLayer::check)?;
        Ok(Soundness::Sound)
    }

    fn growth(&self, data: &RangeSet, zeros: &RangeSet) -> Result<FileGrowth, DiskError> {
        let info = self.read()?.info().clone();
        let blocks = data.union(zeros).align_out(info.block_size.into(), info.size);
        FileGrowth::of(&self.0, blocks.total_len())
    }
}

#[async_trait]
impl InPlaceHost for HyperV {
    async fn disks_at_rest(&self, vm: VmGuid) -> Result<Vec<DiskAtRest>, HypervisorError> {
        let mut disks = self.with_cached_cluster().vm_state(vm).await?.vm.disks;
        disks.retain(|it| it.uncapturable.is_none() && !it.path.is_empty());
        let mut without_parent = Vec::new();
        for disk in &disks {
            match self.chain_of(&disk.path).await {
                (_, Some(why)) => {
                    return Err(unexpected(&format!("open the disk {}", disk.path), why));
                }
                (chain, None) if chain.len() == 1 => without_parent.extend(chain),
                _ => {}
            }
        }
        let at_rest = disks.into_iter().map(|disk| DiskAtRest {
            slot: disk.slot,
            id: disk.disk_id,
            size: disk.size,
            can_grow: without_parent.contains(&disk.path),
            keeps_tracking: true,
            copies_on_write: !without_parent.contains(&disk.path),
            access: Arc::new(Leaf(disk.path.clone().into())),
            path: disk.path.into(),
        });
        Ok(at_rest.collect())
    }

    /// A file that a VM writes to cannot be a parent, which spares reading the disks of all others.
    async fn shared_files(
        &self,
        vm: VmGuid,
        disks: &[DiskAtRest],
    ) -> Result<Vec<PathBuf>, HypervisorError> {
        if self.local_vm(vm).await?.power != PowerState::Off {
            return Ok(Vec::new());
        }

        let paths = Vec::from_iter(disks.iter().map(|disk| disk.path.clone()));
        self.used_files(&paths, Some(vm)).await
    }

    async fn power_off(&self, lease: &Lease, vm: VmGuid) -> Result<(), HypervisorError> {
        self.take_offline(lease, vm).await?;
        self.turn_off(lease, vm).await
    }
}
