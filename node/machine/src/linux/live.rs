//! Backs up volumes without snapshots (docs/internals/live-volumes.md). Blocks.
//!
//! Nothing here logs or writes a file while a volume is frozen: it may be the system's.

mod pause;
mod volume;

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use outrider_disk::RangeSet;
use outrider_hypervisor::pre_copy::{LiveRanges, PreCopyRound, PreCopySummary};
use rustix::fs::Dev;

use self::pause::{NextStep, PauseLimits};
use self::volume::LiveVolume;
use super::device::changed_sectors;
use super::error::MachineError;
use super::freeze::{FreezeStack, LongestPause};
use super::inventory::{DeviceInventory, memory_bytes};
use super::settle::{BusyReason, settle};
use super::trace::{DirtyMap, WriteTrace};
use super::volume::Volume;
use crate::frozen::{FrozenMachine, FrozenVolume, Settings};

/// What is read during the freeze stays in memory, and takes at most a quarter of what is available.
const MAX_REMAINDER_BYTES: u64 = 1 << 30;
const TRIAL_CHUNK_BYTES: u32 = 256 << 10;

pub(crate) struct LiveCapture {
    all: Vec<Volume>,
    live: Vec<LiveVolume>,
    /// Without one, all used blocks are read during the freeze.
    trace: io::Result<WriteTrace>,
    limits: PauseLimits,
    /// The bytes that were left before each round.
    rounds: Vec<u64>,
    /// Lacks its volumes.
    machine: Option<FrozenMachine>,
    longest_pause: LongestPause,
    /// The volumes that were left out, each with the reason.
    omitted: Vec<(String, &'static str)>,
    warnings: Vec<String>,
}

impl LiveCapture {
    /// `None` if no volume needs it. Freezes nothing.
    pub(crate) fn begin(settings: &Settings, chunk: u32) -> Result<Option<Self>, MachineError> {
        let inventory = DeviceInventory::scan()?;
        let all = inventory.select(settings).into_volumes()?;
        if !all.iter().any(Volume::is_live) {
            return Ok(None);
        }
        let machine = Some(super::without_volumes(settings, &inventory, &all));
        Ok(Some(Self { machine, ..Self::of(settings, all, chunk)? }))
    }

    fn of(settings: &Settings, all: Vec<Volume>, chunk: u32) -> Result<Self, MachineError> {
        let chosen = Vec::from_iter(all.iter().filter(|volume| volume.is_live()));
        let live = chosen.iter().map(|volume| LiveVolume::open(settings, volume, chunk.into()));
        let live = live.collect::<Result<Vec<_>, _>>()?;

        let trace = WriteTrace::start(&chosen, chunk.into(), &settings.scratch);

        let available = memory_bytes("MemAvailable").unwrap_or(MAX_REMAINDER_BYTES);
        let limits = PauseLimits {
            timeout: settings.config.freeze_timeout,
            max_bytes: MAX_REMAINDER_BYTES.min(available / 4),
        };
        Ok(Self {
            all,
            live,
            trace,
            limits,
            rounds: Vec::new(),
            machine: None,
            longest_pause: LongestPause::default(),
            omitted: Vec::new(),
            warnings: Vec::new(),
        })
    }

    /// Goes through a backup of one volume, but stores nothing. Returns why it has no trace.
    pub(super) fn trial(
        settings: &Settings,
        volume: &Volume,
    ) -> Result<Option<io::Error>, MachineError> {
        let mut capture = Self::of(settings, vec![volume.clone()], TRIAL_CHUNK_BYTES)?;
        while let PreCopyRound::Store(_) = capture.next_round(settings)? {}
        Ok(capture.trace.err())
    }

    pub(crate) fn summary(&self) -> PreCopySummary {
        PreCopySummary {
            longest_pause: self.longest_pause.get(),
            omitted: self.omitted.clone(),
            warnings: self.warnings.clone(),
        }
    }

    /// A volume that is too busy is left out, unless it is the only one.
    pub(crate) fn next_round(
        &mut self,
        settings: &Settings,
    ) -> Result<PreCopyRound<FrozenMachine>, MachineError> {
        loop {
            match self.try_round(settings) {
                Err(MachineError::Busy { volume, reason }) if self.has_others_than(&volume) => {
                    self.leave_out(settings, &volume, reason)?;
                }
                result => return result,
            }
        }
    }

