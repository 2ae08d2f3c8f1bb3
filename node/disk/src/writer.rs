//! Writes a new or existing disk of any format.

use std::path::Path;

use uuid::Uuid;

use crate::layer::{Layer, ReadLayer};
use crate::vhd::{self, VhdWriter};
use crate::vhdx::{self, VhdxWriter};
use crate::{DiskChain, DiskError, DiskFormat, DiskInfo, DiskKind, RangeSet, ReadDisk};

/// Options for a new disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewDisk {
    /// VHDX or VHD.
    pub format: DiskFormat,
    /// Fixed or dynamic.
    pub kind: DiskKind,
    /// Guest-visible size in bytes.
    pub size: u64,
    /// Block size in bytes. Defaults to the value that Windows uses for the format.
    pub block_size: Option<u32>,
    /// 512 or 4096 bytes; a VHD supports only 512.
    pub logical_sector: u32,
    /// 512 or 4096 bytes; a VHD does not record it.
    pub physical_sector: u32,
    /// VirtualDiskId, or the UUID of a VHD. Generated if not given.
    pub disk_id: Option<Uuid>,
}

/// A disk open for writing by one owner. Dropping it without [`DiskWriter::close`] has the same
/// effect as a crash: data that was not flushed may be lost.
///
/// # Examples
/// ```
/// use outrider_disk::{DiskFormat, DiskKind, DiskWriter, NewDisk, ReadDisk, open_disk};
/// # fn main() -> Result<(), outrider_disk::DiskError> {
/// # let dir = tempfile::tempdir().unwrap();
/// # let path = dir.path().join("disk.vhd");
/// let new = NewDisk::of(DiskFormat::Vhd, DiskKind::Dynamic, 10 << 30);
/// let mut disk = DiskWriter::create(&path, &new)?;
/// disk.write_at(1 << 30, b"hello")?;
/// disk.close()?;
///
/// let disk = open_disk(&path)?;
/// let mut bytes = [0; 5];
/// disk.read_at(1 << 30, &mut bytes)?;
/// assert_eq!(&bytes, b"hello");
/// assert_eq!(disk.allocated()?.total_len(), 2 << 20); // one block
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a writer that is not closed loses what was not flushed"]
pub enum DiskWriter {
    /// VHDX or AVHDX.
    Vhdx(VhdxWriter),
    /// VHD or AVHD.
    Vhd(VhdWriter),
}

impl NewDisk {
    /// The options that Windows uses by default.
    pub fn of(format: DiskFormat, kind: DiskKind, size: u64) -> Self {
        let (block_size, disk_id) = (None, None);
        let physical_sector = if format == DiskFormat::Vhd { 512 } else { 4096 };
        Self { format, kind, size, block_size, logical_sector: 512, physical_sector, disk_id }
    }
}

impl DiskWriter {
    /// Creates a new disk of zeros and opens it. Refuses to overwrite an existing file.
    ///
    /// # Errors
    /// [`DiskError::InvalidOption`] or [`DiskError::Io`].
    pub fn create(path: impl AsRef<Path>, new: &NewDisk) -> Result<Self, DiskError> {
        let path = path.as_ref();
        match new.format {
            DiskFormat::Vhdx => {
                let default = vhdx::CreateOptions::dynamic(new.size);
                let options = vhdx::CreateOptions {
                    block_size: new.block_size.unwrap_or(default.block_size),
                    logical_sector: new.logical_sector,
                    physical_sector: new.physical_sector,
                    kind: new.kind,
                    disk_id: new.disk_id,
                    ..default
                };
                VhdxWriter::create(path, &options).map(Self::Vhdx)
            }
            DiskFormat::Vhd if new.logical_sector == 512 => {
                let default = vhd::CreateOptions::dynamic(new.size);
                let options = vhd::CreateOptions {
                    block_size: new.block_size.unwrap_or(default.block_size),
                    kind: new.kind,
                    id: new.disk_id,
                    ..default
                };
                VhdWriter::create(path, &options).map(Self::Vhd)
            }
            DiskFormat::Vhd => Err(DiskError::InvalidOption {
                path: path.to_owned(),
                option: "logical sector",
                value: new.logical_sector.to_string(),
                expected: "512 in a VHD (a VHDX can have 4096)",
            }),
            DiskFormat::Raw => Err(DiskError::InvalidOption {
                path: path.to_owned(),
                option: "format",
                value: "raw".into(),
                expected: "VHDX or VHD",
            }),
        }
    }

