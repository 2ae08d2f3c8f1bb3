//! The free space of a mounted file system, from the kernel (`ioctl_getfsmap(2)`), and whether a
//! backup may skip it. Blocks.

use std::fs::File;
use std::io;
use std::path::Path;

use outrider_disk::RangeSet;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

use super::device::Device;
use super::recorded_errors;
use super::volume::Volume;

const FS_IOC_GETFSMAP: Opcode = opcode::read_write::<MapHeader>(b'X', 59);
const FMR_OF_SPECIAL_OWNER: u32 = 0x10;
const FMR_OF_LAST: u32 = 0x20;
const FMR_OWN_FREE: u64 = 1;
const RECORDS_PER_CALL: usize = 256;

/// The low byte of `sb_versionnum`, whose low four bits are the version.
const XFS_VERSION_AT: usize = 101;
const XFS_VERSION_WITH_CHECKSUMS: u8 = 5;
/// The second byte of `s_feature_ro_compat`.
const EXT_FEATURES_AT: usize = 1024 + 0x65;
const EXT_METADATA_CSUM: u8 = 0x04;

/// `struct fsmap`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct MapRecord {
    device: u32,
    flags: u32,
    physical: u64,
    owner: u64,
    offset: u64,
    length: u64,
    reserved: [u64; 3],
}

/// `struct fsmap_head`.
#[repr(C)]
#[derive(Default)]
struct MapHeader {
    flags: [u32; 2],
    count: u32,
    entries: u32,
    reserved: [u64; 6],
    keys: [MapRecord; 2],
}

#[repr(C)]
struct MapRequest(MapHeader, [MapRecord; RECORDS_PER_CALL]);

/// Whether the map of free space has checksums, and the file system knows of no damage. A wrong map
/// would turn files that the machine can still read into zeros.
pub(super) fn is_reliable(volume: &Volume) -> bool {
    // On a device that is not mounted, a superblock may be a leftover below other data.
    let Some(mount) = &volume.mount else { return false };
    let Ok(head) = Device::read_once(&volume.device, 0, 4096) else { return false };

    let has_checksums = match mount.fstype.as_str() {
        "xfs" => head[XFS_VERSION_AT] & 0xf == XFS_VERSION_WITH_CHECKSUMS,
        "ext4" => head[EXT_FEATURES_AT] & EXT_METADATA_CSUM != 0,
        _ => false,
    };
    has_checksums && recorded_errors::describe(volume).is_none()
}

/// Ranges of at least `min_bytes`, each of which was free at some moment of this call. Only ext4
/// and XFS answer.
#[expect(unsafe_code, reason = "an ioctl")]
pub(super) fn of_mounted(mount: &Path, min_bytes: u64) -> io::Result<RangeSet> {
    let (folder, first) = (File::open(mount)?, MapRecord::default());
    let last = MapRecord { device: !0, flags: !0, physical: !0, owner: !0, offset: !0, ..first };
    let header =
        MapHeader { count: RECORDS_PER_CALL as u32, keys: [first, last], ..MapHeader::default() };
    let mut request = MapRequest(header, [first; RECORDS_PER_CALL]);
    let (mut free, mut end) = (RangeSet::new(), 0);
    loop {
        // SAFETY: the request has the kernel's layout, and room for `count` records.
        unsafe { ioctl(&folder, Updater::<FS_IOC_GETFSMAP, _>::new(&mut request)) }?;
        let records = request.1.get(..request.0.entries as usize).unwrap_or_default();
        for it in records {
            let is_free = it.flags & FMR_OF_SPECIAL_OWNER != 0 && it.owner == FMR_OWN_FREE;
            // The extents of cloned files overlap, and a gap between two may lie within a third.
            if is_free && it.physical >= end && it.length >= min_bytes {
                free.insert(it.physical, it.length);
            }
            end = end.max(it.physical.saturating_add(it.length));
        }
        let place = |it: &MapRecord| (it.device, it.physical, it.owner, it.offset);
        match records.last().filter(|it| place(it) > place(&request.0.keys[0])) {
            Some(record) if record.flags & FMR_OF_LAST == 0 => request.0.keys[0] = *record,
            _ => return Ok(free),
        }
    }
}