    fn try_round(
        &mut self,
        settings: &Settings,
    ) -> Result<PreCopyRound<FrozenMachine>, MachineError> {
        if self.trace.is_ok() && self.rounds.is_empty() && !self.live.is_empty() {
            return self.first_round();
        }

        // The trace sees dirty pages only when they are written back.
        self.live.iter().try_for_each(|live| live.flush(self.limits.timeout))?;
        let left = self.left()?;
        let times = self.live.iter().zip(&left).map(|(live, left)| live.time_to_read(left));
        let estimate = times.sum::<Result<Duration, _>>()?;
        let rounds = self.trace.is_ok().then_some(&self.rounds[..]);
        let step = self.limits.next_step(rounds, total_bytes(&left), estimate);
        tracing::info!(bytes = total_bytes(&left), ?estimate, ?step, "left to read");

        if let NextStep::Freeze(limit) = step
            && let Some(volumes) = self.finish(settings, limit)?
        {
            let machine = self.machine.take();
            let (devices, layout) =
                machine.map_or((Vec::new(), Ok(None)), |machine| (machine.devices, machine.layout));
            return Ok(PreCopyRound::Done(FrozenMachine { volumes, devices, layout }));
        }

        let trace = self.trace.as_ref().ok().filter(|_| step != NextStep::GiveUp);
        let Some(trace) = trace else { return Err(self.too_much_left(&left)) };
        let written = trace.read(DirtyMap::take).map_err(MachineError::Trace)?;
        for (live, written) in self.live.iter_mut().zip(written) {
            live.unstored = live.unstored.union(&written);
        }

        for live in self.live.iter().filter(|live| !live.unstored.is_empty()) {
            self.freeze(&[&live.volume])?.thaw()?;
        }
        Ok(self.store())
    }

    /// Starts to compare the trace with the devices' statistics, and stores all used chunks.
    fn first_round(&mut self) -> Result<PreCopyRound<FrozenMachine>, MachineError> {
        for (index, live) in self.live.iter().enumerate() {
            // Only a freeze waits for direct I/O, and keeps both counts still.
            let mut frozen = self.freeze(&[&live.volume])?;
            if let Ok(trace) = &self.trace {
                trace
                    .set_baseline(index, live.volume.has_swap_file)
                    .map_err(MachineError::Trace)?;
            }
            frozen.thaw()?;
        }

        for live in &mut self.live {
            live.unstored = live.used();
        }
        Ok(self.store())
    }

    fn store(&mut self) -> PreCopyRound<FrozenMachine> {
        let round = Vec::from_iter(self.live.iter_mut().map(|live| LiveRanges {
            slot: live.volume.name.display().to_string(),
            disk: live.disk.clone(),
            ranges: std::mem::take(&mut live.unstored),
        }));

        self.rounds.push(round.iter().map(|disk| disk.ranges.total_len()).sum());
        PreCopyRound::Store(round)
    }

    /// Flushes the volumes, and freezes those that have no snapshots.
    fn freeze(&self, volumes: &[&Volume]) -> Result<FreezeStack, MachineError> {
        self.live.iter().try_for_each(LiveVolume::check_mount)?;
        settle(volumes, self.limits.timeout)?;

        let live = volumes.iter().copied().filter(|volume| volume.is_live());
        FreezeStack::of(live, self.limits.timeout, self.longest_pause.clone())
    }

    /// What no round has stored as it is now.
    fn left(&self) -> Result<Vec<RangeSet>, MachineError> {
        let Ok(trace) = &self.trace else {
            return Ok(self.live.iter().map(LiveVolume::used).collect());
        };

        let written = trace.read(|map| map.ranges()).map_err(MachineError::Trace)?;
        let volumes = self.live.iter().zip(written);
        Ok(volumes.map(|(live, written)| live.unstored.union(&written)).collect())
    }

    /// The counts of the volumes that must not change during a freeze. Paging passes a freeze, but
    /// touches only the swap file, whose content no restore needs.
    fn written_sectors(&self) -> Result<Vec<u64>, MachineError> {
        let counts = match &self.trace {
            Ok(trace) => trace.read(|map| map.sectors),
            Err(_) => {
                self.live.iter().map(|live| Ok(changed_sectors(live.volume.number)?[0])).collect()
            }
        };

        let counts = self.live.iter().zip(counts.map_err(MachineError::Trace)?);
        let guarded = counts
            .filter(|(live, _)| !live.volume.has_swap_file || live.volume.freezable().is_none());
        Ok(guarded.map(|(_, sectors)| sectors).collect())
    }

