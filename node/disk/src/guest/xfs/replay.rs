//! Replays the log in memory.
//!
//! The log holds the new bytes of every change since its start. So applying all of them in order gives
//! the newest state, however many of them the disk has already. Only inodes and buffers matter for
//! reading: file content is not logged, and the other items concern free space and quotas.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::super::GuestError;
use super::super::bytes::{array, slice, u8_at, u16_at, u32_at, u64_at};
use super::be16;
use super::inode::{BIG_TIMES, fork_range};
use super::log::{Log, bad};
use super::transactions::{Region, each_item};

/// Buffers are logged in chunks of this many bytes.
const CHUNK: usize = 128;

/// Types of items.
mod item {
    pub(super) const INODE: u16 = 0x123b;
    pub(super) const BUFFER: u16 = 0x123c;
    /// The guest begins to move blocks between files, in several transactions.
    pub(super) const BEGUN: [u16; 2] = [0x1244, 0x1248];
    pub(super) const DONE: [u16; 2] = [0x1245, 0x1249];
}

/// Flags of a buffer: it holds inodes, or it was freed.
const INODES: u16 = 0x1;
const FREED: u16 = 0x2;
/// Flags of an inode, for its content and for its extended attributes: a further region has that
/// fork; it is the root of a tree of extents.
const FORK_FLAGS: [(u32, u32); 2] = [(0xe, 0x8), (0x1c0, 0x100)];

/// What is newer in the log than on the disk.
#[derive(Default)]
pub(super) struct Replay {
    /// Chunks by their offset on the volume.
    chunks: BTreeMap<u64, [u8; CHUNK]>,
    inodes: HashMap<u64, LoggedInode>,
    /// Moves of blocks that have begun and not ended.
    moves: HashSet<u64>,
}

#[derive(Default)]
struct LoggedInode {
    /// Big-endian, as on the disk, in the fields that are read.
    core: Vec<u8>,
    /// Each with whether it is a tree. `None`: the disk has the newest one.
    forks: [Option<(Vec<u8>, bool)>; 2],
}

impl Replay {
    pub(super) fn of(log: &Log) -> Result<Self, GuestError> {
        let mut replay = Self::default();
        each_item(log, |regions| replay.add(regions))?;
        Ok(replay)
    }

    /// Whether it changes nothing but the superblock, which is what a freeze leaves in the log.
    pub(super) fn is_idle(&self) -> bool {
        self.inodes.is_empty() && self.chunks.range(512..).next().is_none()
    }

