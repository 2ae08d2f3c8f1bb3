//! What is known before a disk is changed in place: whether its tables are sound, and how much its
//! file grows.

#![cfg(target_os = "linux")]

#[path = "judges/tools.rs"]
mod tools;

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use outrider_disk::vhdx::{CrashPoint, RegionTable, VhdxWriter};
use outrider_disk::{
    DiskChain, DiskError, DiskFormat, DiskKind, DiskWriter, Layer, NewDisk, RangeSet, ReadDisk,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

const MIB: u64 = 1 << 20;
/// The last block is short.
const SIZE: u64 = 12 * MIB + (64 << 10);
const REGION_TABLE_OFFSET: u64 = 192 << 10;
const KINDS: [DiskKind; 3] = [DiskKind::Fixed, DiskKind::Dynamic, DiskKind::Differencing];

/// A disk with random content and small blocks.
struct Sample {
    folder: TempDir,
    path: PathBuf,
    format: DiskFormat,
    kind: DiskKind,
    block_bytes: u64,
}

impl Sample {
    fn new(format: DiskFormat, kind: DiskKind, rng: &mut StdRng) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let (extension, block_bytes) =
            if format == DiskFormat::Vhd { ("vhd", 512 << 10) } else { ("vhdx", 1 << 20) };
        let base_kind = if kind == DiskKind::Fixed { kind } else { DiskKind::Dynamic };
        let options =
            NewDisk { block_size: Some(block_bytes), ..NewDisk::of(format, base_kind, SIZE) };

        let mut path = folder.path().join(format!("base.{extension}"));
        DiskWriter::create(&path, &options).and_then(DiskWriter::close).expect("created");
        write(&path, &random_ranges(rng), &RangeSet::new(), 1);

        if kind == DiskKind::Differencing {
            let child = folder.path().join(format!("child.a{extension}"));
            let created = DiskWriter::create_child(&child, &path, Some(block_bytes));
            created.and_then(DiskWriter::close).expect("created");
            path = child;
        }
        Self { folder, path, format, kind, block_bytes: block_bytes.into() }
    }

    fn of_seed(seed: u64, kinds: &[DiskKind]) -> (Self, StdRng) {
        let mut rng = StdRng::seed_from_u64(seed);
        let format = if seed % 3 == 2 { DiskFormat::Vhd } else { DiskFormat::Vhdx };
        let kind = kinds[(seed / 3) as usize % kinds.len()];
        (Self::new(format, kind, &mut rng), rng)
    }

    fn file(&self) -> File {
        File::options().read(true).write(true).open(&self.path).expect("opened")
    }

    fn bytes_at<const N: usize>(&self, offset: u64) -> [u8; N] {
        let mut bytes = [0; N];
        self.file().read_exact_at(&mut bytes, offset).expect("read");
        bytes
    }

    fn patch(&self, offset: u64, bytes: &[u8]) {
        self.file().write_all_at(bytes, offset).expect("written");
    }

    fn table_offset(&self) -> u64 {
        match Layer::open(&self.path).expect("opens") {
            Layer::Vhd(layer) => layer.header().expect("it has blocks").table_offset,
            Layer::Vhdx(_) => {
                let bytes = self.bytes_at::<{ 64 << 10 }>(REGION_TABLE_OFFSET);
                RegionTable::parse(&bytes).expect("a table").bat.offset
            }
        }
    }

    fn check(&self) -> Result<(), DiskError> {
        DiskChain::open(&self.path)?.leaf().check_for_writing()
    }

    fn damage(&self) -> String {
        self.check().expect_err("damaged").damage_of(&self.path).expect("the file's fault")
    }
}

/// Whole blocks, parts of blocks, and parts of sectors.
fn random_ranges(rng: &mut StdRng) -> RangeSet {
    let mut ranges = RangeSet::new();
    for _ in 0..rng.random_range(1..6) {
        let unit = [100, 4096, 256 << 10, MIB][rng.random_range(0..4)];
        ranges.insert(rng.random_range(0..=SIZE / unit) * unit, rng.random_range(1..4) * unit);
    }
    ranges.clamp(SIZE);
    ranges
}

