//! The disks of a VM that is off, for failbacks and rollbacks.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::{DiskChain, DiskError, DiskWriter, RangeSet, ReadDisk};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    DiskAccess, DiskAtRest, FileGrowth, HostInventory, HypervisorError, InPlaceHost, NewDisk,
    PowerState, Soundness,
};
use outrider_proto::ids::VmGuid;

use crate::HyperV;
use crate::error::unexpected;

/// The block sizes that Hyper-V gives a dynamic VHDX, and all other files.
const VHDX_BLOCK_BYTES: u64 = 32 << 20;
const OTHER_BLOCK_BYTES: u64 = 2 << 20;
/// An AVHDX has a sector bitmap of 1 MiB for each 4 GiB.
const BITMAP_BYTES: u64 = 1 << 20;
const GUEST_BYTES_PER_BITMAP: u64 = 4 << 30;
/// The headers, the log and the tables of a usual file.
const STRUCTURE_BYTES: u64 = 4 << 20;

/// The file that a guest writes to. Those of its checkpoints are its parents.
pub(super) struct Leaf {
    path: PathBuf,
    /// The size that the guest sees, if a VM may keep the file open.
    size: Option<u64>,
}

impl Leaf {
    /// A file that no VM can use.
    pub(super) fn hidden(path: &Path) -> Self {
        Self { path: path.to_owned(), size: None }
    }

    fn faults(&self) -> Result<Vec<String>, DiskError> {
        match DiskChain::open(&self.path).and_then(|chain| chain.leaf().check_for_writing()) {
            Ok(()) => Ok(Vec::new()),
            Err(error) => error.damage_of(&self.path).map(|damage| vec![damage]).ok_or(error),
        }
    }
}

impl DiskAccess for Leaf {
    fn read(&self) -> Result<Box<dyn ReadDisk>, DiskError> {
        outrider_disk::open_disk(&self.path)
    }

    fn write(&self) -> Result<Box<dyn NewDisk>, DiskError> {
        Ok(Box::new(DiskWriter::open(&self.path)?))
    }

    fn check(&self) -> Result<Soundness, DiskError> {
        match Soundness::of_repeated_check(|| self.faults()) {
            Err(error) if error.is_busy() => Ok(Soundness::InUse),
            soundness => soundness,
        }
    }

    fn growth(&self, data: &RangeSet, zeros: &RangeSet) -> Result<FileGrowth, DiskError> {
        let bytes = DiskChain::open(&self.path).and_then(|chain| chain.leaf().growth(data, zeros));
        let bytes = match (bytes, self.size) {
            (Err(error), Some(size)) if error.is_busy() => {
                let file_bytes = self.path.metadata().map_err(|_| error)?.len();
                growth_without_tables(&self.path, size, file_bytes, &data.union(zeros))
            }
            (bytes, _) => bytes?,
        };
        FileGrowth::of(&self.path, bytes)
    }
}

/// The growth of a file that a running VM keeps others from opening: the blocks that are written, or
/// what the file lacks of its full length if that is less. This assumes the usual block size and no
/// leaked blocks, so the tables decide once the VM is off.
fn growth_without_tables(path: &Path, size: u64, file_bytes: u64, written: &RangeSet) -> u64 {
    let is_vhdx = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("vhdx"));
    let block_bytes = if is_vhdx { VHDX_BLOCK_BYTES } else { OTHER_BLOCK_BYTES };
    let bytes_for = |ranges: &RangeSet| {
        let chunks = ranges.align_out(GUEST_BYTES_PER_BITMAP, u64::MAX);
        let bitmap_count = if is_vhdx { 0 } else { chunks.total_len() / GUEST_BYTES_PER_BITMAP };
        ranges.align_out(block_bytes, u64::MAX).total_len() + bitmap_count * BITMAP_BYTES
    };

    // The hypervisor reports a size that it does not know as 0.
    if size == 0 {
        return bytes_for(written);
    }
    let full_bytes = bytes_for(&RangeSet::single(0, size)) + STRUCTURE_BYTES;
    bytes_for(written).min(full_bytes.saturating_sub(file_bytes))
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
            access: Arc::new(Leaf { path: disk.path.clone().into(), size: Some(disk.size) }),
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

    /// The folder of a clustered VM's configuration is on shared storage.
    async fn travelling_folder(&self, vm: VmGuid) -> Result<Option<PathBuf>, HypervisorError> {
        let settings = self.own_settings(vm).await?;
        let folder = settings.str("ConfigurationDataRoot").filter(|folder| !folder.is_empty());
        Ok(folder.map(PathBuf::from))
    }

    async fn hidden_disk(
        &self,
        _vm: VmGuid,
        _slot: &str,
        path: &Path,
    ) -> Result<Arc<dyn DiskAccess>, HypervisorError> {
        Ok(Arc::new(Leaf::hidden(path)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_opened_grows_by_its_blocks_but_not_beyond_its_full_length() {
        const MIB: u64 = 1 << 20;
        let written = RangeSet::single(31 * MIB, 2 * MIB);
        let growth = |name: &str, file_mib: u64| {
            growth_without_tables(Path::new(name), 1024 * MIB, file_mib * MIB, &written) / MIB
        };

        assert_eq!(growth("dynamic.vhdx", 4), 64);
        assert_eq!(growth("dynamic.vhdx", 996), 32);
        assert_eq!(growth("fixed.vhdx", 1028), 0);
        assert_eq!(growth("checkpoint.avhdx", 4), 5);
    }
}
