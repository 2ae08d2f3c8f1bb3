//! Disks that a restore writes.

use std::path::Path;

use outrider_disk::{DiskError, DiskFormat, DiskKind, DiskWriter};
use outrider_proto::manifest::{DiskManifest, ImageFormat};

/// Smallest block size of a VHDX, in bytes.
const MIN_VHDX_BLOCK: u32 = 1 << 20;
/// Block sizes of VHDs that Windows creates, in bytes.
const VHD_BLOCKS: [u32; 2] = [512 << 10, 2 << 20];
/// Bytes of zeros per write, for formats without a cheaper way. It is the largest cluster of qcow2,
/// which allocates nothing for a cluster that one write zeroes.
const ZEROS_PER_WRITE: u64 = 2 << 20;

/// A disk that a restore writes. Ranges that are not written read as zeros.
pub trait NewDisk: Send {
    /// Writes bytes.
    ///
    /// # Errors
    /// [`DiskError`].
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;

    /// Writes ascending ranges, several at once if the format allows it.
    ///
    /// # Errors
    /// [`DiskError`].
    fn write_batch(&mut self, writes: &[(u64, &[u8])]) -> Result<(), DiskError> {
        writes.iter().try_for_each(|&(offset, bytes)| self.write_at(offset, bytes))
    }

    /// Zeroes a range, also if a parent has other data there.
    ///
    /// # Errors
    /// [`DiskError`].
    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), DiskError> {
        let zeros = vec![0; usize::try_from(len.min(ZEROS_PER_WRITE)).unwrap_or_default()];
        let end = offset + len;
        let mut at = offset;
        while at < end {
            let part_end = (at + 1).next_multiple_of(ZEROS_PER_WRITE).min(end);
            self.write_at(at, &zeros[..usize::try_from(part_end - at).unwrap_or_default()])?;
            at = part_end;
        }
        Ok(())
    }

    /// Lets long writes bypass the system's cache, if the format and the system allow it.
    fn bypass_cache(&mut self) {}

    /// Makes everything that was written durable. Returns whether the file can then be continued
    /// after a crash.
    ///
    /// # Errors
    /// [`DiskError`].
    fn sync(&mut self) -> Result<bool, DiskError> {
        Ok(false)
    }

    /// Makes everything durable and closes the file.
    ///
    /// # Errors
    /// [`DiskError`].
    fn finish(self: Box<Self>) -> Result<(), DiskError>;
}

impl NewDisk for DiskWriter {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        DiskWriter::write_at(self, offset, bytes)
    }

    fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), DiskError> {
        DiskWriter::write_zeroes(self, offset, len)
    }

    fn write_batch(&mut self, writes: &[(u64, &[u8])]) -> Result<(), DiskError> {
        match self {
            Self::Vhdx(writer) => writer.write_batch(writes),
            Self::Vhd(writer) => {
                writes.iter().try_for_each(|&(at, data)| writer.write_at(at, data))
            }
        }
    }

    fn bypass_cache(&mut self) {
        DiskWriter::bypass_cache(self);
    }

    fn sync(&mut self) -> Result<bool, DiskError> {
        self.flush()?;
        Ok(true)
    }

    fn finish(mut self: Box<Self>) -> Result<(), DiskError> {
        self.flush()?;
        self.close()
    }
}

/// Creates a disk with the same format, kind, size, block size and sectors as `disk`. A disk that
/// was not a VHD becomes a VHDX.
///
/// # Errors
/// [`DiskError`].
pub fn new_image(
    path: &Path,
    disk: &DiskManifest,
    keep_disk_id: bool,
) -> Result<Box<dyn NewDisk>, DiskError> {
    let kind = if disk.fixed { DiskKind::Fixed } else { DiskKind::Dynamic };
    let vhd = disk.format == ImageFormat::Vhd;
    let format = if vhd { DiskFormat::Vhd } else { DiskFormat::Vhdx };
    let block_size = match vhd {
        // Other programs create VHDs with other block sizes, which Windows does not open.
        true => Some(disk.block_size).filter(|size| VHD_BLOCKS.contains(size)),
        // Other formats may have smaller blocks than VHDX allows.
        false => Some(disk.block_size.max(MIN_VHDX_BLOCK)),
    };
    let new = outrider_disk::NewDisk {
        format,
        kind,
        size: disk.size,
        block_size,
        logical_sector: disk.logical_sector,
        physical_sector: disk.physical_sector,
        disk_id: keep_disk_id.then_some(disk.disk_id.0),
    };
    Ok(Box::new(DiskWriter::create(path, &new)?))
}

/// Creates an empty disk; the extension of the file name determines the format.
pub type CreateImage = fn(&Path, &DiskManifest) -> Result<Box<dyn NewDisk>, DiskError>;

/// Format of the disk files that an export writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ImageKind {
    /// VHD for disks that were VHDs, VHDX for all others.
    #[default]
    Original,
    /// VHDX.
    Vhdx,
    /// VHD.
    Vhd,
    /// The guest's bytes and nothing else. Not on Windows.
    Raw,
    /// qcow2, written by QEMU's tools. Not on Windows.
    Qcow2,
    /// VMDK (monolithic sparse), written by QEMU's tools. Not on Windows.
    Vmdk,
}

impl ImageKind {
    /// Extension of the file of a disk.
    #[must_use]
    pub fn extension(self, disk: &DiskManifest) -> &'static str {
        match self {
            Self::Original => image_extension(disk),
            Self::Vhdx => "vhdx",
            Self::Vhd => "vhd",
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
        }
    }

    /// Creates a disk with the same size, block size and sectors as `disk`. `foreign` creates the
    /// formats other than VHD and VHDX.
    ///
    /// # Errors
    /// [`DiskError`].
    pub fn create(
        self,
        path: &Path,
        disk: &DiskManifest,
        foreign: CreateImage,
    ) -> Result<Box<dyn NewDisk>, DiskError> {
        let of = |format| new_image(path, &DiskManifest { format, ..disk.clone() }, true);
        match self {
            Self::Original => new_image(path, disk, true),
            Self::Vhdx => of(ImageFormat::Vhdx),
            Self::Vhd => of(ImageFormat::Vhd),
            Self::Raw | Self::Qcow2 | Self::Vmdk => foreign(path, disk),
        }
    }
}

/// Creates a differencing disk over `parent`, which must be closed and must not change any more.
///
/// # Errors
/// [`DiskError`].
pub fn new_child(path: &Path, parent: &Path) -> Result<Box<dyn NewDisk>, DiskError> {
    Ok(Box::new(DiskWriter::create_child(path, parent, None)?))
}

/// Extension of the file that [`new_image`] creates.
#[must_use]
pub fn image_extension(disk: &DiskManifest) -> &'static str {
    match disk.format {
        ImageFormat::Vhd => "vhd",
        ImageFormat::Vhdx | ImageFormat::Raw => "vhdx",
    }
}
