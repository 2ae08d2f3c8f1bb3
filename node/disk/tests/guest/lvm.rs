//! A volume group over two disks, as `lvm2` 2.03 described it: `a.start` and `b.start` are the
//! first bytes of its members. It contains `lin-ear` (20 MiB on a), `striped` (20 MiB over both, in
//! pieces of 64 KiB) and `mirrored` (5 MiB on each).

use std::sync::Arc;

use outrider_disk::guest::lvm::{LogicalVolume, PhysicalVolume, logical_volumes};
use outrider_disk::guest::{GuestDisk, Limits};
use outrider_disk::{DiskError, DiskInfo, RangeSet, ReadDisk};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 64 * MIB;
const STARTS: [&[u8]; 2] = [include_bytes!("lvm/a.start"), include_bytes!("lvm/b.start")];

/// Eight bytes that encode their disk and offset.
fn mark(disk: usize, offset: u64) -> [u8; 8] {
    ((disk as u64) << 48 | offset).to_le_bytes()
}

/// A disk of any size that holds marks, except where it has other bytes.
struct MarkedDisk {
    number: usize,
    info: DiskInfo,
    /// Offsets with their bytes.
    written: Vec<(u64, Vec<u8>)>,
}

impl ReadDisk for MarkedDisk {
    fn info(&self) -> &DiskInfo {
        &self.info
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let end = offset + buf.len() as u64;
        assert!(end <= self.info.size, "a read beyond the disk");
        let words = (offset / 8..end.div_ceil(8)).map(|word| mark(self.number, word * 8));
        buf.copy_from_slice(
            &words.collect::<Vec<_>>().concat()[offset as usize % 8..][..buf.len()],
        );
        for (start, bytes) in &self.written {
            for at in offset.max(*start)..end.min(start + bytes.len() as u64) {
                buf[(at - offset) as usize] = bytes[(at - start) as usize];
            }
        }
        Ok(())
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        Ok(RangeSet::single(0, self.info.size))
    }
}

fn member(disk: usize) -> PhysicalVolume {
    changed(disk, SIZE, &[], raid_superblock(7, 0, DONE, DONE))
}

/// A member of another size, with replacements in the group's description, and with these bytes in
/// the metadata volume of its mirror leg.
fn changed(disk: usize, size: u64, edits: &[(&str, &str)], meta: Vec<u8>) -> PhysicalVolume {
    const AREA: usize = 4096;
    let mut start = STARTS[disk].to_vec();
    start.resize(MIB as usize, 0);
    let number = |at: usize| u32::from_le_bytes(start[at..at + 4].try_into().expect("4")) as usize;
    let (at, len) = (AREA + number(AREA + 40), number(AREA + 48));
    let text = String::from_utf8_lossy(&start[at..at + len]).into_owned();
    let text = edits.iter().fold(text, |text, (old, new)| {
        assert!(text.contains(old), "{old}");
        text.replace(old, new)
    });
    let checksum = |bytes: &[u8]| {
        let mut hasher = crc32fast::Hasher::new_with_initial(!0xf597_a6cf);
        hasher.update(bytes);
        (!hasher.finalize()).to_le_bytes()
    };
    start[at..at + text.len()].copy_from_slice(text.as_bytes());
    start[AREA + 48..AREA + 56].copy_from_slice(&(text.len() as u64).to_le_bytes());
    start[AREA + 56..AREA + 60].copy_from_slice(&checksum(text.as_bytes()));
    let header = checksum(&start[AREA + 4..AREA + 512]);
    start[AREA..AREA + 4].copy_from_slice(&header);
    let written = vec![(0, start), (41 * MIB, meta)];
    let marked = MarkedDisk { number: disk, info: DiskInfo::raw(size), written };
    let disk_of_guest = GuestDisk::open(Arc::new(marked), Limits::default()).expect("readable");
    let volume = disk_of_guest.volumes.first().expect("it is recognised");
    let member = PhysicalVolume::open(disk + 1, &disk_of_guest, volume).expect("sound");
    member.expect("a physical volume")
}

/// Stands for the offset of a recovery or synchronisation that is complete.
const DONE: u64 = u64::MAX;

fn raid_superblock(events: u64, failed: u64, recovered: u64, synchronised: u64) -> Vec<u8> {
    let numbers = [0, events, failed, recovered, synchronised].map(u64::to_le_bytes).concat();
    [&b"DmRd\x01\0\0\0"[..], &numbers].concat()
}

/// The disk from which the mirror is read, or why it is refused.
fn mirror_disk(members: &[PhysicalVolume]) -> Result<usize, String> {
    let (volumes, _) = logical_volumes(members);
    let mut first = [0; 8];
    find(&volumes, "vol-grp/mirrored").source.clone()?.read_at(0, &mut first).expect("reads");
    Ok((0..2).find(|disk| first == mark(*disk, 42 * MIB)).expect("the start of a leg"))
}

fn find<'a>(volumes: &'a [LogicalVolume], name: &str) -> &'a LogicalVolume {
    volumes.iter().find(|volume| volume.name == name).expect("there")
}

/// Compares the marks at many offsets with their expected locations.
fn assert_lies(volume: &LogicalVolume, place: impl Fn(u64) -> (usize, u64)) {
    let source = volume.source.as_ref().expect("readable");
    assert_eq!(source.info().size, volume.size);
    let mut bytes = vec![0; volume.size as usize];
    source.read_at(0, &mut bytes).expect("reads");
    for at in (0..volume.size).step_by(4096 - 8) {
        let (disk, offset) = place(at);
        assert_eq!(bytes[at as usize..][..8], mark(disk, offset), "{} at {at}", volume.name);
    }
    let mut part = [0; 100];
    source.read_at(65_500, &mut part).expect("reads");
    assert_eq!(part, bytes[65_500..65_600], "over the end of a piece");
}

