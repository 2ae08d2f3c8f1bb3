//! Backs up volumes without snapshots (docs/internals/live-volumes.md). Blocks.
//!
//! Nothing here logs or writes a file while a volume is frozen: it may be the system's.

mod pause;
mod volume;

use std::io;
use std::time::{Duration, Instant};

use outrider_disk::RangeSet;
use outrider_hypervisor::pre_copy::{LiveRanges, PreCopyRound};

use self::pause::{NextStep, PauseLimits};
use self::volume::LiveVolume;
use super::device::changed_sectors;
use super::error::MachineError;
use super::freeze::FreezeStack;
use super::inventory::{DeviceInventory, memory_bytes};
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
        let chosen = Vec::from_iter(all.iter().filter(|it| it.is_live()));
        let live = chosen.iter().map(|it| LiveVolume::open(settings, it, chunk.into()));
        let live = live.collect::<Result<Vec<_>, _>>()?;
        live.iter().try_for_each(LiveVolume::flush)?;
        let trace = WriteTrace::start(&chosen, chunk.into(), &settings.scratch);
        let available = memory_bytes("MemAvailable").unwrap_or(MAX_REMAINDER_BYTES);
        let limits = PauseLimits {
            timeout: settings.config.freeze_timeout,
            max_bytes: MAX_REMAINDER_BYTES.min(available / 4),
        };
        Ok(Self { all, live, trace, limits, rounds: Vec::new(), machine: None })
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

    pub(crate) fn next_round(
        &mut self,
        settings: &Settings,
    ) -> Result<PreCopyRound<FrozenMachine>, MachineError> {
        if let (Ok(trace), []) = (&mut self.trace, &self.rounds[..]) {
            for it in &self.live {
                it.await_writes(self.limits.timeout)?;
                trace.set_baseline(it.volume.number).map_err(MachineError::Trace)?;
            }
            return Ok(self.store(self.live.iter().map(LiveVolume::used).collect()));
        }
        self.all.iter().filter(|it| !it.is_live()).try_for_each(super::snapshot::flush)?;
        self.live.iter().try_for_each(LiveVolume::flush)?;
        let left = self.left()?;
        let times = self.live.iter().zip(&left).map(|(it, left)| it.time_to_read(left));
        let estimate = times.sum::<Result<Duration, _>>()?;
        let rounds = self.trace.is_ok().then_some(&self.rounds[..]);
        let step = self.limits.next_step(rounds, total_bytes(&left), estimate);
        tracing::info!(bytes = total_bytes(&left), ?estimate, ?step, "left to read");
        if let NextStep::Freeze(limit) = step
            && let Some(volumes) = self.finish(settings, limit)?
        {
            let (devices, layout) =
                self.machine.take().map_or((Vec::new(), Ok(None)), |it| (it.devices, it.layout));
            return Ok(PreCopyRound::Done(FrozenMachine { volumes, devices, layout }));
        }
        let mut why = match &self.trace {
            Ok(trace) if step != NextStep::GiveUp => {
                let written = trace.read(DirtyMap::take).map_err(MachineError::Trace)?;
                for (it, _) in self.live.iter().zip(&written).filter(|(_, it)| !it.is_empty()) {
                    it.await_writes(self.limits.timeout)?;
                }
                return Ok(self.store(written));
            }
            Ok(_) => "changes faster than it is stored".to_owned(),
            Err(error) => format!("its writes cannot be traced ({error})"),
        };
        if self.all.iter().any(|it| it.ciphertext.is_some()) {
            why += " (on LUKS, snapshots need `[machine] ciphertext = []`)";
        }
        let largest = self.live.iter().zip(&left).max_by_key(|(_, left)| left.total_len());
        let volume = largest.map(|(it, _)| it.volume.name.clone()).unwrap_or_default();
        Err(MachineError::TooMuchLeft { volume, why, mib: total_bytes(&left).div_ceil(1 << 20) })
    }

    fn store(&mut self, ranges: Vec<RangeSet>) -> PreCopyRound<FrozenMachine> {
        self.rounds.push(total_bytes(&ranges));
        let round = self.live.iter().zip(ranges).map(|(it, ranges)| LiveRanges {
            slot: it.volume.name.display().to_string(),
            disk: it.disk.clone(),
            ranges,
        });
        PreCopyRound::Store(round.collect())
    }

    /// What no round has stored as it is now.
    fn left(&self) -> Result<Vec<RangeSet>, MachineError> {
        match &self.trace {
            Ok(trace) => trace.read(|map| map.ranges()).map_err(MachineError::Trace),
            Err(_) => Ok(self.live.iter().map(LiveVolume::used).collect()),
        }
    }

    fn written_sectors(&self) -> Result<Vec<u64>, MachineError> {
        let counts = match &self.trace {
            Ok(trace) => trace.read(|map| map.sectors),
            Err(_) => {
                self.live.iter().map(|it| Ok(changed_sectors(it.volume.number)?[0])).collect()
            }
        };
        counts.map_err(MachineError::Trace)
    }

    /// Freezes all volumes, and reads what is left. `None` if that takes longer than `limit`, or
    /// something was written meanwhile.
    fn finish(
        &self,
        settings: &Settings,
        limit: Duration,
    ) -> Result<Option<Vec<FrozenVolume>>, MachineError> {
        let began = Instant::now();
        let frozen = FreezeStack::of(self.live.iter().map(|it| &it.volume), self.limits.timeout)?;
        // FAT cannot be frozen. An image cannot be flushed now: the volume with its file is frozen.
        let flush_fat = || {
            let is_fat = |it: &&LiveVolume| it.volume.freezable().is_none();
            let mut fat = self.live.iter().filter(is_fat).filter(|it| it.volume.loop_depth == 0);
            fat.try_for_each(LiveVolume::flush)
        };
        let before = self.written_sectors()?;
        flush_fat()?;
        let (left, deadline, mut volumes) = (self.left()?, Instant::now() + limit, Vec::new());
        if total_bytes(&left) > self.limits.max_bytes {
            return Ok(None);
        }
        for (it, left) in self.live.iter().zip(left) {
            it.check_mount()?;
            let Some(volume) = it.read(left, deadline, self.trace.is_ok())? else {
                return Ok(None);
            };
            volumes.push(volume);
        }
        flush_fat()?;
        if self.written_sectors()? != before {
            return Ok(None);
        }
        volumes.extend(settings.snapshot(&self.all, frozen)?);
        tracing::info!(took = ?began.elapsed(), "the volumes were frozen and thawed");
        let has_moved = |it: &&Volume| it.ciphertext.as_ref().is_some_and(|it| !it.is_unmoved());
        if let Some(volume) = self.all.iter().find(has_moved) {
            return Err(MachineError::Changed { volume: volume.name.clone() });
        }
        volumes.sort_by_key(|own| self.all.iter().position(|it| it.name == own.name));
        Ok(Some(volumes))
    }
}

fn total_bytes(ranges: &[RangeSet]) -> u64 {
    ranges.iter().map(RangeSet::total_len).sum()
}
