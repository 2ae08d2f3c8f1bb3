//! Captures the volumes of a running machine (docs/internals/live-volumes.md). Those without
//! snapshots are stored in rounds. If there are none, the first round is the last. Blocks.
//!
//! Nothing here logs or writes a file while a volume is frozen: it may be the system's.

mod pause;
mod volume;

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use outrider_disk::{RangeSet, ReadDisk};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::pre_copy::{LiveRanges, PreCopyRound, PreCopySummary};

use self::pause::{NextStep, PauseLimits};
use self::volume::LiveVolume;
use super::device::{Device, changed_sectors, has_statistics};
use super::error::MachineError;
use super::freeze::{FreezeStack, LongestPause};
use super::inventory::{DeviceInventory, memory_bytes};
use super::lvm;
use super::plan::CapturePlan;
use super::settle::{BusyReason, settle};
use super::trace::{DirtyMap, WriteTrace};
use super::volume::{Method, Volume};
use crate::frozen::{FrozenMachine, FrozenVolume, Settings};

/// What is read during the freeze stays in memory, and takes at most a quarter of what is available.
const MAX_REMAINDER_BYTES: u64 = 1 << 30;
const TRIAL_CHUNK_BYTES: u32 = 256 << 10;

pub(crate) struct LiveCapture {
    plan: CapturePlan,
    /// `None` in a trial.
    lease: Option<Lease>,
    live: Vec<LiveVolume>,
    /// Without one, all used blocks are read during the freeze.
    trace: io::Result<WriteTrace>,
    chunk: u32,
    limits: PauseLimits,
    /// The bytes that were left before each round.
    rounds: Vec<u64>,
    /// The volume whose writes have voided the last freeze.
    unfrozen: Option<PathBuf>,
    longest_pause: LongestPause,
    warnings: Vec<String>,
}

impl LiveCapture {
    /// Freezes nothing. `spoiled`: the volumes that did not stay frozen earlier in this job.
    pub(crate) fn begin(
        settings: &Settings,
        lease: &Lease,
        chunk: u32,
        spoiled: &[PathBuf],
    ) -> Result<Self, MachineError> {
        let mut inventory = DeviceInventory::scan()?;
        lease.may_mutate()?;
        if lvm::remove_trial_snapshots(&inventory.logical) {
            inventory = DeviceInventory::scan()?;
        }

        let mut plan = CapturePlan::of_machine(settings, &inventory)?;
        for name in spoiled {
            let volume = plan.volumes.iter().find(|volume| volume.name == *name);
            let reason = match volume.map(|volume| &volume.method) {
                Some(Method::Snapshot { .. }) => BusyReason::Overflow,
                Some(Method::Lock) => BusyReason::WrittenWhileLocked,
                Some(Method::Live) | None => continue,
            };
            plan.leave_out(settings, name, reason)?;
        }

        let is_dead = |volume: &&Volume| Device::open(&volume.device).is_err();
        while let Some(volume) = plan.volumes.iter().find(is_dead).cloned() {
            plan.leave_out(settings, &volume.name, BusyReason::Failed)?;
        }
        Ok(Self { lease: Some(lease.clone()), ..Self::of(settings, plan, chunk)? })
    }

    fn of(settings: &Settings, plan: CapturePlan, chunk: u32) -> Result<Self, MachineError> {
        let (live, trace) = start_reading(settings, &plan, chunk)?;

        let available = memory_bytes("MemAvailable").unwrap_or(MAX_REMAINDER_BYTES);
        let limits = PauseLimits {
            timeout: settings.config.freeze_timeout,
            max_bytes: MAX_REMAINDER_BYTES.min(available / 4),
        };
        Ok(Self {
            plan,
            lease: None,
            live,
            trace,
            chunk,
            limits,
            rounds: Vec::new(),
            unfrozen: None,
            longest_pause: LongestPause::default(),
            warnings: Vec::new(),
        })
    }

