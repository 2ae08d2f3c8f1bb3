//! Reads a mounted volume. Blocks.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrider_disk::block_file::ByteSource;
use outrider_disk::{DiskError, DiskInfo, MaskedDisk, RangeSet, RawDisk, ReadDisk};
use parking_lot::Mutex;

use crate::frozen::{FrozenVolume, Settings, is_device_error};
use crate::linux::device::{Device, ReopenedDevice};
use crate::linux::disks::{attribute, sysfs};
use crate::linux::error::MachineError;
use crate::linux::free_space;
use crate::linux::inventory::Mount;
use crate::linux::settle::flush;
use crate::linux::snapshot::cannot_open;
use crate::linux::volume::{Volume, spans_devices};

/// How many chunks are read for an estimate.
const SAMPLE_CHUNKS: u64 = 16;

pub(super) struct LiveVolume {
    pub(super) volume: Volume,
    disk: Arc<dyn ReadDisk>,
    pub(super) round_reader: Arc<RoundReader>,
    /// Chunks that were taken from the trace, and that no round has stored since.
    pub(super) unstored: RangeSet,
    mount: Mount,
    stamp: [Option<u64>; 3],
    chunk: u64,
}

impl LiveVolume {
    pub(super) fn open(
        settings: &Settings,
        volume: &Volume,
        chunk: u64,
    ) -> Result<Self, MachineError> {
        let (name, mount) = (volume.name.clone(), volume.mount.clone().unwrap_or_default());
        let stamp = mount_stamp(volume, &mount);
        let Device { path, size, sector, .. } =
            Device::open(&volume.device).map_err(cannot_open(volume))?;
        if size != volume.size {
            return Err(MachineError::Changed { volume: name });
        }
        let origin = mount.target.clone();
        let device: Arc<dyn ByteSource> = match &volume.ciphertext {
            Some(ciphertext) => Arc::new(ciphertext.clone()),
            None => Arc::new(ReopenedDevice { path, open: Device::open, origin, size }),
        };
        let disk = Arc::new(RawDisk::from_source(name.clone(), device)?);
        let disk = settings.frozen_volume(name, &volume.identity, disk, sector, RangeSet::new());
        let disk = Arc::new(disk);
        Ok(Self {
            volume: volume.clone(),
            round_reader: Arc::new(RoundReader { disk: disk.clone(), failure: Mutex::default() }),
            disk,
            unstored: RangeSet::new(),
            mount,
            stamp,
            chunk,
        })
    }

    /// While it was not mounted here, another machine may have written to it.
    pub(super) fn check_mount(&self) -> Result<(), MachineError> {
        let Self { volume, mount, .. } = self;
        match mount_stamp(volume, mount) == self.stamp
            && !spans_devices(mount, volume.file_system_id())
        {
            true => Ok(()),
            false => Err(MachineError::Changed { volume: volume.name.clone() }),
        }
    }

    /// Fails for good once a round could not read it.
    pub(super) fn check_reads(&self) -> Result<(), MachineError> {
        let failed = |source| MachineError::Freeze { volume: self.volume.name.clone(), source };
        self.round_reader.check().map_err(failed)
    }

    pub(super) fn flush(&self, timeout: Duration) -> Result<(), MachineError> {
        self.check_mount()?;
        flush(&self.volume, timeout).map(drop)
    }

    /// The chunks with data. Any other has to be written before it has some.
    pub(super) fn used(&self) -> RangeSet {
        let size = self.volume.size;
        // A journal that was not replayed refers to blocks that still count as free.
        let is_unreplayed = self.mount.options.split(',').any(|option| option == "norecovery");
        if is_unreplayed || !free_space::is_reliable(&self.volume) {
            return RangeSet::single(0, size);
        }

        let free = free_space::of_mounted(&self.mount.target, self.chunk).unwrap_or_default();
        RangeSet::single(0, size).subtract(&free).align_out(self.chunk, size)
    }

    pub(super) fn time_to_read(&self, ranges: &RangeSet) -> Result<Duration, MachineError> {
        let step = ranges.total_len().div_ceil(self.chunk * SAMPLE_CHUNKS).max(1);
        let began = Instant::now();
        for offset in self.chunks(ranges).step_by(step as usize) {
            self.read_chunk(offset)?;
        }
        Ok(began.elapsed().saturating_mul(step.try_into().unwrap_or(u32::MAX)))
    }

