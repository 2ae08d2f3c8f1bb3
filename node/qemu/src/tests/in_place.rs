//! The soundness and the growth of images, held against what `qemu-nbd` then does to them.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use outrider_disk::RangeSet;
use outrider_hypervisor::{DiskAccess, Soundness};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::harness::MIB;
use crate::image::source::{ImageSource, Passphrase};

const SIZE: u64 = 16 * MIB;
const CLUSTER: u64 = 64 << 10;
const CHUNK: usize = 64 << 10;
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;

struct Sample {
    folder: TempDir,
    image: ImageSource,
}

impl Sample {
    /// `options` are for `qemu-img create`, with `DIR` for the sample's folder.
    fn new(format: &str, options: &str) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("disk");
        let image = ImageSource { path, format: format.into(), passphrase: None };
        let mut sample = Self { folder, image };

        if options.contains("DIR/base") {
            sample.run("qemu-img create -q -f raw DIR/base 16M");
            std::fs::write(sample.path("base"), vec![7; SIZE as usize]).expect("written");
        }
        if options.contains("key-secret") {
            sample.image.passphrase = Some(Passphrase(b"secret".into()));
            sample.image.format = format.replace("luks", "raw");
        }

        // The timing of the key derivation fails now and then.
        let secret = "--object secret,id=key,data=secret";
        let create = format!("qemu-img create -q {secret} -f {format} {options} DIR/disk 16M");
        assert!((0..20).any(|_| sample.succeeds(&create)), "{create}");
        sample
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn succeeds(&self, line: &str) -> bool {
        let line = line.replace("DIR", &self.folder.path().to_string_lossy());
        Command::new("sh").args(["-c", &line]).output().expect("a shell").status.success()
    }

    fn run(&self, line: &str) {
        assert!(self.succeeds(line), "{line}");
    }

    fn write(&self, data: &RangeSet, zeros: &RangeSet, byte: u8) {
        let mut disk = self.image.write().expect("opens");
        for range in zeros {
            disk.write_zeroes(range.start, range.len).expect("zeroed");
        }
        for range in data {
            let content = (0..range.len).step_by(CHUNK).map(|at| ((range.start + at) >> 16) as u8);
            for (offset, content) in (range.start..).step_by(CHUNK).zip(content) {
                let len = CHUNK.min((range.end() - offset) as usize);
                disk.write_at(offset, &vec![content.wrapping_add(byte).max(1); len])
                    .expect("written");
            }
        }
        disk.finish().expect("closed");
    }

    fn content(&self) -> Option<Vec<u8>> {
        let mut bytes = vec![0; SIZE as usize];
        self.image.read().and_then(|disk| disk.read_at(0, &mut bytes)).ok().map(|()| bytes)
    }

    fn allocated_bytes(&self) -> u64 {
        let files = std::fs::read_dir(self.folder.path()).expect("listed");
        files
            .map(|file| file.and_then(|file| file.metadata()).expect("a file").blocks() * 512)
            .sum()
    }

    fn file(&self) -> File {
        File::options().read(true).write(true).open(&self.image.path).expect("opened")
    }

    fn number_at(&self, offset: u64) -> u64 {
        let mut bytes = [0; 8];
        self.file().read_exact_at(&mut bytes, offset).expect("read");
        u64::from_be_bytes(bytes)
    }

    fn patch(&self, offset: u64, bytes: &[u8]) {
        self.file().write_all_at(bytes, offset).expect("written");
    }

    fn l2_table(&self) -> u64 {
        self.number_at(self.number_at(40)) & OFFSET_MASK
    }

    /// Gives the second cluster of a qcow2 image the place of the first.
    fn alias_clusters(&self) {
        self.patch(self.l2_table() + 8, &self.number_at(self.l2_table()).to_be_bytes());
    }

    fn check(&self) -> Soundness {
        self.image.check().expect("checked")
    }

    fn assert_damaged(&self, clause: &str) {
        let found = self.check();
        assert!(matches!(&found, Soundness::Damaged(text) if text.contains(clause)), "{found:?}");
    }

