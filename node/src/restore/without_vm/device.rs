//! Writes one disk or volume of a recovery point over a block device of this machine.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use outrider_disk::DiskError;
use outrider_hypervisor::NewDisk;
use outrider_proto::manifest::DiskManifest;
use tokio::sync::oneshot;

use crate::pipeline::PoolError;
use crate::restore::write::disk::{self, WriteOptions};
use crate::restore::{MachinePoint, RestoreError, RestoreReader};

/// This much of the beginning is zeroed first and written last. It holds superblocks and partition tables,
/// so an interrupted restore does not look like a volume.
const HEAD_BYTES: u64 = 1 << 20;
/// The backup of a GPT, and the signatures of RAID and ZFS, lie this close to the end of a disk.
const TAIL_BYTES: u64 = 1 << 20;

/// Why a device is not written to.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum DeviceRefusal {
    #[error(
        "it is not a block device (on Windows: a volume such as \\\\.\\E:); `outrider export --format raw` writes a file"
    )]
    NotADevice,
    #[error(
        "it or a part of it is mounted or in use; unmount it, and deactivate what is built on it (on Windows, use a new volume that is not formatted)"
    )]
    InUse,
    #[error("it has {found} bytes, and the disk has {needed}; use a larger one")]
    TooSmall { found: u64, needed: u64 },
    #[error(
        "it has sectors of {found} bytes, and the disk had {needed}; use a device with that size"
    )]
    Sectors { found: u32, needed: u32 },
    #[error("it cannot be opened for writing")]
    Io(#[from] io::Error),
}

/// A device that suits a disk. Nothing can mount it while this exists.
#[derive(Debug)]
pub struct TargetDevice {
    file: File,
    path: PathBuf,
    disk: DiskManifest,
    size_bytes: u64,
    head: Vec<u8>,
    /// Everything before this offset is written, or in `head`.
    position: u64,
    /// Takes the device back from the writer, which also finishes after a failure to fetch.
    written: Option<oneshot::Sender<Box<Self>>>,
}

impl TargetDevice {
    /// Checks a device, which `lock` opens and returns with its size and sector size. Writes nothing.
    ///
    /// # Errors
    /// [`DeviceRefusal`].
    pub fn open(
        path: &Path,
        disk: &DiskManifest,
        lock: impl FnOnce(&Path) -> io::Result<(File, u64, u32)>,
    ) -> Result<Self, DeviceRefusal> {
        let (file, found, sector) = lock(path).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidInput => DeviceRefusal::NotADevice,
            io::ErrorKind::ResourceBusy => DeviceRefusal::InUse,
            _ => error.into(),
        })?;
        if found < disk.size {
            return Err(DeviceRefusal::TooSmall { found, needed: disk.size });
        }
        if sector != disk.logical_sector {
            return Err(DeviceRefusal::Sectors { found: sector, needed: disk.logical_sector });
        }
        let head = vec![0; HEAD_BYTES.min(disk.size) as usize];
        Ok(Self {
            file,
            path: path.to_owned(),
            disk: disk.clone(),
            size_bytes: found,
            head,
            position: 0,
            written: None,
        })
    }

    /// Writes the disk, with zeros for its holes. What lies behind it on the device stays.
    /// `machine` assembles a disk without layers; then the end of the device is zeroed, too.
    ///
    /// # Errors
    /// [`RestoreError`].
    pub async fn restore(
        mut self,
        reader: &RestoreReader,
        machine: Option<&MachinePoint>,
        chunk_size: u32,
    ) -> Result<(), RestoreError> {
        let disk = self.disk.clone();
        let path = self.path.clone();
        let (written, device) = oneshot::channel();
        self.written = Some(written);
        let begin = move || self.write_head().map(|()| (Box::new(self) as Box<dyn NewDisk>, 0));
        let options = WriteOptions { is_borrowed: true, ..WriteOptions::default() };
        let writing = async {
            match machine.filter(|_| disk.layers.is_empty()) {
                Some(machine) => {
                    let (device, _) = reader.pool.run(begin).await??;
                    machine.fill(reader, &disk.slot, &path, device).await
                }
                None => {
                    disk::write_rest(reader, &disk, None, chunk_size, &path, begin, options).await
                }
            }
        };
        let sources = MachinePoint::sources(machine, std::slice::from_ref(&disk));
        disk::counted(reader, sources, chunk_size, Box::pin(writing)).await?;
        let mut device = device.await.map_err(|_| PoolError)?;
        let is_whole = machine.is_some() && disk.layers.is_empty();
        let complete = move || {
            device.write_at(disk.size, &[])?;
            if is_whole {
                let end = device.size_bytes;
                device.position = end.saturating_sub(TAIL_BYTES).max(disk.size);
                device.write_at(end, &[])?;
            }
            device.write_head()
        };
        Ok(reader.pool.run(complete).await??)
    }

    fn write_head(&mut self) -> Result<(), DiskError> {
        let Self { file, head, .. } = self;
        let written =
            file.sync_all().and_then(|()| file.rewind()).and_then(|()| file.write_all(head));
        written.and_then(|()| self.file.sync_all()).map_err(|source| self.failed(source))
    }

    fn failed(&self, source: io::Error) -> DiskError {
        DiskError::Io { path: self.path.clone(), op: "write", source }
    }
}

impl NewDisk for TargetDevice {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.write_zeroes(self.position, offset.saturating_sub(self.position))?;
        let in_head = self.head.get_mut(offset as usize..).unwrap_or_default();
        let (first, rest) = bytes.split_at(in_head.len().min(bytes.len()));
        in_head[..first.len()].copy_from_slice(first);
        self.position = self.position.max(offset + bytes.len() as u64);
        let sought = self.file.seek(SeekFrom::Start(offset + first.len() as u64));
        sought.and_then(|_| self.file.write_all(rest)).map_err(|source| self.failed(source))
    }

    fn finish(mut self: Box<Self>) -> Result<(), DiskError> {
        if let Some(written) = self.written.take() {
            let _ = written.send(self);
        }
        Ok(())
    }
}