    /// Reads these chunks into memory, unless time runs out.
    pub(super) fn read(
        &self,
        ranges: RangeSet,
        deadline: Instant,
        is_partial: bool,
    ) -> Result<Option<FrozenVolume>, MachineError> {
        let mut chunks = BTreeMap::new();
        for offset in self.chunks(&ranges) {
            if Instant::now() > deadline {
                return Ok(None);
            }
            chunks.insert(offset, self.read_chunk(offset)?);
        }
        let (name, info) = (self.volume.name.clone(), self.disk.info().clone());
        let zeros = RangeSet::single(0, if is_partial { 0 } else { info.size }).subtract(&ranges);
        let read = ChunksInMemory { name: name.clone(), info: info.clone(), ranges, chunks };
        let content = Arc::new(MaskedDisk::new(Arc::new(read), zeros));
        Ok(Some(FrozenVolume { name, info, content, is_partial, failed_read: Arc::default() }))
    }

    fn chunks(&self, ranges: &RangeSet) -> impl Iterator<Item = u64> {
        ranges.iter().flat_map(|it| (it.start..it.end()).step_by(self.chunk as usize))
    }

    fn read_chunk(&self, offset: u64) -> Result<Vec<u8>, DiskError> {
        let mut bytes = vec![0; self.chunk.min(self.volume.size - offset) as usize];
        self.disk.read_at(offset, &mut bytes).map(|()| bytes)
    }
}

/// Changes when the volume is resized or mounted anew: each mount gets a new folder in `/sys/fs`.
fn mount_stamp(volume: &Volume, mount: &Mount) -> [Option<u64>; 3] {
    let device = sysfs(volume.number).canonicalize().unwrap_or_default();
    let device = device.file_name().unwrap_or_default();
    let folder = match mount.fstype.as_str() {
        "btrfs" => Path::new("/sys/fs/btrfs").join(volume.file_system_id()),
        "xfs" => Path::new("/sys/fs/xfs").join(device),
        _ => Path::new("/sys/fs/ext4").join(device),
    };
    [
        folder.metadata().ok().map(|it| it.ino()),
        mount.target.metadata().ok().map(|it| it.dev()),
        attribute(volume.number, "size").and_then(|it| it.parse().ok()),
    ]
}

/// Reads a volume for the rounds. All volumes share a round, which an error would end. So this gives
/// zeros after an error of the device, and [`Self::check`] then keeps the volume out of the point.
pub(super) struct RoundReader {
    disk: Arc<dyn ReadDisk>,
    failure: Mutex<Option<DiskError>>,
}

impl RoundReader {
    fn check(&self) -> io::Result<()> {
        self.failure
            .lock()
            .as_ref()
            .map_or(Ok(()), |error| Err(io::Error::other(error.to_string())))
    }
}

impl ReadDisk for RoundReader {
    fn info(&self) -> &DiskInfo {
        self.disk.info()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        if self.check().is_ok() {
            match self.disk.read_at(offset, buf) {
                Err(error) if is_device_error(&error) => *self.failure.lock() = Some(error),
                result => return result,
            }
        }
        buf.fill(0);
        Ok(())
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        self.disk.allocated()
    }
}

/// What was read during the freeze, by offset.
struct ChunksInMemory {
    name: PathBuf,
    info: DiskInfo,
    ranges: RangeSet,
    chunks: BTreeMap<u64, Vec<u8>>,
}

impl ReadDisk for ChunksInMemory {
    fn info(&self) -> &DiskInfo {
        &self.info
    }

    fn read_at(&self, mut offset: u64, mut buf: &mut [u8]) -> Result<(), DiskError> {
        while !buf.is_empty() {
            let chunk = self.chunks.range(..=offset).next_back();
            let rest = chunk.and_then(|(start, bytes)| bytes.get((offset - start) as usize..));
            let rest = rest.filter(|it| !it.is_empty()).ok_or_else(|| DiskError::Io {
                path: self.name.clone(),
                op: "read",
                source: io::Error::other(
                    "storage has lost a chunk that was sent before the freeze; back up again",
                ),
            })?;
            let len = rest.len().min(buf.len());
            buf[..len].copy_from_slice(&rest[..len]);
            (offset, buf) = (offset + len as u64, &mut buf[len..]);
        }
        Ok(())
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        Ok(self.ranges.clone())
    }
}