    /// Leaves stale refcounts in an image with lazy ones.
    fn crash_after_writing(&self) {
        self.run("! qemu-io -c 'write -P 9 8M 8M' -c flush -c 'sigraise 9' DIR/disk");
        self.run("qemu-img info DIR/disk | grep -q 'cleanly shut down: no'");
    }
}

fn tools_are_missing() -> bool {
    !outrider_prerequisites::have(&["qemu-img", "qemu-io", "qemu-nbd"])
}

fn random_ranges(rng: &mut StdRng) -> RangeSet {
    let mut ranges = RangeSet::new();
    for _ in 0..rng.random_range(2..8) {
        let unit = [512, 4096, CLUSTER, MIB][rng.random_range(0..4)];
        ranges.insert(rng.random_range(0..SIZE / unit) * unit, rng.random_range(1..4) * unit);
    }
    ranges.clamp(SIZE);
    ranges
}

#[test]
fn an_image_grows_by_no_more_than_its_bound_and_the_bound_is_tight() {
    if tools_are_missing() {
        return;
    }

    let luks = "-o key-secret=key,iter-time=10";
    let encrypted = "-o encrypt.format=luks,encrypt.key-secret=key,encrypt.iter-time=10";
    let backed = "-F raw -b DIR/base";
    let compress = "qemu-img convert -c -O qcow2 DIR/disk DIR/new && mv DIR/new DIR/disk";
    let snapshot = "qemu-img snapshot -c kept DIR/disk";
    let bitmaps = "for name in a b; do qemu-img bitmap --add -g 512 DIR/disk $name; done";
    let cases = [
        ("raw", "", "true"),
        ("raw", "-o preallocation=falloc", "true"),
        ("luks", luks, "true"),
        ("qcow2", "", "true"),
        ("qcow2", "", compress),
        ("qcow2", "", snapshot),
        ("qcow2", "", bitmaps),
        ("qcow2", backed, "true"),
        ("qcow2", "-o compat=0.10 -F raw -b DIR/base", "true"),
        ("qcow2", "-o extended_l2=on -F raw -b DIR/base", snapshot),
        ("qcow2", "-o cluster_size=2M -F raw -b DIR/base", "true"),
        ("qcow2", "-o cluster_size=512,refcount_bits=64", snapshot),
        ("qcow2", "-o preallocation=metadata", "true"),
        ("qcow2", "-o preallocation=falloc", "true"),
        ("qcow2", "-o data_file=DIR/data", "true"),
        ("qcow2", "-o data_file=DIR/data,data_file_raw=on", "true"),
        ("qcow2", encrypted, "true"),
        ("vmdk", "", "true"),
        ("vdi", "", "true"),
        ("qed", backed, "true"),
        ("vhdx", "", "true"),
        ("vpc", "-o force_size=on", "true"),
    ];

    for (seed, (format, options, preparation)) in (0..).zip(cases) {
        let mut rng = StdRng::seed_from_u64(seed);
        let sample = Sample::new(format, options);
        let mut all_zeros = random_ranges(&mut rng);
        sample.write(&random_ranges(&mut rng), &all_zeros, 1);
        sample.run(preparation);
        let case = format!("seed {seed}, {format} {options}, {preparation}");
        assert_eq!(sample.check(), Soundness::Sound, "{case}");

        for byte in [2, 3] {
            let data = random_ranges(&mut rng);
            let zeros = random_ranges(&mut rng).subtract(&data);
            all_zeros = all_zeros.union(&zeros);
            let old_bytes = sample.allocated_bytes();
            let bound = sample.image.growth(&data, &zeros).expect("a bound");
            sample.write(&data, &zeros, byte);

            let growth = sample.allocated_bytes().saturating_sub(old_bytes);
            assert!(growth <= bound.bytes, "{case}: {growth} of {bound:?}");
            let file = if options.contains("data_file") { "data" } else { "disk" };
            assert_eq!(bound.file, sample.path(file).canonicalize().expect("it exists"));

            // Each end of a range may count a cluster, and so may the tables. Zeros in a raw file
            // take space on some file systems. Other formats have only a safe bound.
            let cluster = if options.contains("=2M") { 2 * MIB } else { CLUSTER };
            let slack = match format {
                "raw" | "luks" => all_zeros.total_len() + CLUSTER,
                "qcow2" if file == "data" => all_zeros.total_len() + 2 * MIB,
                "qcow2" => (2 * (data.len() + zeros.len()) as u64 + 8) * cluster,
                _ => continue,
            };
            // XFS allocates in units of 1 MiB for QEMU, of which a range may count two.
            let is_xfs = sample.succeeds("test $(stat -f -c %T DIR) = xfs");
            let slack = slack + u64::from(is_xfs) * 2 * (data.len() + zeros.len() + 2) as u64 * MIB;
            assert!(bound.bytes <= growth + slack, "{case}: {growth} of {bound:?}");
        }
    }
}

