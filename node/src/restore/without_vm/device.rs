//! Writes one disk or volume of a recovery point over a block device of this machine.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use outrider_disk::block_file::ByteSource;
use outrider_disk::{DiskError, RangeSet};
use outrider_hypervisor::NewDisk;
use outrider_proto::manifest::DiskManifest;
use outrider_proto::seal::is_zero;
use tokio::sync::oneshot;

use crate::pipeline::PoolError;
use crate::restore::write::disk::{self, WriteOptions};
use crate::restore::{MachinePoint, RestoreError, RestoreReader};

/// This much of the beginning is zeroed first and written last. It holds superblocks and partition tables,
/// so an interrupted restore does not look like a volume.
const HEAD_BYTES: u64 = 1 << 20;
/// The backup of a GPT, and the signatures of RAID and ZFS, lie this close to the end of a disk.
const TAIL_BYTES: u64 = 1 << 20;
/// The chunks of each thin pool are a multiple of this size.
const THIN_UNIT_BYTES: usize = 64 << 10;
/// How much of a thin volume is read at once.
const THIN_READ_BYTES: usize = 4 << 20;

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
    #[error(
        "its thin pool can spare {free} bytes, and the data takes up to {needed}; extend the pool \
         with `lvextend`, or free space in it"
    )]
    PoolTooSmall { free: u64, needed: u64 },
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
    thin: Option<ThinTarget>,
}

/// A thin volume, on which zeros would take space from the other volumes of its pool.
struct ThinTarget {
    content: Box<dyn ByteSource>,
    /// What is to read as zeros in the end, and has not been written.
    holes: RangeSet,
}

impl std::fmt::Debug for ThinTarget {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ThinTarget").finish_non_exhaustive()
    }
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
            thin: None,
        })
    }

    /// Checks that the data fits into the pool of a thin volume, and keeps its holes unallocated.
    /// `thin_volume` is its content, the pool's chunk size, and the bytes that it may take.
    ///
    /// # Errors
    /// [`DeviceRefusal::PoolTooSmall`].
    pub async fn keep_thin(
        &mut self,
        thin_volume: (Box<dyn ByteSource>, u64, u64),
        reader: &RestoreReader,
        machine: Option<&MachinePoint>,
        chunk_size: u32,
    ) -> Result<(), DeviceRefusal> {
        let (content, unit_bytes, free) = thin_volume;
        if free < self.size_bytes {
            let sources = MachinePoint::sources(machine, std::slice::from_ref(&self.disk));
            let needed =
                HEAD_BYTES + disk::allocated_bytes(reader, &sources, chunk_size, unit_bytes).await;
            if needed > free {
                return Err(DeviceRefusal::PoolTooSmall { free, needed });
            }
        }

        self.thin = Some(ThinTarget { content, holes: RangeSet::new() });
        Ok(())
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
            device.clear_holes().map_err(|source| device.failed(source))?;
            device.write_head()
        };
        Ok(reader.pool.run(complete).await??)
    }

    /// Zeroes what a thin volume shows in its holes. This comes after the data, because a pool that
    /// does not zero its new chunks shows old content around each write.
    fn clear_holes(&mut self) -> io::Result<()> {
        let Some(thin) = self.thin.take() else { return Ok(()) };
        self.file.sync_all()?;

        let mut buffer = vec![0; THIN_READ_BYTES];
        for hole in thin.holes.iter() {
            for start in (hole.start..hole.end()).step_by(THIN_READ_BYTES) {
                let found =
                    &mut buffer[..(hole.end() - start).min(THIN_READ_BYTES as u64) as usize];
                thin.content.read_exact_at(start, found)?;

                let offsets = (start..).step_by(THIN_UNIT_BYTES);
                for (offset, unit) in offsets.zip(found.chunks_mut(THIN_UNIT_BYTES)) {
                    if !is_zero(unit) {
                        unit.fill(0);
                        self.file.seek(SeekFrom::Start(offset))?;
                        self.file.write_all(unit)?;
                    }
                }
            }
        }
        Ok(())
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

        let start = offset + first.len() as u64;
        if let Some(thin) = self.thin.as_mut().filter(|_| !rest.is_empty()) {
            let len = rest.len() as u64;
            if is_zero(rest) {
                thin.holes.insert(start, len);
                return Ok(());
            }
            if thin.holes.overlaps(start, len) {
                thin.holes = thin.holes.subtract(&RangeSet::single(start, len));
            }
        }

        let sought = self.file.seek(SeekFrom::Start(start));
        sought.and_then(|_| self.file.write_all(rest)).map_err(|source| self.failed(source))
    }

    fn finish(mut self: Box<Self>) -> Result<(), DiskError> {
        if let Some(written) = self.written.take() {
            let _ = written.send(self);
        }
        Ok(())
    }
}