    /// Creates a differencing disk over `parent`, in the parent's format, and opens it. The parent
    /// must not change from now on.
    ///
    /// # Errors
    /// Errors from opening the parent's chain, [`DiskError::InvalidOption`] or [`DiskError::Io`].
    pub fn create_child(
        child: impl AsRef<Path>,
        parent: impl AsRef<Path>,
        block_size: Option<u32>,
    ) -> Result<Self, DiskError> {
        match Layer::open(parent.as_ref())? {
            Layer::Vhdx(_) => VhdxWriter::create_child(child, parent, block_size).map(Self::Vhdx),
            Layer::Vhd(_) => VhdWriter::create_child(child, parent, block_size).map(Self::Vhd),
        }
    }

    /// Opens an existing disk with its parents. First completes or reverts updates that a crash
    /// interrupted.
    ///
    /// # Errors
    /// As [`DiskChain::open`].
    pub fn open(path: impl AsRef<Path>) -> Result<Self, DiskError> {
        // The chain finds the path by which the leaf reaches its parents.
        match DiskChain::open(path)?.leaf() {
            Layer::Vhdx(leaf) => VhdxWriter::open(leaf.path()).map(Self::Vhdx),
            Layer::Vhd(leaf) => VhdWriter::open(leaf.path()).map(Self::Vhd),
        }
    }

    /// Writes guest data. Accepts any offset and length within the disk.
    ///
    /// # Errors
    /// [`DiskError::OutOfBounds`]; [`DiskError::Io`], after which the disk must be reopened.
    pub fn write_at(&mut self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        match self {
            Self::Vhdx(writer) => writer.write_at(offset, data),
            Self::Vhd(writer) => writer.write_at(offset, data),
        }
    }

    /// See [`BlockFile::bypass_cache`](crate::block_file::BlockFile::bypass_cache).
    pub fn bypass_cache(&self) {
        match self {
            Self::Vhdx(writer) => writer.file.bypass_cache(),
            Self::Vhd(writer) => writer.file.bypass_cache(),
        }
    }

    /// Writes zeros to a range.
    ///
    /// # Errors
    /// As [`DiskWriter::write_at`].
    pub fn write_zeroes(&mut self, offset: u64, len: u64) -> Result<(), DiskError> {
        match self {
            Self::Vhdx(writer) => writer.write_zeroes(offset, len),
            Self::Vhd(writer) => writer.write_zeroes(offset, len),
        }
    }

    /// Waits until all data written so far would survive a crash.
    ///
    /// # Errors
    /// [`DiskError::Io`], after which the disk must be reopened.
    pub fn flush(&mut self) -> Result<(), DiskError> {
        match self {
            Self::Vhdx(writer) => writer.flush(),
            Self::Vhd(writer) => writer.flush(),
        }
    }

    /// Flushes the file and marks it as closed cleanly.
    ///
    /// # Errors
    /// [`DiskError::Io`].
    pub fn close(self) -> Result<(), DiskError> {
        match self {
            Self::Vhdx(writer) => writer.close(),
            Self::Vhd(writer) => writer.close(),
        }
    }

    /// The file's path.
    pub fn path(&self) -> &Path {
        match self {
            Self::Vhdx(writer) => writer.path(),
            Self::Vhd(writer) => writer.path(),
        }
    }

    fn inner(&self) -> &dyn ReadDisk {
        match self {
            Self::Vhdx(writer) => writer,
            Self::Vhd(writer) => writer,
        }
    }
}

impl ReadDisk for DiskWriter {
    fn info(&self) -> &DiskInfo {
        self.inner().info()
    }

    /// Reads return written data at once, flushed or not.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.inner().read_at(offset, buf)
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        self.inner().allocated()
    }
}
