//! A full disk that takes no space: a sparse, fixed VHDX whose content is generated as it is read.

use std::fs::File;
use std::path::{Path, PathBuf};

use outrider_disk::{DiskFormat, DiskKind, DiskWriter, NewDisk, open_disk};
use outrider_lab::{Fault, FaultKind, GuestWrite, generated};
use outrider_terminal::CommandError;

use crate::fabric::{BenchFabric, FabricSettings};

/// Name of the disk's VM.
pub(super) const VM: &str = "generated";
/// The default of a VHDX.
const BLOCK_BYTES: u64 = 32 << 20;
const READ_BYTES: usize = 1 << 20;
const WRITE_BYTES: u64 = 4096;

pub(super) struct GeneratedDisk {
    path: PathBuf,
    /// Where the content begins in the file.
    start: u64,
    /// In bytes; a number of whole blocks.
    pub(super) size: u64,
}

impl GeneratedDisk {
    /// Starts a fabric whose only VM has such a disk, of at least `size` bytes.
    pub(super) async fn in_fabric(
        scratch: &Path,
        size: u64,
        settings: FabricSettings,
    ) -> Result<(Self, BenchFabric), CommandError> {
        let volume = scratch.join("volume");
        std::fs::create_dir(&volume)?;
        let name = format!("{VM}.vhdx");
        let path = volume.join(&name);
        let size = size.div_ceil(BLOCK_BYTES).max(1).saturating_mul(BLOCK_BYTES);
        DiskWriter::create(&path, &NewDisk::of(DiskFormat::Vhdx, DiskKind::Fixed, size))?
            .close()?;

        // The blocks are the end of the file, in their order.
        let start = path.metadata()?.len() - size;
        let content = FaultKind::GeneratedContent { ends_with: name, start };
        let fabric =
            BenchFabric::start(scratch, &volume, std::slice::from_ref(&path), settings).await?;
        fabric.lab.set_fault(Fault::new(content)).await?;
        Ok((Self { path, start, size }, fabric))
    }

    /// Lets the guest make small writes, evenly spread over the disk.
    pub(super) async fn change(
        &self,
        fabric: &BenchFabric,
        writes: u64,
        seed: u64,
    ) -> Result<(), CommandError> {
        for number in 0..writes {
            let write = GuestWrite::at(VM, 0, self.size / writes * number, WRITE_BYTES, seed);
            fabric.lab.guest_write(GuestWrite { incompressible: true, ..write }).await?;
        }
        Ok(())
    }

    /// The hash of what the guest sees. The VM must be off, and have no checkpoint.
    pub(super) async fn hash(&self) -> Result<blake3::Hash, CommandError> {
        let disk = open_disk(&self.path)?;
        let file = File::open(&self.path)?;

        let mut hasher = blake3::Hasher::new();
        let mut bytes = vec![0; READ_BYTES];
        for offset in (0..self.size).step_by(READ_BYTES) {
            if generated::is_hole(&file, self.start + offset, READ_BYTES) {
                bytes.fill(0);
            } else {
                disk.read_at(offset, &mut bytes)?;
            }
            generated::fill(offset, &mut bytes);
            hasher.update(&bytes);
            // Ctrl-C is noticed only between two polls.
            tokio::task::yield_now().await;
        }
        Ok(hasher.finalize())
    }
}
