//! A volume with the sectors that a replay of its log changes, in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::super::GuestError;
use super::super::bytes::{u16_at, u32_at, u64_at};
use super::super::patched::{overlay, unpatched_start};
use super::Ntfs;
use super::log::damaged;
use super::operations::{Action, Target, op, put};
use super::record::{SECTOR, fix_up, protect};
use super::recovery::{Change, History};
use crate::{ByteRange, DiskError, DiskInfo, RangeSet, ReadDisk, Source};

#[cfg(all(test, unix))]
mod tests;

/// Most sectors that a replay changes.
const MAX_CHANGED_SECTORS: usize = (256 << 20) / SECTOR;
/// Offset of the LSN of the last change in a file record or an index block.
const LSN: usize = 8;

/// Sectors by their offset on the disk.
type Sectors = BTreeMap<u64, [u8; SECTOR]>;

/// A replay in progress.
pub(super) struct Replay<'a> {
    ntfs: &'a Ntfs,
    history: &'a History,
    sectors: Sectors,
}

impl<'a> Replay<'a> {
    pub(super) fn of(ntfs: &'a Ntfs, history: &'a History) -> Result<Self, GuestError> {
        let mut replay = Self { ntfs, history, sectors: Sectors::new() };
        for change in history.to_redo() {
            replay.apply(change, &change.redo, true)?;
        }
        for change in history.to_undo()? {
            replay.apply(change, &change.undo, false)?;
        }
        Ok(replay)
    }

    pub(super) fn into_disk(self) -> Arc<dyn ReadDisk> {
        Arc::new(ReplayedDisk { disk: self.ntfs.window.disk().clone(), sectors: self.sectors })
    }

    fn apply(&mut self, change: &Change, action: &Action, redo: bool) -> Result<(), GuestError> {
        let unknown = || {
            let reason = format!("it has the unknown operation {:#x}", action.op);
            GuestError::unsupported("the log ($LogFile)", reason)
        };
        let data = action.data();
        match action.target().ok_or_else(unknown)? {
            Target::Nothing => Ok(()),
            Target::Bytes => self.edit(change, action.at, data.len(), |bytes| {
                bytes.copy_from_slice(&data);
            }),
            Target::Bits => {
                let (first, count) = (u32_at(&data, 0) as usize, u32_at(&data, 4) as usize);
                let bits = first % 8..first % 8 + count;
                self.edit(change, action.at + first / 8, bits.end.div_ceil(8), |bytes| {
                    for bit in bits {
                        bytes[bit / 8] &= !(1 << (bit % 8));
                        bytes[bit / 8] |= u8::from(action.op == op::SET_BITS) << (bit % 8);
                    }
                })
            }
            target => self.apply_to_structure(change, action, target == Target::Record, redo),
        }
    }

    /// Changes a file record or an index block, unless its LSN shows that it has the change.
    fn apply_to_structure(
        &mut self,
        change: &Change,
        action: &Action,
        is_record: bool,
        redo: bool,
    ) -> Result<(), GuestError> {
        let misfit = || damaged(format!("record {:#x} does not fit the volume", change.lsn));
        let (at, magic) = if is_record { (0, b"FILE") } else { (action.at, b"INDX") };
        // The number of a block's fixups gives its size.
        let size_of = |header: &[u8]| usize::from(u16_at(header, 6)).saturating_sub(1) * SECTOR;
        let size = match (is_record, action.creates()) {
            (true, _) => self.ntfs.boot.record as usize,
            (false, true) => size_of(&action.bytes),
            (false, false) => size_of(&self.read(change, at, 8)?),
        };
        let mut bytes = self.read(change, at, size)?;
        let whole = bytes.starts_with(magic) && fix_up(&mut bytes).is_ok();
        let last = u64_at(&bytes, LSN);
        let done = redo && whole && last >= change.lsn;
        if action.creates() {
            // Windows does not log the content of small files, so what the disk has must stay. But
            // the bytes may also be those of an earlier file system, whose LSNs mean nothing.
            let is_same = |c: &Change| (&c.clusters, c.offset) == (&change.clusters, change.offset);
            if done && self.history.change(last).is_some_and(is_same) {
                return Ok(());
            }
            bytes.fill(0);
        } else if !whole {
            // A record that was never used has nothing to free.
            return (action.op == op::FREE_RECORD).then_some(()).ok_or_else(misfit);
        } else if last >= self.history.end {
            return Err(damaged("the volume has changes that are newer than its last record"));
        } else if done {
            return Ok(());
        }
        let apply = if is_record { Action::change_record } else { Action::change_block };
        apply(action, &mut bytes)
            .and_then(|()| put(&mut bytes, LSN, &change.lsn.to_le_bytes()))
            .and_then(|()| protect(&mut bytes))
            .ok_or_else(misfit)?;
        self.edit(change, at, size, |old| old.copy_from_slice(&bytes))
    }