/// Writes data in pieces, as a log of chunks does.
fn write(path: &Path, data: &RangeSet, zeros: &RangeSet, byte: u8) {
    let mut disk = DiskWriter::open(path).expect("opens");
    for range in zeros {
        disk.write_zeroes(range.start, range.len).expect("zeroed");
    }
    for range in data {
        for offset in (range.start..range.end()).step_by(256 << 10) {
            let len = (range.end() - offset).min(256 << 10);
            let content = byte.wrapping_add((offset >> 18) as u8) | 1;
            disk.write_at(offset, &vec![content; len as usize]).expect("written");
        }
    }
    disk.close().expect("closed");
}

fn content(path: &Path) -> Vec<u8> {
    let mut bytes = vec![0; SIZE as usize];
    DiskChain::open(path).and_then(|disk| disk.read_at(0, &mut bytes)).expect("read");
    bytes
}

fn allocated_bytes(path: &Path) -> u64 {
    path.metadata().expect("it exists").blocks() * 512
}

#[test]
fn a_file_grows_by_no_more_than_its_bound_and_the_bound_is_tight() {
    for seed in 0..72 {
        let (sample, mut rng) = Sample::of_seed(seed, &KINDS);
        write(&sample.path, &random_ranges(&mut rng), &random_ranges(&mut rng), 2);
        let data = random_ranges(&mut rng);
        let zeros = random_ranges(&mut rng).subtract(&data);
        let old_len = sample.path.metadata().expect("it exists").len();
        let old_bytes = allocated_bytes(&sample.path);

        let bound = Layer::open(&sample.path).and_then(|layer| layer.growth(&data, &zeros));
        let bound = bound.expect("a bound");
        write(&sample.path, &data, &zeros, 3);
        sample.check().expect("the writer keeps it sound");

        // Windows allocates new blocks in full.
        let new_len = sample.path.metadata().expect("it exists").len();
        let mut new_blocks = vec![0; (new_len - old_len) as usize];
        sample.file().read_exact_at(&mut new_blocks, old_len).expect("read");
        sample.patch(old_len, &new_blocks);
        sample.file().sync_all().expect("flushed");

        // A VHDX may not use all of its log. Otherwise, only sectors of tables are in doubt.
        let slack = (128 << 10) + if sample.format == DiskFormat::Vhdx { MIB } else { 0 };
        let growth = allocated_bytes(&sample.path) - old_bytes;
        assert!(growth <= bound && bound <= growth + slack, "seed {seed}: {growth} of {bound}");
    }
}

#[test]
fn preallocated_space_is_not_counted_again_unless_a_clone_shares_it() {
    let sample = Sample::new(DiskFormat::Vhd, DiskKind::Fixed, &mut StdRng::seed_from_u64(1));
    let growth = || {
        let layer = Layer::open(&sample.path).expect("opens");
        layer.growth(&RangeSet::single(0, SIZE), &RangeSet::new()).expect("a bound")
    };
    assert!(growth() > MIB);

    rustix::fs::fallocate(sample.file(), rustix::fs::FallocateFlags::empty(), 0, SIZE)
        .expect("allocated");
    assert!(growth() < 64 << 10, "{}", growth());

    // Only some file systems, such as XFS, can clone.
    sample.patch(0, &vec![1; SIZE as usize]);
    let clone = File::create(sample.folder.path().join("clone")).expect("created");
    let is_shared = rustix::fs::ioctl_ficlone(&clone, sample.file()).is_ok();
    assert_eq!(growth() >= SIZE, is_shared, "{}", growth());
}

