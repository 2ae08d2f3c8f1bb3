//! Freezes all volumes at one instant: that of the first LVM snapshot. The others are blocked from
//! before it until they have their own snapshot or copy. Blocks.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use outrider_disk::block_file::ByteSource;
use outrider_disk::guest::{GuestDisk, GuestError, Limits};
use outrider_disk::{MaskedDisk, RangeSet, RawDisk, ReadDisk};

use super::device::{Device, SharedSnapshot};
use super::error::MachineError;
use super::freeze::Freeze;
use super::volume::{Method, Volume};
use crate::frozen::{FrozenVolume, Settings};

const COPY_BYTES: usize = 4 << 20;
/// What a copy leaves free in the scratch folder, in bytes.
const MIN_FREE_BYTES: u64 = 64 << 20;

impl Settings {
    /// Marks the LVM snapshots of this agent.
    pub(crate) fn tag(&self) -> String {
        format!("outrider-{:.13}", self.machine.to_string())
    }

    /// After a failure nothing is frozen, but LVM snapshots may remain.
    pub(crate) fn freeze(&self, volumes: &[Volume]) -> Result<Vec<FrozenVolume>, MachineError> {
        let timeout = self.config.freeze_timeout;
        let (mut devices, mut to_copy, mut to_snapshot) = (Vec::new(), Vec::new(), Vec::new());
        for volume in volumes {
            match &volume.method {
                Method::Lock => devices.push((volume, lock(volume)?)),
                Method::Copy => to_copy.push((
                    volume,
                    volume.freezable().map(|it| Freeze::file_system(it, timeout)).transpose()?,
                )),
                Method::Snapshot { origin, may_wait } => {
                    to_snapshot.push((volume, origin, *may_wait, None));
                }
            }
        }
        to_snapshot.sort_by_key(|(_, _, may_wait, _)| *may_wait);
        for (_, origin, may_wait, freeze) in to_snapshot.iter_mut().skip(1) {
            *freeze = may_wait
                .then(|| Freeze::logical_volume(&origin.lv_dm_path, timeout))
                .transpose()?;
        }
        for (number, (volume, origin, _, freeze)) in to_snapshot.into_iter().enumerate() {
            let snapshot = origin.snapshot(&self.tag(), number, self.config.snapshot_percent)?;
            freeze.map(Freeze::thaw).transpose()?;
            devices.push((volume, Device::snapshot(&snapshot).map_err(cannot_open(volume))?));
        }
        let copies = to_copy.into_iter().map(|(volume, freeze)| self.copy(volume, freeze));
        let others = devices.into_iter().map(|(volume, device)| self.open(volume, device));
        let mut frozen = copies.chain(others).collect::<Result<Vec<_>, _>>()?;
        frozen.sort_by_key(|it| volumes.iter().position(|volume| volume.name == it.name));
        Ok(frozen)
    }

    fn open(&self, volume: &Volume, device: Device) -> Result<FrozenVolume, MachineError> {
        let (name, logical_sector) = (volume.name.clone(), device.sector);
        let source: Arc<dyn ByteSource> = match volume.method {
            Method::Snapshot { .. } if self.is_shared => Arc::new(SharedSnapshot {
                path: device.path,
                origin: name.clone(),
                size: device.size,
            }),
            _ => Arc::new(device),
        };
        let disk = Arc::new(RawDisk::from_source(name.clone(), source)?);
        // On a device that is not mounted, a superblock may be a leftover below other data.
        let free = volume.freezable().map_or(Ok(RangeSet::new()), |_| free_space(disk.clone())).unwrap_or_else(|error| {
            tracing::warn!(volume = %name.display(), %error, "cannot determine the free space; reading the whole volume");
            RangeSet::new()
        });
        Ok(self.frozen_volume(name, disk, logical_sector, free))
    }

    /// Copies a volume into a file without a name, which cannot outlive the agent. Without a freeze, a
    /// second read has to give the same bytes.
    fn copy(
        &self,
        volume: &Volume,
        mut freeze: Option<Freeze>,
    ) -> Result<FrozenVolume, MachineError> {
        let failed = |source| MachineError::Copy {
            volume: volume.name.clone(),
            folder: self.scratch.clone(),
            source,
        };
        let flush = || {
            let Some(mount) = volume.mount.as_ref().filter(|it| !it.is_freezable()) else {
                return Ok(());
            };
            File::open(&mount.target)
                .and_then(|folder| Ok(rustix::fs::syncfs(folder)?))
                .map_err(cannot_open(volume))
        };
        flush()?;
        let live = self.open(volume, Device::open(&volume.device).map_err(cannot_open(volume))?)?;
        let file =
            self.scratch_file(live.info.size, live.allocated()?.total_len()).map_err(failed)?;
        let copied = live.read_all(|offset, data| {
            freeze.as_mut().map(Freeze::check).transpose()?;
            file.write_all_at(data, offset).map_err(failed)
        })?;
        flush()?;
        match freeze {
            Some(freeze) => freeze.thaw()?,
            None if live.read_all(|_, _| Ok(()))? == copied => {}
            None => return Err(MachineError::Changed { volume: volume.name.clone() }),
        }
        let copy = RawDisk::from_source(volume.name.clone(), Arc::new(ScratchFile(file)))?;
        Ok(FrozenVolume {
            content: Arc::new(MaskedDisk::new(Arc::new(copy), live.content.masked().clone())),
            ..live
        })
    }

    fn scratch_file(&self, size: u64, data: u64) -> io::Result<File> {
        std::fs::create_dir_all(&self.scratch)?;
        let file = tempfile::tempfile_in(&self.scratch)?;
        let space = rustix::fs::fstatvfs(&file)?;
        let (free, needed) = (space.f_bavail * space.f_frsize, data + MIN_FREE_BYTES);
        if free < needed {
            return Err(io::Error::other(format!(
                "it needs {} MiB, and {} MiB are free",
                needed >> 20,
                free >> 20
            )));
        }
        file.set_len(size).map(|()| file)
    }
}

fn lock(volume: &Volume) -> Result<Device, MachineError> {
    Device::lock(&volume.device).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => MachineError::Unsuitable {
            volume: volume.name.clone(),
            why: "it is in use, for example by a mounted partition, LVM or RAID; name the volumes on it instead".into(),
        },
        _ => cannot_open(volume)(error),
    })
}

fn cannot_open(volume: &Volume) -> impl Fn(io::Error) -> MachineError {
    |source| MachineError::Open { volume: volume.name.clone(), source }
}

fn free_space(disk: Arc<dyn ReadDisk>) -> Result<RangeSet, GuestError> {
    let disk = GuestDisk::open(disk, Limits::default())?;
    match &disk.volumes[..] {
        [whole] if whole.partition.is_none() => disk.replayed(whole)?.free_space(),
        _ => Ok(RangeSet::new()),
    }
}

impl FrozenVolume {
    /// Passes all allocated data with its offsets, and returns its hash.
    fn read_all(
        &self,
        mut each: impl FnMut(u64, &[u8]) -> Result<(), MachineError>,
    ) -> Result<blake3::Hash, MachineError> {
        let (mut buffer, mut hasher) = (vec![0; COPY_BYTES], blake3::Hasher::new());
        for range in self.allocated()? {
            for offset in (range.start..range.end()).step_by(COPY_BYTES) {
                let data = &mut buffer[..(range.end() - offset).min(COPY_BYTES as u64) as usize];
                self.read_at(offset, data)?;
                hasher.update(data);
                each(offset, data)?;
            }
        }
        Ok(hasher.finalize())
    }
}

struct ScratchFile(File);

impl ByteSource for ScratchFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_exact_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }
}