#[test]
fn growth_belongs_to_the_file_behind_a_link() {
    if tools_are_missing() {
        return;
    }
    let sample = Sample::new("qcow2", "");
    sample.run("ln -s disk DIR/link");
    let link = ImageSource { path: sample.path("link"), ..sample.image.clone() };

    let growth = link.growth(&RangeSet::single(0, MIB), &RangeSet::new()).expect("a bound");
    assert_eq!(growth.file.file_name(), Path::new("disk").file_name());
    assert!(growth.bytes > MIB);
}

/// Changes an entry of the L1 table, the L2 table or the refcounts, or cuts the file.
fn damage_at_random(sample: &Sample, rng: &mut StdRng) {
    let len = sample.file().metadata().expect("it exists").len();
    let l2_table = sample.l2_table();
    let all_entries = (0..SIZE / CLUSTER).map(|cluster| l2_table + 8 * cluster);
    let used_entries = Vec::from_iter(all_entries.filter(|at| sample.number_at(*at) != 0));
    let target = used_entries[rng.random_range(0..used_entries.len())];
    let source = used_entries[rng.random_range(0..used_entries.len())];
    let refcounts = sample.number_at(sample.number_at(48));
    let any_cluster = rng.random_range(0..len / CLUSTER + 2);

    let (offset, entry) = match rng.random_range(0..9) {
        0 => (target, sample.number_at(source)),
        1 | 2 => (target, 0),
        3 => (target, sample.number_at(target) ^ 1 << rng.random_range(0..64)),
        4 => (target, (1 << 63) | (any_cluster * CLUSTER)),
        5 => (sample.number_at(40), rng.random_range(0..2) * ((1 << 63) | (any_cluster * CLUSTER))),
        6 | 7 => (refcounts + 2 * any_cluster, rng.random_range(0..3) * 0x0001_0001_0001_0001),
        _ => return sample.file().set_len(len - rng.random_range(1..2 * CLUSTER)).expect("cut"),
    };
    sample.patch(offset, &entry.to_be_bytes());
}

#[test]
fn a_qcow2_image_with_random_damage_is_refused_or_becomes_exact_by_writing_what_differs() {
    if tools_are_missing() {
        return;
    }

    let mut refused_count = 0;
    for seed in 0..32 {
        let mut rng = StdRng::seed_from_u64(seed);
        let options = ["", "-o lazy_refcounts=on", "-F raw -b DIR/base", ""][seed as usize % 4];
        let sample = Sample::new("qcow2", options);
        sample.write(&random_ranges(&mut rng), &RangeSet::new(), 1);
        sample.run("qemu-img convert -f qcow2 -O raw DIR/disk DIR/wanted");

        if seed % 4 == 3 {
            sample.run("qemu-img snapshot -c kept DIR/disk");
        }
        sample.write(&random_ranges(&mut rng), &random_ranges(&mut rng), 2);
        if options.contains("lazy") {
            sample.crash_after_writing();
        }
        damage_at_random(&sample, &mut rng);

        let before = std::fs::read(&sample.image.path).expect("read");
        let soundness = sample.check();
        assert!(std::fs::read(&sample.image.path).expect("read") == before, "seed {seed}");
        if soundness != Soundness::Sound {
            assert!(matches!(soundness, Soundness::Damaged(_)), "seed {seed}");
            refused_count += 1;
            continue;
        }

        let wanted = std::fs::read(sample.path("wanted")).expect("read");
        let found = sample.content().unwrap_or_else(|| panic!("seed {seed} cannot be read"));
        let mut disk = sample.image.write().expect("opens");
        let chunks = wanted.chunks(CHUNK).zip(found.chunks(CHUNK));
        for (offset, (wanted, found)) in (0..).step_by(CHUNK).zip(chunks) {
            if wanted != found {
                disk.write_at(offset, wanted).expect("written");
            }
        }
        disk.finish().expect("closed");
        sample.run(&format!("qemu-img compare -f qcow2 -F raw DIR/disk DIR/wanted # seed {seed}"));
    }
    assert!((8..26).contains(&refused_count), "{refused_count} were refused");
}