#[test]
fn volumes_over_two_disks_are_put_together() {
    let (volumes, doubts) = logical_volumes(&[member(0), member(1)]);
    assert_eq!(doubts, [""; 0]);
    let names: Vec<&str> = volumes.iter().map(|volume| volume.name.as_str()).collect();
    assert_eq!(names, ["vol-grp/lin-ear", "vol-grp/striped", "vol-grp/mirrored"]);
    assert_lies(find(&volumes, "vol-grp/lin-ear"), |at| (0, MIB + at));
    assert_lies(find(&volumes, "vol-grp/striped"), |at| {
        let (piece, within) = (at >> 16, at & 0xffff);
        let start = if piece % 2 == 0 { 21 * MIB } else { MIB };
        ((piece % 2) as usize, start + piece / 2 * 65536 + within)
    });
    assert_lies(find(&volumes, "vol-grp/mirrored"), |at| (0, 42 * MIB + at));
}

#[test]
fn a_missing_disk_leaves_what_is_on_the_other() {
    let (volumes, _) = logical_volumes(&[member(1)]);
    assert_lies(find(&volumes, "vol-grp/mirrored"), |at| (1, 42 * MIB + at));
    for name in ["vol-grp/lin-ear", "vol-grp/striped"] {
        let why = find(&volumes, name).source.as_ref().err().expect("a part is missing");
        assert!(why.contains("on none of the VM's disks"), "{why}");
    }
}

#[test]
fn a_striped_volume_of_terabytes_is_read() {
    // Extents of 1 TiB instead of 1 MiB.
    let edits = [("extent_size = 2048", "extent_size = 2147483648")];
    let (volumes, _) = logical_volumes(&[0, 1].map(|disk| changed(disk, 64 << 40, &edits, vec![])));
    let striped = find(&volumes, "vol-grp/striped");
    assert_eq!(striped.size, 20 << 40);
    let mut end = vec![0; 65_536 + 8];
    let source = striped.source.as_ref().expect("readable");
    source.read_at(striped.size - end.len() as u64, &mut end).expect("reads");
    assert_eq!(end[..8], mark(0, MIB + (30 << 40) - 8));
    assert_eq!(end[65_536..], mark(1, MIB + (10 << 40) - 8));
}

#[test]
fn only_a_leg_that_is_in_sync_is_read() {
    let good = || raid_superblock(9, 0, DONE, DONE);
    let of = |metas: [Option<Vec<u8>>; 2]| {
        let there = metas.into_iter().enumerate();
        let members = there.filter_map(|(disk, meta)| Some(changed(disk, SIZE, &[], meta?)));
        mirror_disk(&members.collect::<Vec<_>>())
    };
    // As Linux 6.1 leaves them: eight regions of 2 MiB.
    let dirty = |bits: u8| {
        let mut meta = good();
        meta.resize(4096 + 257, 0);
        meta[4096..4100].copy_from_slice(b"bitm");
        meta[4136..4144].copy_from_slice(&0x8000_u64.to_le_bytes());
        meta[4148..4152].copy_from_slice(&(2_u32 << 20).to_le_bytes());
        meta[4096 + 256] = bits;
        meta
    };
    assert_eq!(of([Some(dirty(0x11)), Some(dirty(0x11))]), Ok(0), "writes are under way");
    assert!(of([Some(dirty(0x01)), Some(dirty(0x10))]).is_err(), "each has run without the other");
    for (case, first, second) in [
        ("left out at the start", dirty(0), dirty(0x11)),
        ("failed", good(), raid_superblock(9, 1, DONE, DONE)),
        ("older", raid_superblock(5, 0, DONE, DONE), good()),
        ("being rebuilt", raid_superblock(9, 0, 1024, DONE), good()),
        ("new", vec![], good()),
    ] {
        assert_eq!(of([Some(first), Some(second)]), Ok(1), "the first leg is {case}");
    }
    let syncing = || raid_superblock(9, 0, DONE, 1024);
    assert_eq!(of([Some(syncing()), Some(syncing())]), Ok(0));
    for second in [syncing(), raid_superblock(9, 0, 1024, DONE), vec![]] {
        let why = of([None, Some(second)]).expect_err("the good leg is missing");
        assert!(why.contains("in sync") && why.contains("mirrored_rimage_1"), "{why}");
    }
    let flagged = [("mirrored_rimage_0 {", "mirrored_rimage_0 { flags = [\"REBUILD\"]")];
    assert_eq!(mirror_disk(&[0, 1].map(|disk| changed(disk, SIZE, &flagged, good()))), Ok(1));
}

#[test]
fn the_second_leg_of_an_old_mirror_is_read_only_if_its_log_is_clean() {
    let mirror = r#"type = "mirror" mirror_log = "mirrored_rmeta_1"
        mirrors = ["mirrored_rimage_0", 0, "mirrored_rimage_1", 0]"#;
    let edits = [(r#"type = "raid1""#, mirror)];
    let log = |bitmap: [u8; 2]| {
        let mut log = [&b"rRiM\x02\0\0\0"[..], &10_u64.to_le_bytes()].concat();
        log.resize(1024, 0);
        [&log[..], &bitmap].concat()
    };
    assert_eq!(mirror_disk(&[0, 1].map(|disk| changed(disk, SIZE, &edits, log([0, 0])))), Ok(0));
    assert_eq!(mirror_disk(&[changed(1, SIZE, &edits, log([0xff, 0x03]))]), Ok(1));
    assert!(mirror_disk(&[changed(1, SIZE, &edits, log([0xff, 0x01]))]).is_err());
}
