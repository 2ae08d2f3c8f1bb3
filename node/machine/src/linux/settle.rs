//! Decides whether a freeze may begin. Blocks.
//!
//! The kernel cannot cancel a freeze that is in progress: all writers wait until it has written back
//! the dirty pages. So one begins only directly after a flush that was short.

use std::fs::File;
use std::io;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use super::device::{Device, changed_sectors};
use super::error::MachineError;
use super::long_operation;
use super::volume::Volume;

/// The part of `freeze_timeout` that a flush may take, as a divisor.
const FLUSH_SHARE: u32 = 10;
/// The first flush writes the backlog. The later ones show whether the disk keeps up.
const MAX_FLUSHES: usize = 4;
/// How long the other volumes wait for a flush that makes progress, in units of `freeze_timeout`.
const MAX_FLUSH_TIMEOUTS: usize = 10;

/// Why a volume cannot be frozen now without a long pause, or did not stay frozen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BusyReason {
    LongOperation,
    SlowFlush,
    HungDisk,
    FastChange,
    Suspended,
    Frozen,
    SlowFreeze,
    Failed,
    Untraced,
    Overflow,
    WrittenWhileLocked,
    WrittenWhileFrozen,
}

impl BusyReason {
    /// Ends with the remedy.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::LongOperation => {
                "a Btrfs scrub, balance or resize is running, and a freeze would block all writes \
                 until it ends; back up afterwards, or pause it"
            }
            Self::SlowFlush => {
                "programs write to it faster than its disk takes the data, so a freeze would block \
                 them for too long; back up at a quieter time, or raise `[machine] freeze_timeout`"
            }
            Self::HungDisk => {
                "its disk has completed no write or no read within `[machine] freeze_timeout`; \
                 check the disk and its paths with `dmesg`"
            }
            Self::FastChange => {
                "it changes faster than it is stored; back up at a quieter time, put it on LVM \
                 with free extents (on LUKS, also set `[machine] ciphertext = []`), or back up its \
                 files as a stream"
            }
            Self::Suspended => "another program has suspended it; back up when it is resumed",
            Self::Frozen => {
                "another program has frozen it; back up when it is thawed (`fsfreeze --unfreeze`)"
            }
            Self::SlowFreeze => {
                "its freeze was not complete within `[machine] freeze_timeout`; check its disk \
                 with `dmesg`, or back up at a quieter time"
            }
            Self::Failed => {
                "its disk or its file system reports errors; see `dmesg`, and repair it; if it is \
                 still readable, first unmount it, mount it read-only, and back up"
            }
            Self::Untraced => {
                "it has no snapshots, its writes cannot be traced, and it is too large for a short \
                 freeze; `outrider node doctor` shows why"
            }
            Self::Overflow => {
                "its LVM snapshot has overflowed, or its disk has failed; raise `[machine] \
                 snapshot_percent`, and check the kernel's log"
            }
            Self::WrittenWhileLocked => {
                "a program wrote to the device during the backup, or its disk has failed; stop \
                 that program with a pre-backup hook, and check the kernel's log"
            }
            Self::WrittenWhileFrozen => {
                "a program keeps writing to it during a freeze, which stops no writes to FAT or to \
                 the device itself; stop that program with a pre-backup hook"
            }
        }
    }
}

/// Flushes the volumes until that is quick.
///
/// # Errors
/// [`MachineError::Busy`] names the volume that must not be frozen now.
pub(super) fn settle(volumes: &[&Volume], freeze_timeout: Duration) -> Result<(), MachineError> {
    let limit = freeze_timeout / FLUSH_SHARE;
    let mut slowest = None;

    // Such an operation also slows the flush down.
    volumes.iter().try_for_each(|volume| refuse_long_operation(volume))?;

    for _ in 0..MAX_FLUSHES {
        let times = volumes.iter().map(|volume| Ok((flush(volume, freeze_timeout)?, *volume)));
        let times = times.collect::<Result<Vec<_>, MachineError>>()?;
        volumes.iter().try_for_each(|volume| refuse_long_operation(volume))?;

        let total: Duration = times.iter().map(|(time, _)| *time).sum();
        if total <= limit {
            return Ok(());
        }
        tracing::info!(took = ?total, "the flush was too slow for a freeze");
        slowest = times.into_iter().max_by_key(|(time, _)| *time);

        // A slow flush holds writers up. The next one is to measure what they write at their own
        // pace, also if it comes after the slowest volume was left out.
        std::thread::sleep(limit);
    }

    let volume = slowest.map(|(_, volume)| volume.name.clone()).unwrap_or_default();
    Err(MachineError::Busy { volume, reason: BusyReason::SlowFlush })
}

/// Writes back what a freeze would otherwise wait for, and returns how long that took. A large backlog
/// may take long, but the disk must make progress within each `timeout`.
pub(super) fn flush(volume: &Volume, timeout: Duration) -> Result<Duration, MachineError> {
    let busy = |reason| MachineError::Busy { volume: volume.name.clone(), reason };
    let failed = |source| MachineError::Freeze { volume: volume.name.clone(), source };
    let began = Instant::now();
    let mut progress = changed_sectors(volume.number).ok();

    // Nothing interrupts the call, so on a hung disk its thread stays behind.
    let (sender, receiver) = sync_channel(1);
    let flushed_volume = volume.clone();
    let sync = move || sender.send(write_back(&flushed_volume));
    std::thread::Builder::new().name("flush".into()).spawn(sync).map_err(failed)?;

    for _ in 0..MAX_FLUSH_TIMEOUTS {
        if let Ok(result) = receiver.recv_timeout(timeout) {
            return result.map(|()| began.elapsed()).map_err(failed);
        }

        let earlier_progress = progress;
        progress = changed_sectors(volume.number).ok();
        if progress == earlier_progress {
            return Err(busy(BusyReason::HungDisk));
        }
    }
    Err(busy(BusyReason::SlowFlush))
}

fn write_back(volume: &Volume) -> io::Result<()> {
    // Without dirty pages, a flush would not notice that the disk hangs.
    Device::read_once(&volume.device, 0, 1)?;

    match &volume.mount {
        Some(mount) => Ok(rustix::fs::syncfs(File::open(&mount.target)?)?),
        None => File::open(&volume.device)?.sync_all(),
    }
}

fn refuse_long_operation(volume: &Volume) -> Result<(), MachineError> {
    let name = volume.name.clone();
    match long_operation::is_running(volume) {
        Ok(false) => Ok(()),
        Ok(true) => Err(MachineError::Busy { volume: name, reason: BusyReason::LongOperation }),
        Err(source) => Err(MachineError::Freeze { volume: name, source }),
    }
}