    /// Goes through a backup of one volume, but stores nothing. Returns why it has no trace, if
    /// it needs one. An LVM snapshot remains.
    pub(super) fn trial(
        settings: &Settings,
        volume: &Volume,
    ) -> Result<Option<io::Error>, MachineError> {
        let plan = CapturePlan::of_volumes(vec![volume.clone()]);
        let mut capture = Self::of(settings, plan, TRIAL_CHUNK_BYTES)?;
        let machine = loop {
            if let PreCopyRound::Done(machine) = capture.next_round(settings)? {
                break machine;
            }
        };

        if volume.is_live() {
            return Ok(capture.trace.err());
        }
        machine.volumes.iter().try_for_each(|frozen| frozen.read_at(0, &mut [0]))?;
        Ok(None)
    }

    pub(crate) fn summary(&self) -> PreCopySummary {
        PreCopySummary {
            longest_pause: self.longest_pause.get(),
            omitted: self.plan.omitted(),
            damaged: self.plan.damaged.clone(),
            warnings: self.warnings.clone(),
        }
    }

    /// A volume that is too busy or has failed is left out, unless it is the only one.
    pub(crate) fn next_round(
        &mut self,
        settings: &Settings,
    ) -> Result<PreCopyRound<FrozenMachine>, MachineError> {
        loop {
            let error = match self.try_round(settings) {
                Ok(round) => return Ok(round),
                Err(error) => error,
            };

            match error.culprit() {
                Some((name, reason)) if self.plan.can_leave_out(name) => {
                    tracing::warn!(%error, "cannot capture a volume");
                    self.leave_out(settings, name, reason)?;
                }
                _ => self.do_without_snapshots(settings, error)?,
            }
        }
    }

    /// Starts over and reads the volumes in use, if `error` says that LVM has failed or was too slow.
    fn do_without_snapshots(
        &mut self,
        settings: &Settings,
        error: MachineError,
    ) -> Result<(), MachineError> {
        let blames_lvm =
            matches!(error, MachineError::Command { .. } | MachineError::Thawed { .. });
        if !blames_lvm || self.lease.is_none() || !self.plan.read_all_in_use() {
            return Err(error);
        }

        self.warnings.push(format!("the volumes were read in use, without LVM snapshots: {error}"));
        super::remove_snapshots(settings)?;
        (self.live, self.trace) = start_reading(settings, &self.plan, self.chunk)?;
        self.rounds.clear();
        Ok(())
    }