    /// Freezes all volumes, and reads what is left. `None` if that takes longer than `limit`, or
    /// something was written meanwhile.
    fn finish(
        &mut self,
        settings: &Settings,
        limit: Duration,
    ) -> Result<Option<Vec<FrozenVolume>>, MachineError> {
        let frozen = self.freeze(&Vec::from_iter(&self.all))?;
        let before = self.written_sectors()?;
        self.flush_fat()?;

        let Some(mut volumes) = self.read_left(limit)? else { return Ok(None) };
        self.flush_fat()?;
        if self.written_sectors()? != before {
            return Ok(None);
        }
        let may_page = self.live.iter().any(|live| live.volume.has_swap_file);
        let proofs = self.trace.as_ref().map_or(Ok(Vec::new()), |trace| trace.proofs(may_page));
        let proofs = proofs.map_err(MachineError::Trace)?;

        volumes.extend(settings.snapshot(&self.all, frozen)?);
        tracing::info!(
            longest_pause = ?self.longest_pause.get(),
            "the volumes were frozen and thawed"
        );

        let has_moved = |volume: &&Volume| {
            volume.ciphertext.as_ref().is_some_and(|ciphertext| !ciphertext.is_unmoved())
        };
        if let Some(volume) = self.all.iter().find(has_moved) {
            return Err(MachineError::Changed { volume: volume.name.clone() });
        }

        for (live, _) in self.live.iter().zip(proofs).filter(|(_, is_proven)| !is_proven) {
            self.warnings.push(format!(
                "the I/O statistics of volume {} do not match the kernel's block trace, so nothing \
                 proves that the trace saw every write; check that `queue/iostats` of its disk is \
                 1 in /sys/block, or put it on LVM with free extents",
                live.volume.name.display()
            ));
        }

        volumes.sort_by_key(|own| self.all.iter().position(|volume| volume.name == own.name));
        Ok(Some(volumes))
    }

    /// Reads what is left into memory. `None` if it is too much, or takes longer than `limit`.
    fn read_left(&self, limit: Duration) -> Result<Option<Vec<FrozenVolume>>, MachineError> {
        let deadline = Instant::now() + limit;
        let left = self.left()?;
        if total_bytes(&left) > self.limits.max_bytes {
            return Ok(None);
        }

        let mut volumes = Vec::new();
        for (live, left) in self.live.iter().zip(left) {
            live.check_mount()?;
            let Some(volume) = live.read(left, deadline, self.trace.is_ok())? else {
                return Ok(None);
            };
            volumes.push(volume);
        }
        Ok(Some(volumes))
    }

    /// FAT cannot be frozen. An image cannot be flushed now: the volume with its file is frozen.
    fn flush_fat(&self) -> Result<(), MachineError> {
        let fat = self.live.iter().filter(|live| live.volume.freezable().is_none());
        fat.filter(|live| live.volume.loop_depth == 0)
            .try_for_each(|live| live.flush(self.limits.timeout))
    }

    /// Blames the volume on which most is left.
    fn too_much_left(&self, left: &[RangeSet]) -> MachineError {
        let largest = self.live.iter().zip(left).max_by_key(|(_, left)| left.total_len());
        let volume = largest.map(|(live, _)| live.volume.name.clone()).unwrap_or_default();

        match &self.trace {
            Ok(_) => MachineError::Busy { volume, reason: BusyReason::FastChange },
            Err(error) => {
                let mib = total_bytes(left).div_ceil(1 << 20);
                MachineError::Untraced { volume, why: error.to_string(), mib }
            }
        }
    }

    /// An encrypted volume is listed twice, with one device.
    fn device_of(&self, name: &Path) -> Option<Dev> {
        self.all.iter().find(|volume| volume.name == name).map(|volume| volume.number)
    }

    fn has_others_than(&self, name: &Path) -> bool {
        self.device_of(name)
            .is_some_and(|device| self.all.iter().any(|volume| volume.number != device))
    }

    /// Goes on without a volume. The point names it as omitted, so the machine is incomplete.
    fn leave_out(
        &mut self,
        settings: &Settings,
        name: &Path,
        reason: BusyReason,
    ) -> Result<(), MachineError> {
        tracing::warn!(volume = %name.display(), ?reason, "a busy volume is left out");
        let device = self.device_of(name);
        let is_busy = |volume: &Volume| Some(volume.number) == device;

        for volume in self.all.extract_if(.., |volume| is_busy(volume)) {
            self.omitted.push((volume.name.display().to_string(), reason.text()));
        }
        self.live.retain(|live| !is_busy(&live.volume));
        if let Ok(trace) = &self.trace {
            trace.forget(device);
        }

        // The others get their rounds anew. The first stays, because it is never repeated.
        self.rounds.truncate(1);

        // The old layout goes first, because dropping it removes the files that the new one uses.
        self.machine = None;
        let inventory = DeviceInventory::scan()?;
        self.machine = Some(super::without_volumes(settings, &inventory, &self.all));
        Ok(())
    }
}

fn total_bytes(ranges: &[RangeSet]) -> u64 {
    ranges.iter().map(RangeSet::total_len).sum()
}