/// Changes an entry of the block table, or cuts the file.
fn damage_at_random(sample: &Sample, table_offset: u64, rng: &mut StdRng) {
    let is_vhdx = sample.format == DiskFormat::Vhdx;
    let entry_bytes = if is_vhdx { 8 } else { 4 };
    let block_count = SIZE.div_ceil(sample.block_bytes);
    let mut random_entry = || {
        let is_bitmap = is_vhdx && sample.kind == DiskKind::Differencing && rng.random_ratio(1, 8);
        let index = if is_bitmap { 4096 } else { rng.random_range(0..block_count) };
        table_offset + index * entry_bytes as u64
    };
    let target = random_entry();
    let source = random_entry();

    let len = sample.path.metadata().expect("it exists").len();
    let mut entry = sample.bytes_at::<8>(target);
    match rng.random_range(0..8) {
        0 | 1 => entry = sample.bytes_at(source),
        2 | 3 => entry[rng.random_range(0..4)] ^= 1 << rng.random_range(0..8),
        4 => entry = [if is_vhdx { 0 } else { 0xff }; 8],
        5 | 6 if is_vhdx => {
            let place = rng.random_range(0..len / MIB + 2) * MIB;
            entry = (place | rng.random_range(0..8)).to_le_bytes();
        }
        5 | 6 => {
            let last_sector = if rng.random() { 8 } else { len / 512 };
            entry[..4].copy_from_slice(&(rng.random_range(0..last_sector) as u32).to_be_bytes());
        }
        _ => {
            let shorter = len.saturating_sub(rng.random_range(1..MIB)).max(table_offset + 40_000);
            return sample.file().set_len(shorter.min(len)).expect("cut");
        }
    }
    sample.patch(target, &entry[..entry_bytes]);
}

#[test]
fn a_disk_with_random_damage_is_refused_or_becomes_exact_by_writing_what_differs() {
    if !tools::qemu_is_there() {
        return;
    }

    let mut refused_count = 0;
    for seed in 0..120 {
        let (sample, mut rng) = Sample::of_seed(seed, &KINDS[1..]);
        write(&sample.path, &random_ranges(&mut rng), &RangeSet::new(), 2);
        let wanted = content(&sample.path);
        write(&sample.path, &random_ranges(&mut rng), &random_ranges(&mut rng), 3);

        let table_offset = sample.table_offset();
        for _ in 0..rng.random_range(1..3) {
            damage_at_random(&sample, table_offset, &mut rng);
        }
        if let Err(error) = sample.check() {
            assert!(error.damage_of(&sample.path).is_some(), "seed {seed}: {error}");
            refused_count += 1;
            continue;
        }

        let found = content(&sample.path);
        let mut disk = DiskWriter::open(&sample.path).expect("opens");
        let chunks = wanted.chunks(64 << 10).zip(found.chunks(64 << 10));
        for (offset, (wanted, found)) in (0..).step_by(64 << 10).zip(chunks) {
            if wanted != found {
                disk.write_at(offset, wanted).expect("written");
            }
        }
        disk.close().expect("closed");

        assert!(content(&sample.path) == wanted, "seed {seed}");
        sample.check().expect("it stays sound");
        // QEMU reads no differencing disks, and ignores the sector bitmaps of a VHD.
        if (sample.format, sample.kind) == (DiskFormat::Vhdx, DiskKind::Dynamic) {
            let raw = sample.folder.path().join(format!("wanted-{seed}.raw"));
            std::fs::write(&raw, &wanted).expect("written");
            let names = [tools::name(&sample.path), tools::name(&raw)];
            tools::run("qemu-img", &[&["compare", "-f", "vhdx", "-F", "raw"], &names[..]].concat());
        }
    }
    assert!((30..95).contains(&refused_count), "{refused_count} were refused");
}