    fn try_round(
        &mut self,
        settings: &Settings,
    ) -> Result<PreCopyRound<FrozenMachine>, MachineError> {
        self.live.iter().try_for_each(LiveVolume::check_reads)?;
        if self.trace.is_ok() && self.rounds.is_empty() && !self.live.is_empty() {
            return self.first_round();
        }

        if self.lease.is_some() && !self.rounds.is_empty() {
            let inventory = DeviceInventory::scan()?;
            self.plan.check(settings, &inventory)?;
            self.plan.save_layout(settings, &inventory);
            for live in &mut self.live {
                live.volume.has_swap_file = inventory.has_swap_file(live.volume.number);
            }
        }

        // The trace sees dirty pages only when they are written back.
        self.live.iter().try_for_each(|live| live.flush(self.limits.timeout))?;
        let left = self.left()?;
        let times = self.live.iter().zip(&left).map(|(live, left)| live.time_to_read(left));
        let times = times.collect::<Result<Vec<_>, _>>()?;
        let estimate: Duration = times.iter().sum();
        let rounds = self.trace.is_ok().then_some(&self.rounds[..]);
        let step = self.limits.next_step(rounds, total_bytes(&left), estimate);
        tracing::info!(bytes = total_bytes(&left), ?estimate, ?step, "left to read");

        if let NextStep::Freeze(limit) = step
            && let Some(volumes) = self.finish(settings, limit)?
        {
            if let Err(error) = self.plan.remember(settings) {
                self.warnings.push(format!(
                    "cannot save the list of volumes, so the machine may stay protected when a new \
                     one is detached: {error}; make the agent's `state_dir` writable"
                ));
            }
            return Ok(PreCopyRound::Done(self.plan.complete(volumes)));
        }

        let trace = self.trace.as_ref().ok().filter(|_| step != NextStep::GiveUp);
        let Some(trace) = trace else { return Err(self.give_up(&left, &times)) };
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
            disk: live.round_reader.clone(),
            ranges: std::mem::take(&mut live.unstored),
        }));

        self.rounds.push(round.iter().map(|disk| disk.ranges.total_len()).sum());
        PreCopyRound::Store(round)
    }

    /// Flushes the volumes, and freezes those that have no snapshots.
    fn freeze(&self, volumes: &[&Volume]) -> Result<FreezeStack, MachineError> {
        self.live.iter().try_for_each(LiveVolume::check_mount)?;
        settle(volumes, self.limits.timeout)?;
        // The job may have been cancelled during the flush.
        self.lease.iter().try_for_each(Lease::may_mutate)?;

        let live = volumes.iter().copied().filter(|volume| volume.is_live());
        FreezeStack::of(live, self.limits.timeout, self.longest_pause.clone())
    }

    /// Finds a file system that is frozen already or has failed. LVM would fail on it halfway, while
    /// the other volumes wait.
    fn probe_snapshot_origins(&self) -> Result<(), MachineError> {
        for volume in self.plan.volumes.iter().filter(|volume| volume.snapshot_origin().is_some()) {
            settle(&[volume], self.limits.timeout)?;
            self.lease.iter().try_for_each(Lease::may_mutate)?;
            FreezeStack::of([volume], self.limits.timeout, self.longest_pause.clone())?.thaw()?;
        }
        Ok(())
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

    fn written_sectors(&self) -> Result<Vec<u64>, MachineError> {
        let counts = match &self.trace {
            Ok(trace) => trace.read(|map| map.sectors),
            Err(_) => {
                self.live.iter().map(|live| Ok(changed_sectors(live.volume.number)?[0])).collect()
            }
        };
        counts.map_err(MachineError::Trace)
    }

    /// A volume that was written to since these counts. Paging passes a freeze, but touches only the
    /// swap file, whose content no restore needs.
    fn written_since(&self, before: &[u64]) -> Result<Option<PathBuf>, MachineError> {
        let now = self.written_sectors()?;
        for (index, LiveVolume { volume, .. }) in self.live.iter().enumerate() {
            let may_page = volume.has_swap_file && volume.freezable().is_some();
            if now[index] != before[index] && !may_page {
                return Ok(Some(volume.name.clone()));
            }
        }
        Ok(None)
    }

    /// Freezes all volumes, and reads what is left. `None` if that takes longer than `limit`, or
    /// something was written meanwhile.
    fn finish(
        &mut self,
        settings: &Settings,
        limit: Duration,
    ) -> Result<Option<Vec<FrozenVolume>>, MachineError> {
        self.unfrozen = None;
        self.probe_snapshot_origins()?;
        let _record =
            lvm::record_suspension(self.plan.volumes.iter().filter_map(Volume::snapshot_origin));

        let frozen = self.freeze(&Vec::from_iter(&self.plan.volumes))?;
        let before = self.written_sectors()?;
        self.flush_fat()?;

        let Some(mut volumes) = self.read_left(limit)? else { return Ok(None) };
        self.flush_fat()?;
        self.unfrozen = self.written_since(&before)?;
        if self.unfrozen.is_some() {
            return Ok(None);
        }
        let may_page = self.live.iter().any(|live| live.volume.has_swap_file);
        let proofs = self.trace.as_ref().map_or(Ok(Vec::new()), |trace| trace.proofs(may_page));
        let proofs = proofs.map_err(MachineError::Trace)?;

        volumes.extend(settings.snapshot(&self.plan.volumes, frozen)?);
        tracing::info!(
            longest_pause = ?self.longest_pause.get(),
            "the volumes were frozen and thawed"
        );

        let has_moved = |volume: &&Volume| {
            volume.ciphertext.as_ref().is_some_and(|ciphertext| !ciphertext.is_unmoved())
        };
        if let Some(volume) = self.plan.volumes.iter().find(has_moved) {
            return Err(MachineError::Changed { volume: volume.name.clone() });
        }

        self.warn_of_unproven(&proofs);
        Ok(Some(volumes))
    }

    /// Names the volumes on which a write may have gone unnoticed.
    fn warn_of_unproven(&mut self, proofs: &[bool]) {
        for (live, _) in self.live.iter().zip(proofs).filter(|(_, is_proven)| !**is_proven) {
            self.warnings.push(format!(
                "the I/O statistics of volume {} do not match the kernel's block trace, so nothing \
                 proves that the trace saw every write; check that `queue/iostats` of its disk is \
                 1 in /sys/block, or put it on LVM with free extents",
                live.volume.name.display()
            ));
        }

        for volume in &self.plan.volumes {
            let has_no_other_guard = match volume.method {
                Method::Lock => true,
                Method::Live => self.trace.is_err() && volume.freezable().is_none(),
                Method::Snapshot { .. } => false,
            };
            if has_no_other_guard && !has_statistics(&volume.device, volume.number) {
                self.warnings.push(format!(
                    "volume {} has no I/O statistics, so nothing proves that it was not written to \
                     while it was read; set `queue/iostats` of its disk to 1 in /sys/block",
                    volume.name.display()
                ));
            }
        }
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

    /// Blames the volume that has kept the others from a freeze. `times`: to read what is `left`.
    fn give_up(&mut self, left: &[RangeSet], times: &[Duration]) -> MachineError {
        if let Some(volume) = self.unfrozen.take() {
            return MachineError::Busy { volume, reason: BusyReason::WrittenWhileFrozen };
        }

        let heaviest = self.limits.heaviest(left.iter().map(RangeSet::total_len), times);
        let volume = heaviest.map(|index| self.live[index].volume.name.clone()).unwrap_or_default();
        match &self.trace {
            Ok(_) => MachineError::Busy { volume, reason: BusyReason::FastChange },
            Err(error) => {
                let mib = total_bytes(left).div_ceil(1 << 20);
                MachineError::Untraced { volume, why: error.to_string(), mib }
            }
        }
    }

    fn leave_out(
        &mut self,
        settings: &Settings,
        name: &Path,
        reason: BusyReason,
    ) -> Result<(), MachineError> {
        let device = self.plan.leave_out(settings, name, reason)?;
        self.live.retain(|live| live.volume.number != device);
        self.unfrozen = None;
        if let Ok(trace) = &self.trace {
            trace.forget(device);
        }

        // The others get their rounds anew. The first stays, because it is never repeated.
        self.rounds.truncate(1);
        Ok(())
    }
}

/// Opens and traces the volumes that are read in use.
fn start_reading(
    settings: &Settings,
    plan: &CapturePlan,
    chunk: u32,
) -> Result<(Vec<LiveVolume>, io::Result<WriteTrace>), MachineError> {
    let chosen = Vec::from_iter(plan.volumes.iter().filter(|volume| volume.is_live()));
    if chosen.is_empty() {
        return Ok((Vec::new(), Err(io::Error::other("no volume is read in use"))));
    }

    let live = chosen.iter().map(|volume| LiveVolume::open(settings, volume, chunk.into()));
    let live = live.collect::<Result<_, _>>()?;
    Ok((live, WriteTrace::start(&chosen, chunk.into(), &settings.scratch)))
}

fn total_bytes(ranges: &[RangeSet]) -> u64 {
    ranges.iter().map(RangeSet::total_len).sum()
}
