//! Describes an md array, and gives its members the superblocks of an array at rest. Blocks.
//!
//! Source: `struct mdp_superblock_1` in Linux's `md_p.h`.

use std::io;

use outrider_disk::block_file::ByteSource;
use outrider_hypervisor::layout::{RaidGeometry, RaidMember};
use rustix::fs::Dev;

use super::device::Device;
use super::disks::{Node, SECTOR_BYTES, attribute};
use super::inventory::DeviceInventory;
use super::span::Span;

const MAGIC: u64 = 0xa92b_4efc;
const SUPERBLOCK_BYTES: usize = 4096;
const HAS_BITMAP: u64 = 1;
const HAS_BAD_BLOCKS: u64 = 8;
const HAS_RAID0_LAYOUT: u64 = 4096;
const LEFT_SYMMETRIC: u64 = 2;
/// A mirror has no chunks, so any size describes it.
const MIRROR_CHUNK_BYTES: u64 = 1 << 30;

/// The bytes of a little-endian number.
type Field = std::ops::Range<usize>;
const FEATURES: Field = 8..12;
const LEVEL: Field = 72..76;
const LAYOUT: Field = 76..80;
const CHUNK_SECTORS: Field = 88..92;
const DISKS: Field = 92..96;
const BITMAP_SECTOR: Field = 96..100;
const DATA_SECTOR: Field = 128..136;
const DATA_SECTORS: Field = 136..144;
const EVENTS: Field = 200..208;
const RESYNC_SECTOR: Field = 208..216;
const CHECKSUM: Field = 216..220;
const ROLES: Field = 220..224;
const BITMAP_EVENTS: Field = 24..40;

pub(super) struct MdArray<'n> {
    pub(super) node: &'n Node,
    pub(super) geometry: RaidGeometry,
    pub(super) patches: Vec<Patch>,
}

/// Bytes that a restored disk has in place of those of the running array.
#[derive(Clone)]
pub(super) struct Patch {
    pub(super) disk: Dev,
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
}

impl<'n> MdArray<'n> {
    /// `None` unless this is an array that can be written back to plain disks.
    pub(super) fn of(node: &'n Node, inventory: &DeviceInventory) -> Option<Self> {
        let number = node.number()?;
        let version = attribute(number, "md/metadata_version")?;
        let mut geometry = RaidGeometry { chunk_bytes: 0, cycle_chunks: 0, members: Vec::new() };
        let mut patches = Vec::new();
        for member in inventory.nodes().filter(|it| it.children.iter().any(|c| c.name == node.name))
        {
            let name = member.name.rsplit('/').next()?;
            let about = |what: &str| attribute(number, &format!("md/dev-{name}/{what}"));
            if !about("state")?.split(',').any(|it| it == "in_sync") {
                continue;
            }
            let [place] = Span::of(member, 0, member.size)?.resolve()?[..] else { return None };
            let disk = inventory.tree.iter().find(|it| it.number() == Some(place.device))?;
            let start = match version.as_str() {
                "1.0" => member.size.checked_sub(8192)? / 4096 * 4096,
                "1.1" => 0,
                "1.2" => 4096,
                _ => return None,
            };
            let read = |at: u64, len| {
                let bytes = Device::read_once(member.name.as_ref(), at, len).ok()?;
                Some(Patch { disk: place.device, offset: place.offset + at, bytes })
            };
            let mut superblock = read(start, SUPERBLOCK_BYTES)?;
            let field = |it: Field| number_in(&superblock.bytes[it]);
            let (level, disks, role) = (field(LEVEL), field(DISKS), about("slot")?.parse().ok()?);
            let chunk =
                if level == 1 { MIRROR_CHUNK_BYTES } else { field(CHUNK_SECTORS) * SECTOR_BYTES };
            if field(0..4) != MAGIC
                || field(FEATURES) & !(HAS_BITMAP | HAS_BAD_BLOCKS | HAS_RAID0_LAYOUT) != 0
                || level == 0
                    && (field(DATA_SECTORS) * SECTOR_BYTES).checked_div(chunk)? * chunk * disks
                        != node.size
            {
                return None;
            }
            let (cycle, chunks) = pattern(level, field(LAYOUT), disks, role)?;
            let disk_offset = place.offset + field(DATA_SECTOR) * SECTOR_BYTES;
            let mut bitmap = None;
            if field(FEATURES) & HAS_BITMAP != 0 {
                let distance = i64::from(field(BITMAP_SECTOR) as i32) * SECTOR_BYTES as i64;
                let header = read(start.checked_add_signed(distance)?, SECTOR_BYTES as usize)?;
                // The kernel takes all bits of an outdated bitmap as set.
                bitmap.insert(header).bytes[BITMAP_EVENTS].fill(0);
            }
            put_at_rest(&mut superblock.bytes, chunks.contains(&None))?;
            patches.extend([superblock].into_iter().chain(bitmap));
            (geometry.chunk_bytes, geometry.cycle_chunks) = (chunk, cycle);
            geometry.members.push(RaidMember { disk: disk.name.clone(), disk_offset, chunks });
        }
        geometry.is_complete().then_some(Self { node, geometry, patches })
    }
}

/// The length of a cycle, and the chunks of it that one member holds, for mdadm's default layouts.
fn pattern(level: u64, layout: u64, disks: u64, role: u64) -> Option<(u64, Vec<Option<u64>>)> {
    Some(match (level, layout) {
        (0, _) => (disks, vec![Some(role)]),
        (1, _) => (1, vec![Some(0)]),
        (5 | 6, LEFT_SYMMETRIC) => {
            let data = disks.checked_sub(level - 4)?;
            let chunk = |row: u64| {
                let index = (role + row + 1 + data) % disks;
                (index < data).then_some(row * data + index)
            };
            (disks * data, (0..disks).map(chunk).collect())
        }
        (10, 0x102..=0x1ff) => {
            let copies = layout & 0xff;
            (disks, (0..copies).map(|row| Some((row * disks + role) / copies)).collect())
        }
        _ => return None,
    })
}

/// All members get the same count of events, whenever each was read. It is the lowest, so that a
/// restored member never passes for the equal of an old one.
fn put_at_rest(superblock: &mut [u8], needs_resync: bool) -> Option<()> {
    superblock[FEATURES.start] &= !(HAS_BAD_BLOCKS as u8);
    superblock[EVENTS].copy_from_slice(&1u64.to_le_bytes());
    superblock[RESYNC_SECTOR].fill(if needs_resync { 0 } else { 0xff });
    superblock[CHECKSUM].fill(0);
    let len = 256 + 2 * number_in(&superblock[ROLES]) as usize;
    let sum: u64 = superblock.get(..len)?.chunks(4).map(number_in).sum();
    superblock[CHECKSUM].copy_from_slice(&((sum + (sum >> 32)) as u32).to_le_bytes());
    Some(())
}

fn number_in(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// A disk with its patches, of which later ones win.
pub(super) struct PatchedDevice(pub(super) Device, pub(super) Vec<Patch>);

impl ByteSource for PatchedDevice {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.size)
    }

    fn read_exact_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(offset, buf)?;
        for patch in &self.1 {
            let to = buf.iter_mut().skip(patch.offset.saturating_sub(offset) as usize);
            let from = patch.bytes.iter().skip(offset.saturating_sub(patch.offset) as usize);
            to.zip(from).for_each(|(to, from)| *to = *from);
        }
        Ok(())
    }
}