    /// Why files may still differ from what the guest would see.
    pub(super) fn doubt(&self) -> Option<&'static str> {
        (!self.moves.is_empty())
            .then_some("the guest was cloning or defragmenting a file, which may have old content")
    }

    /// Updates bytes that were read at `place`, a multiple of the sector size. Returns whether the log
    /// has newer ones.
    pub(super) fn patch(&self, place: u64, bytes: &mut [u8]) -> bool {
        let mut patched = false;
        for (at, newer) in self.chunks.range(place..place + bytes.len() as u64) {
            if let Some(older) = bytes[(at - place) as usize..].get_mut(..CHUNK) {
                older.copy_from_slice(newer);
                patched = true;
            }
        }
        patched
    }

    /// Whether the log has newer bytes for a range of the volume.
    pub(super) fn changes(&self, place: u64, len: u64) -> bool {
        self.chunks.range(place..place + len).next().is_some()
    }

    /// As [`Self::patch`], for an inode.
    pub(super) fn patch_inode(&self, number: u64, bytes: &mut [u8]) -> Result<bool, GuestError> {
        let Some(logged) = self.inodes.get(&number) else { return Ok(false) };
        bytes[..logged.core.len()].copy_from_slice(&logged.core);
        let (range, version5) = (fork_range(bytes), u8_at(bytes, 4) >= 3);
        let attributes = (range.end..bytes.len(), 83);
        for (fork, (range, format_at)) in logged.forks.iter().zip([(range, 5), attributes]) {
            match (fork, u8_at(bytes, format_at)) {
                (Some((root, true)), 3) => put_root(root, version5, &mut bytes[range])
                    .ok_or_else(|| bad("the root of a tree does not fit its inode"))?,
                // A fork that has become empty is not logged, so an older one may be too long.
                (Some((fork, _)), _) => {
                    bytes[range].iter_mut().zip(fork).for_each(|(older, newer)| *older = *newer);
                }
                (None, _) => {}
            }
        }
        Ok(true)
    }

    fn add(&mut self, regions: &[Region]) -> Result<(), GuestError> {
        let Some((format, data)) = regions.split_first() else { return Ok(()) };
        match u16_at(format, 0) {
            item::BUFFER => return self.add_buffer(format, data),
            item::INODE => return self.add_inode(format, data),
            kind if item::BEGUN.contains(&kind) => self.moves.insert(u64_at(format, 8)),
            kind if item::DONE.contains(&kind) => self.moves.remove(&u64_at(format, 8)),
            _ => false,
        };
        Ok(())
    }

    /// A bitmap says which chunks follow.
    fn add_buffer(&mut self, format: &[u8], data: &[Region]) -> Result<(), GuestError> {
        let (flags, len) = (u16_at(format, 4), u64::from(u16_at(format, 6)) * 512);
        let place = u64_at(format, 8).checked_mul(512).filter(|place| *place < 1 << 63);
        let place = place.ok_or_else(|| bad("a buffer is not on the volume"))?;
        if flags & FREED != 0 {
            self.chunks.extract_if(place..place + len, |_, _| true).for_each(drop);
        } else if flags & INODES == 0 {
            let bitmap = slice(format, 20, (u32_at(format, 16) as usize).saturating_mul(4));
            let bitmap = bitmap.ok_or_else(|| bad("the bitmap of a buffer is cut off"))?;
            let changed = (0..bitmap.len() * 8).filter(|bit| bitmap[bit / 8] >> (bit % 8) & 1 != 0);
            let chunks = data.iter().flat_map(|region| region.as_chunks::<CHUNK>().0);
            for (bit, chunk) in changed.zip(chunks) {
                self.chunks.insert(place + (bit * CHUNK) as u64, array(chunk, 0));
            }
        }
        Ok(())
    }

    fn add_inode(&mut self, format: &[u8], data: &[Region]) -> Result<(), GuestError> {
        // 32-bit guests of older kernels do not align the number.
        let number = u64_at(format, if format.len() == 52 { 12 } else { 16 });
        let core = data.first().and_then(|core| big_endian(core));
        let logged = self.inodes.entry(number).or_default();
        logged.core = core.ok_or_else(|| bad("an inode is cut off"))?;
        let (fields, mut regions) = (u32_at(format, 4), data.iter().skip(1));
        for (fork, (any, tree)) in logged.forks.iter_mut().zip(FORK_FLAGS) {
            if fields & any != 0 {
                let region = regions.next().ok_or_else(|| bad("an inode lacks its fork"))?;
                *fork = Some((region.clone(), fields & tree != 0));
            }
        }
        Ok(())
    }
}

/// Converts the fields of a logged inode that [`super::inode`] reads.
fn big_endian(logged: &[u8]) -> Option<Vec<u8>> {
    let version3 = u8_at(logged, 4) >= 3;
    let mut core = slice(logged, 0, if version3 { 176 } else { 96 })?.to_vec();
    let big_times = version3 && u64_at(logged, 120) & BIG_TIMES != 0;
    let numbers = [
        (2, &[0, 2, 6, 80, 90][..]),
        (4, &[8, 12, 16, 76, 92]),
        (8, &[24, 56, 120, 152]),
        if big_times { (8, &[32, 40, 144]) } else { (4, &[32, 36, 40, 44, 144, 148]) },
    ];
    for (len, places) in numbers {
        for at in places {
            core.get_mut(*at..at + len).unwrap_or_default().reverse();
        }
    }
    Some(core)
}

/// The log has the root of a tree of extents with the header of a block, and with as much room for keys
/// as it needs. An inode has a short header, and as much room as fits.
fn put_root(root: &[u8], version5: bool, fork: &mut [u8]) -> Option<()> {
    let (count, body) = (usize::from(be16(root, 6)), root.get(if version5 { 72 } else { 24 }..)?);
    let pointers = slice(body, body.len() / 16 * 8, count * 8)?;
    let room = fork.len().checked_sub(4)? / 16;
    fork[..4].copy_from_slice(&root[4..8]);
    fork.get_mut(4 + room * 8..)?.get_mut(..pointers.len())?.copy_from_slice(pointers);
    Some(())
}
