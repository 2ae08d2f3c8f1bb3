//! Freezes all volumes at one instant. Each is blocked from before it until it has its own snapshot,
//! or has been read. Blocks.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use outrider_disk::block_file::ByteSource;
use outrider_disk::guest::{GuestDisk, GuestError, Limits};
use outrider_disk::{RangeSet, RawDisk, ReadDisk};

use super::device::{Device, ReopenedDevice};
use super::error::MachineError;
use super::free_space;
use super::freeze::{Freeze, FreezeStack, LongestPause};
use super::lvm::{self, LogicalVolume};
use super::volume::{Method, Volume};
use crate::frozen::{FrozenVolume, Settings};

/// The part of `freeze_timeout` for which a logical volume waits for its snapshot, as a divisor.
const WAIT_SHARE: u32 = 3;

struct PendingSnapshot<'v> {
    /// Unique in the backup.
    number: usize,
    volume: &'v Volume,
    origin: &'v LogicalVolume,
    /// Holds the volume at the common instant, since that time.
    suspension: Option<(Freeze, Instant)>,
}

/// A volume, and the device of its snapshot.
type TakenSnapshot<'v> = (&'v Volume, PathBuf);

impl Settings {
    /// Marks the LVM snapshots of this agent.
    pub(crate) fn tag(&self) -> String {
        lvm::tag(self.machine)
    }

    /// Returns the volumes that are not live; `live` holds the others frozen. After a failure
    /// nothing is frozen, but LVM snapshots may remain.
    pub(crate) fn snapshot(
        &self,
        volumes: &[Volume],
        live: FreezeStack,
    ) -> Result<Vec<FrozenVolume>, MachineError> {
        let mut devices = Vec::new();
        for volume in volumes.iter().filter(|volume| matches!(volume.method, Method::Lock)) {
            devices.push((volume, lock(volume)?));
        }
        for (volume, snapshot) in self.take_snapshots(volumes, live)? {
            devices.push((volume, Device::snapshot(&snapshot).map_err(cannot_open(volume))?));
        }

        devices.sort_by_key(|(own, _)| volumes.iter().position(|volume| volume.name == own.name));
        devices.into_iter().map(|(volume, device)| self.open(volume, device)).collect()
    }

    /// A volume is released as soon as the common instant no longer needs it.
    fn take_snapshots<'v>(
        &self,
        volumes: &'v [Volume],
        mut live: FreezeStack,
    ) -> Result<Vec<TakenSnapshot<'v>>, MachineError> {
        let pause = live.longest_pause.clone();
        let origins = volumes.iter().filter_map(|volume| Some((volume, volume.snapshot_origin()?)));

        let mut groups = BTreeMap::<_, Vec<_>>::new();
        let mut unblocked = Vec::new();
        for (number, (volume, origin)) in origins.enumerate() {
            let mut pending = PendingSnapshot { number, volume, origin, suspension: None };
            if volume.is_never_blocked() || volumes.len() == 1 {
                unblocked.push(pending);
                continue;
            }

            let since = Instant::now();
            let timeout = self.config.freeze_timeout / WAIT_SHARE;
            pending.suspension =
                Some((Freeze::logical_volume(&origin.lv_dm_path, timeout)?, since));
            groups.entry(&origin.vg_name).or_default().push(pending);
        }

        // One volume that cannot be blocked shares the instant, if all others wait for its snapshot.
        // That is impossible if LVM needs one of them.
        let mut taken = Vec::new();
        if !unblocked.is_empty() && !volumes.iter().any(Volume::blocks_lvm) {
            taken = self.take_in_turn(vec![unblocked.remove(0)], &pause)?;
        }
        live.thaw()?;

        // LVM locks a volume group for each snapshot, so only different groups run side by side.
        let results = std::thread::scope(|scope| {
            let start = |group| scope.spawn(|| self.take_in_turn(group, &pause));
            let threads = Vec::from_iter(groups.into_values().map(start));
            Vec::from_iter(threads.into_iter().map(std::thread::ScopedJoinHandle::join))
        });
        for result in results {
            taken.extend(result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }

        taken.extend(self.take_in_turn(unblocked, &pause)?);
        Ok(taken)
    }

    fn take_in_turn<'v>(
        &self,
        snapshots: Vec<PendingSnapshot<'v>>,
        pause: &LongestPause,
    ) -> Result<Vec<TakenSnapshot<'v>>, MachineError> {
        let mut taken = Vec::new();
        for PendingSnapshot { number, volume, origin, suspension } in snapshots {
            let (freeze, since) = suspension.unzip();
            let blocked_since = since.unwrap_or_else(Instant::now);

            let snapshot = origin.snapshot(&self.tag(), number, self.config.snapshot_percent);
            pause.note(blocked_since.elapsed());

            taken.push((volume, snapshot?));
            freeze.map(Freeze::thaw).transpose()?;
        }
        Ok(taken)
    }

    fn open(&self, volume: &Volume, device: Device) -> Result<FrozenVolume, MachineError> {
        let (name, logical_sector) = (volume.name.clone(), device.sector);
        // The layout was saved before the other volumes were read.
        if device.size != volume.size {
            return Err(MachineError::Changed { volume: name });
        }
        let source: Arc<dyn ByteSource> = match volume.method {
            Method::Snapshot { .. } if self.is_shared => Arc::new(ReopenedDevice {
                open: Device::snapshot,
                path: device.path,
                origin: name.clone(),
                size: device.size,
            }),
            _ => Arc::new(device),
        };
        let disk = Arc::new(RawDisk::from_source(name.clone(), source)?);

        let mut free = RangeSet::new();
        if free_space::is_reliable(volume) {
            match read_free_space(disk.clone()) {
                Ok(ranges) => free = ranges,
                Err(error) => {
                    let volume = name.display();
                    tracing::warn!(%volume, %error, "cannot skip the free space");
                }
            }
        }
        Ok(self.frozen_volume(name, &volume.identity, disk, logical_sector, free))
    }
}

fn lock(volume: &Volume) -> Result<Device, MachineError> {
    Device::lock(&volume.device).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => MachineError::Unsuitable {
            volume: volume.name.clone(),
            why: "it is in use, for example by a mounted partition, LVM or RAID; name the \
                  volumes on it instead",
        },
        _ => cannot_open(volume)(error),
    })
}

pub(super) fn cannot_open(volume: &Volume) -> impl Fn(io::Error) -> MachineError {
    |source| MachineError::Open { volume: volume.name.clone(), source }
}

fn read_free_space(disk: Arc<dyn ReadDisk>) -> Result<RangeSet, GuestError> {
    let disk = GuestDisk::open(disk, Limits::default())?;
    match &disk.volumes[..] {
        [whole] if whole.partition.is_none() => disk.replayed(whole)?.free_space(),
        _ => Ok(RangeSet::new()),
    }
}