#[test]
fn a_vhdx_with_a_log_to_replay_is_sound_and_stays_unchanged() {
    let sample =
        Sample::new(DiskFormat::Vhdx, DiskKind::Differencing, &mut StdRng::seed_from_u64(1));
    let mut disk = VhdxWriter::open(&sample.path).expect("opens");
    disk.write_at(5 * MIB, &[9; 4096]).expect("written");
    disk.crash(CrashPoint::HalfApplied).expect("crashed");
    let before = std::fs::read(&sample.path).expect("read");

    sample.check().expect("sound");
    assert!(std::fs::read(&sample.path).expect("read") == before);
}

#[test]
fn structures_that_reading_never_meets_count_as_damage() {
    let empty_disk = |format| {
        let sample = Sample::new(format, DiskKind::Differencing, &mut StdRng::seed_from_u64(1));
        sample.check().expect("sound");
        sample
    };

    // The first new block would land in the table's region.
    let sample = empty_disk(DiskFormat::Vhdx);
    let mut regions = sample.bytes_at::<{ 64 << 10 }>(REGION_TABLE_OFFSET);
    regions[40..44].copy_from_slice(&(2_u32 << 20).to_le_bytes());
    regions[4..8].fill(0);
    let checksum = crc32c::crc32c(&regions);
    regions[4..8].copy_from_slice(&checksum.to_le_bytes());
    sample.patch(REGION_TABLE_OFFSET, &regions);
    content(&sample.path);
    assert!(sample.damage().contains("beyond the end of the file"), "{}", sample.damage());

    let sample = empty_disk(DiskFormat::Vhdx);
    sample.patch(REGION_TABLE_OFFSET + 20, &[0x55]);
    content(&sample.path);
    assert!(sample.damage().starts_with("its region table has checksum"), "{}", sample.damage());

    // The end of a block lies on the footer, which the next new block overwrites.
    let sample = empty_disk(DiskFormat::Vhd);
    write(&sample.path, &RangeSet::single(0, 512), &RangeSet::new(), 2);
    let sector = u32::from_be_bytes(sample.bytes_at(sample.table_offset()));
    sample.patch(sample.table_offset(), &(sector + 1).to_be_bytes());
    content(&sample.path);
    assert!(sample.damage().contains("belongs to another structure"), "{}", sample.damage());

    let sample = empty_disk(DiskFormat::Vhdx);
    std::fs::remove_file(sample.folder.path().join("base.vhdx")).expect("removed");
    assert!(sample.damage().starts_with("its parent is not at"), "{}", sample.damage());
}

#[test]
fn the_full_table_of_the_largest_disk_is_checked() {
    const BLOCK_COUNT: u64 = (64 << 40) / (32 * MIB);
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("large.vhdx");
    let options = NewDisk::of(DiskFormat::Vhdx, DiskKind::Dynamic, 64 << 40);
    DiskWriter::create(&path, &options).and_then(DiskWriter::close).expect("created");
    let sample =
        Sample { folder, path, format: options.format, kind: options.kind, block_bytes: 0 };

    // No file system of a test holds 64 TiB, so the file only claims that length.
    struct Claimed(Vec<u8>);
    impl outrider_disk::block_file::ByteSource for Claimed {
        fn size(&self) -> std::io::Result<u64> {
            Ok(65 << 40)
        }

        fn read_exact_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
            self.0.read_exact_at(offset, buf)
        }
    }
    let check = |bytes: &[u8]| {
        let source = std::sync::Arc::new(Claimed(bytes.to_vec()));
        Layer::from_source(sample.path.clone(), source)?.check_for_writing()
    };

    let mut bytes = std::fs::read(&sample.path).expect("read");
    let table = sample.table_offset() as usize;
    for block in 0..BLOCK_COUNT {
        let place = (1 + block * 1_000_003 % BLOCK_COUNT) * 32 * MIB;
        let at = table + (block + block / 128) as usize * 8;
        bytes[at..at + 8].copy_from_slice(&(place | 6).to_le_bytes());
    }
    check(&bytes).expect("sound");

    bytes.copy_within(table..table + 8, table + 8);
    assert!(check(&bytes).expect_err("damaged").to_string().contains("two blocks"));
}