    fn read(&self, change: &Change, at: usize, len: usize) -> Result<Vec<u8>, GuestError> {
        let bytes = self.whole_sectors(&self.places(change, at, len)?)?;
        Ok(bytes[at % SECTOR..][..len].to_vec())
    }

    fn edit(
        &mut self,
        change: &Change,
        at: usize,
        len: usize,
        edit: impl FnOnce(&mut [u8]),
    ) -> Result<(), GuestError> {
        let places = self.places(change, at, len)?;
        let mut bytes = self.whole_sectors(&places)?;
        edit(&mut bytes[at % SECTOR..][..len]);
        for (place, sector) in places.into_iter().zip(bytes.as_chunks().0) {
            self.sectors.insert(self.ntfs.window.on_disk(place), *sector);
        }
        match self.sectors.len() > MAX_CHANGED_SECTORS {
            true => Err(GuestError::Limit {
                what: format!("{MAX_CHANGED_SECTORS} sectors that its log changes"),
            }),
            false => Ok(()),
        }
    }

    /// The offsets on the volume of the sectors with `len` bytes at `at` of a change's page.
    fn places(&self, change: &Change, at: usize, len: usize) -> Result<Vec<u64>, GuestError> {
        let size = u64::from(self.ntfs.boot.cluster);
        let place = |sector: usize| {
            let offset = change.offset + (sector * SECTOR) as u64;
            let cluster = change.clusters.get((offset / size) as usize)?;
            (1..self.ntfs.boot.clusters).contains(cluster).then(|| cluster * size + offset % size)
        };
        let sectors = at / SECTOR..(at + len).div_ceil(SECTOR);
        let outside = || damaged(format!("record {:#x} is outside of its page", change.lsn));
        sectors.map(|sector| place(sector).ok_or_else(outside)).collect()
    }

    fn whole_sectors(&self, places: &[u64]) -> Result<Vec<u8>, GuestError> {
        let window = &self.ntfs.window;
        // Charged first: the number of sectors comes from the guest.
        window.charge((places.len() * SECTOR) as u64)?;
        let mut bytes = vec![0; places.len() * SECTOR];
        for (place, sector) in places.iter().zip(bytes.as_chunks_mut().0) {
            match self.sectors.get(&window.on_disk(*place)) {
                Some(newer) => *sector = *newer,
                None => window.read(*place, sector)?,
            }
        }
        Ok(bytes)
    }
}

struct ReplayedDisk {
    disk: Arc<dyn ReadDisk>,
    sectors: Sectors,
}

impl ReadDisk for ReplayedDisk {
    fn info(&self) -> &DiskInfo {
        self.disk.info()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.disk.read_at(offset, buf)?;
        let end = offset + buf.len() as u64;
        for (start, bytes) in self.sectors.range((offset + 1).saturating_sub(SECTOR as u64)..end) {
            overlay(buf, offset, bytes, *start);
        }
        Ok(())
    }

    fn source(&self, range: ByteRange) -> Option<Source<'_>> {
        self.disk.source(unpatched_start(range, &self.sectors, SECTOR as u64)?)
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        self.disk.allocated()
    }
}