#[test]
fn leaks_and_stale_refcounts_are_sound_and_damage_is_named() {
    if tools_are_missing() {
        return;
    }
    let filled = |format, options| {
        let sample = Sample::new(format, options);
        sample.write(&RangeSet::single(0, 2 * CLUSTER), &RangeSet::new(), 1);
        sample
    };

    let sample = filled("qcow2", "");
    sample.patch(sample.l2_table() + 8, &[0; 8]);
    assert_eq!(sample.check(), Soundness::Sound);
    sample.patch(79, &[2]);
    sample.assert_damaged("QEMU has marked it as corrupt");
    sample.patch(0, b"none");
    sample.assert_damaged("QEMU cannot read it (Image is not in qcow2 format)");

    let sample = filled("qcow2", "-o lazy_refcounts=on");
    sample.crash_after_writing();
    assert_eq!(sample.check(), Soundness::Sound);
    sample.alias_clusters();
    sample.assert_damaged("refcount=1 reference=2");

    let sample = filled("qcow2", "-F raw -b DIR/base");
    sample.run("rm DIR/base");
    sample.assert_damaged("Could not open backing file");
    sample.run("rm DIR/disk");
    sample.image.check().expect_err("a missing file is not a damaged one");

    let mut sample = filled("luks", "-o key-secret=key,iter-time=10");
    sample.image.passphrase = Some(Passphrase(b"wrong".into()));
    sample.image.check().expect_err("the passphrase is at fault");

    // The header names the grain directory, whose first entry names a table, in sectors.
    let sample = filled("vmdk", "");
    let sector_at = |offset| u64::from(sample.number_at(offset).swap_bytes() as u32);
    let table = sector_at(sector_at(56) * 512) * 512;
    sample.patch(table + 4, &(sector_at(table) as u32).to_le_bytes());
    sample.assert_damaged("two blocks into one place");
}

#[test]
fn an_image_in_use_is_busy_and_only_real_damage_is_reported() {
    if tools_are_missing() {
        return;
    }

    for options in ["-o cluster_size=4096", "-o cluster_size=4096,lazy_refcounts=on"] {
        let sample = Sample::new("qcow2", options);
        sample.write(&RangeSet::single(0, CLUSTER), &RangeSet::new(), 1);

        // This guest allocates and releases clusters as fast as it can.
        let mut command = Command::new("qemu-nbd");
        command.args(["-f", "qcow2", "--cache=writethrough", "--discard=unmap"]);
        command.arg("--detect-zeroes=unmap").arg(&sample.image.path);
        let (_server, mut guest) = crate::image::writer::QemuNbd::start(command).expect("served");
        assert!(sample.image.write().err().expect("it is locked").is_busy());

        let is_done = AtomicBool::new(false);
        let verdicts = std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut rng = StdRng::seed_from_u64(1);
                while !is_done.load(Ordering::Relaxed) {
                    let offset = rng.random_range(32..SIZE / CLUSTER) * CLUSTER;
                    guest.write(offset, &vec![rng.random_range(0..2); CHUNK]).expect("written");
                }
            });

            let mut verdicts = Vec::from_iter((0..10).map(|_| sample.image.check()));
            sample.alias_clusters();
            verdicts.push(sample.image.check());
            is_done.store(true, Ordering::Relaxed);
            verdicts
        });

        let is_damaged = |verdict: &_| matches!(verdict, Ok(Soundness::Damaged(_)));
        assert!(verdicts.iter().all(Result::is_ok), "{verdicts:?}");
        assert_eq!(verdicts.iter().position(is_damaged), Some(10), "{verdicts:?}");
    }
}
