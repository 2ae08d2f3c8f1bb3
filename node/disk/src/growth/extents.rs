//! Which parts of a file Linux overwrites without taking new space.

#![expect(unsafe_code, reason = "rustix has no safe form of these two requests")]

use std::fs::File;
use std::io;

use rustix::io::Errno;
use rustix::ioctl::{Getter, Opcode, Updater, opcode};

use crate::RangeSet;

/// The magic numbers of Btrfs, ZFS and bcachefs, which write new data beside the old.
const COPY_ON_WRITE_SYSTEMS: [u32; 3] = [0x9123_683e, 0x2fc1_2fc1, 0xca45_1a4e];

const FS_IOC_FIEMAP: Opcode = opcode::read_write::<MapHeader>(b'f', 11);
const FS_IOC_FSGETXATTR: Opcode = opcode::read::<Attributes>(b'X', 31);
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;
const EXTENTS_PER_CALL: usize = 256;

/// `struct fiemap`
#[repr(C)]
#[derive(Default)]
struct MapHeader {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
}

/// `struct fiemap_extent`
#[repr(C)]
#[derive(Default, Clone, Copy)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

#[repr(C)]
struct ExtentMap {
    header: MapHeader,
    extents: [Extent; EXTENTS_PER_CALL],
}

/// `struct fsxattr`
#[repr(C)]
#[derive(Default)]
struct Attributes {
    flags: u32,
    extent_bytes: u32,
    extent_count: u32,
    project: u32,
    copied_extent_bytes: u32,
    padding: [u8; 8],
}

/// The unit in which XFS was asked to allocate for the file, or 0. QEMU asks for 1 MiB.
pub(super) fn extent_size_hint(file: &File) -> u64 {
    // SAFETY: `Attributes` has the kernel's layout, and the request fills all of it.
    let attributes =
        unsafe { rustix::ioctl::ioctl(file, Getter::<FS_IOC_FSGETXATTR, Attributes>::new()) };

    let attributes = attributes.unwrap_or_default();
    attributes.extent_bytes.max(attributes.copied_extent_bytes).into()
}

/// The ranges that are allocated or preallocated, and that no clone shares. `None` if the file system
/// does not list extents.
pub(super) fn owned_ranges(file: &File) -> io::Result<Option<RangeSet>> {
    let mut owned = RangeSet::new();
    if COPY_ON_WRITE_SYSTEMS.contains(&(rustix::fs::fstatfs(file)?.f_type as u32)) {
        return Ok(Some(owned));
    }

    let mut start = 0;
    loop {
        let extents = match extents_from(file, start) {
            Err(Errno::OPNOTSUPP | Errno::NOTTY | Errno::INVAL) => return Ok(None),
            extents => extents?,
        };
        for extent in extents.iter().filter(|extent| extent.flags & FIEMAP_EXTENT_SHARED == 0) {
            owned.insert(extent.logical, extent.length);
        }

        match extents.last().map(|extent| extent.logical + extent.length) {
            Some(end) if end > start && extents.len() == EXTENTS_PER_CALL => start = end,
            _ => return Ok(Some(owned)),
        }
    }
}

fn extents_from(file: &File, start: u64) -> Result<Vec<Extent>, Errno> {
    let header = MapHeader {
        start,
        length: u64::MAX - start,
        extent_count: EXTENTS_PER_CALL as u32,
        ..MapHeader::default()
    };
    let mut map = ExtentMap { header, extents: [Extent::default(); EXTENTS_PER_CALL] };

    // SAFETY: `map` has the kernel's layout, and room for the `extent_count` extents that it writes.
    unsafe { rustix::ioctl::ioctl(file, Updater::<FS_IOC_FIEMAP, _>::new(&mut map)) }?;

    Ok(map.extents.into_iter().take(map.header.mapped_extents as usize).collect())
}
